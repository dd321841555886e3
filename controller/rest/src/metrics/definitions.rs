//! The name, type and help text of every metric.

use prometheus::proto::MetricType;

use super::page::Metric;

/// Defines a constant for each metric, and `ALL` for the tests.
macro_rules! metrics {
    ($($constant:ident: $kind:ident $name:literal $help:literal;)*) => {
        $(pub(super) const $constant: Metric = Metric { name: $name, kind: MetricType::$kind, help: $help };)*
        #[cfg(test)]
        pub(super) const ALL: &[Metric] = &[$($constant),*];
    };
}

metrics! {
    // Every controller, on `/metrics`.
    IS_LEADER: GAUGE "stor_controller_is_leader" "1 if this controller is the leader.";
    HAS_LEADER: GAUGE "stor_controller_has_leader"
        "1 if this controller is in contact with a leader that has a majority.";
    TERM: COUNTER "stor_raft_terms_total" "Current Raft term; increases with each election.";
    APPLIED: COUNTER "stor_raft_applied_entries_total"
        "Index of the last log entry applied to the catalogue.";
    CONTROLLERS: GAUGE "stor_controllers" "Controllers in the cluster.";
    SESSIONS: GAUGE "stor_satellite_sessions" "Satellites connected to this controller.";
    VOLUMES: GAUGE "stor_volumes" "Volumes in the catalogue.";
    REPLICAS: GAUGE "stor_replicas" "Replicas in the catalogue.";
    LAST_EVENT: COUNTER "stor_events_total" "Sequence number of the newest event.";
    RESPONSES: COUNTER "stor_api_answers_total"
        "API responses sent by this controller, by HTTP status class.";

    // The leader, on `/metrics`.
    HEALTH: GAUGE "stor_health_status" "Leader only: 0 for HEALTH_OK, 1 for HEALTH_WARN, 2 for HEALTH_ERR.";
    HEALTH_CHECK: GAUGE "stor_health_check" "Leader only: objects affected by a failing health check.";
    CONTROLLERS_OFFLINE: GAUGE "stor_controllers_offline"
        "Leader only: controllers that the leader cannot reach.";
    TASK_FAILURES: GAUGE "stor_leader_task_failures"
        "Leader only: passes of a background task that have failed since its last success.";
    NODE_ONLINE: GAUGE "stor_node_online" "Leader only: 1 if the node's satellite is online.";
    POOL_CAPACITY: GAUGE "stor_pool_capacity_bytes" "Leader only: capacity of the pool.";
    POOL_FREE: GAUGE "stor_pool_free_bytes" "Leader only: free space in the pool.";
    POOL_USABLE: GAUGE "stor_pool_usable" "Leader only: 1 if the pool's node reports no error for the pool.";
    POOL_CHECKSUM_ERRORS: COUNTER "stor_pool_checksum_errors_total"
        "Leader only: sectors for which the pool has returned wrong data since its satellite started.";
    POOL_CHECKSUM_REPAIRS: COUNTER "stor_pool_checksum_repairs_total"
        "Leader only: damaged sectors of the pool that were rewritten since its satellite started.";
    POOL_QUEUE: GAUGE "stor_pool_queue_requests"
        "Leader only: mean number of requests that wait for the pool's disk or are in it.";
    POOL_LATENCY: GAUGE "stor_pool_latency_seconds"
        "Leader only: mean latency of a request to the pool, with its wait; 0 if the pool is idle.";
    METADATA_CAPACITY: GAUGE "stor_pool_metadata_capacity_bytes"
        "Leader only: metadata capacity of a thin pool.";
    METADATA_USED: GAUGE "stor_pool_metadata_used_bytes" "Leader only: used metadata space of a thin pool.";
    VOLUMES_IN_STATE: GAUGE "stor_volumes_in_state" "Leader only: volumes by state.";
    RESYNC_REMAINING: GAUGE "stor_resync_left_bytes"
        "Leader only: bytes that remain to be copied to out-of-sync replicas.";
    TARGETS_IN_STATE: GAUGE "stor_targets_in_state" "Leader only: block targets by state.";
    SCHEDULES_IN_STATE: GAUGE "stor_schedules_in_state" "Leader only: schedules by state.";
    SCHEDULE_FAILURES: GAUGE "stor_schedule_failed_volumes"
        "Leader only: volumes whose latest scheduled snapshot or backup failed, summed over all schedules.";

    // On `/api/v1/metrics`.
    TENANT_NODE_ONLINE: GAUGE "stor_tenant_node_online" "1 if the satellite of a tenant's node is online.";
    TENANT_PROVISIONED: GAUGE "stor_tenant_provisioned_bytes" "Size of the tenant's volumes in a class and namespace.";
    TENANT_USED: GAUGE "stor_tenant_used_bytes" "Space of their data on all replicas. A shared block counts once.";
    TENANT_SNAPSHOT_BYTES: GAUGE "stor_tenant_snapshot_bytes" "Further space that only their snapshots take.";
    TENANT_BACKUP_BYTES: GAUGE "stor_tenant_backup_bytes" "Space of their backups in the remotes.";
    TENANT_READS: COUNTER "stor_tenant_reads_total" "Read requests in this month.";
    TENANT_READ_BYTES: COUNTER "stor_tenant_read_bytes_total" "Bytes read in this month.";
    TENANT_WRITES: COUNTER "stor_tenant_writes_total" "Write requests in this month.";
    TENANT_WRITTEN_BYTES: COUNTER "stor_tenant_written_bytes_total" "Bytes written in this month.";
    TENANT_VOLUMES: GAUGE "stor_tenant_volumes" "Number of the tenant's volumes.";
    TENANT_SNAPSHOTS: GAUGE "stor_tenant_snapshots" "Number of its snapshots.";
    TENANT_QUOTA_BYTES: GAUGE "stor_tenant_quota_bytes" "Quota for the size of its volumes.";
    TENANT_QUOTA_VOLUMES: GAUGE "stor_tenant_quota_volumes" "Quota for the number of its volumes.";
    TENANT_QUOTA_SNAPSHOTS: GAUGE "stor_tenant_quota_snapshots" "Quota for the number of its snapshots.";
    TENANT_LIMIT_IOPS: GAUGE "stor_tenant_limit_requests_per_second" "Limit on the sum of its reads and writes.";
    TENANT_LIMIT_BYTES: GAUGE "stor_tenant_limit_bytes_per_second" "Limit on the sum of its bandwidth.";
    SIZE: GAUGE "stor_volume_size_bytes" "Size of the volume.";
    ALLOCATED: GAUGE "stor_volume_allocated_bytes" "Space allocated by all replicas of the volume together.";
    VOLUME_REPLICAS: GAUGE "stor_volume_replicas" "Number of replicas.";
    IN_SYNC_REPLICAS: GAUGE "stor_volume_in_sync_replicas" "Number of in-sync replicas.";
    HEALTHY: GAUGE "stor_volume_healthy" "1 if every replica is in sync and online.";
    ATTACHED: GAUGE "stor_volume_attached" "1 if the volume is attached to a node.";
    VOLUME_RESYNC_REMAINING: GAUGE "stor_volume_resync_left_bytes"
        "Bytes that remain to be copied to the volume's replicas.";
    READS: COUNTER "stor_volume_reads_total" "Read requests since the volume's engine started.";
    READ_BYTES: COUNTER "stor_volume_read_bytes_total" "Bytes read.";
    WRITES: COUNTER "stor_volume_writes_total" "Write requests.";
    WRITTEN_BYTES: COUNTER "stor_volume_written_bytes_total" "Bytes written.";
    FLUSHES: COUNTER "stor_volume_flushes_total" "Flush requests.";
    PAUSE_LAST: GAUGE "stor_volume_held_last_seconds" "How long writes were paused for the last snapshot.";
    PAUSE_P99: GAUGE "stor_volume_held_p99_seconds"
        "99th percentile of the write pauses for the last 128 snapshots.";
    PAUSE_LONGEST: GAUGE "stor_volume_held_longest_seconds"
        "Longest write pause for a snapshot since the volume's engine started.";
    LAST_BACKUP: GAUGE "stor_volume_last_backup_timestamp_seconds"
        "Time of the data in the volume's last good backup.";
    BACKUP_DUE: GAUGE "stor_volume_backup_due_timestamp_seconds"
        "Planned time of the first scheduled backup that the volume does not have yet.";
    FILL_REMAINING: GAUGE "stor_volume_fill_remaining_bytes" "Data that a restored or imported volume has yet to get from its source.";
    FILL_RATE: GAUGE "stor_volume_fill_bytes_per_second" "Rate at which the volume gets that data.";
    FILL_LEFT: GAUGE "stor_volume_fill_left_seconds" "Time until the volume no longer needs its source, at that rate.";
    MIRROR_DATA: GAUGE "stor_mirror_data_timestamp_seconds" "Time of the standby's data.";
    MIRROR_BEHIND: GAUGE "stor_mirror_behind" "1 if the standby's data is too old.";
    MIRROR_CONFLICT: GAUGE "stor_mirror_conflict" "1 if the mirror has two primaries.";
    IO_REQUESTS: COUNTER "stor_volume_io_requests_total"
        "Reads, writes and flushes completed for clients on the node.";
    IO_TIME: COUNTER "stor_volume_io_seconds_total"
        "Sum of the latencies of the requests in stor_volume_io_requests_total.";
    IO_ERRORS: COUNTER "stor_volume_io_errors_total" "Requests that failed for a client on the node.";
    IO_LATENCY: HISTOGRAM "stor_volume_io_latency_seconds" "Latency of the requests of clients on the node.";
    REPLICA_ERRORS: COUNTER "stor_replica_io_errors_total" "Requests to the replica that failed.";
    REPLICA_LATENCY: HISTOGRAM "stor_replica_io_latency_seconds"
        "Latency of the requests to the replica, including the network.";
    HISTOGRAMS_OMITTED: GAUGE "stor_latency_histograms_omitted"
        "Latency histograms left out of this page to limit its size.";
}
