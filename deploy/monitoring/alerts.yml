# Prometheus alert rules for Stor. They expect the jobs `stor` and `stor-volumes` of prometheus.yml.
#
# Only the leader exports the cluster's state, so its series end at each election and continue on another
# instance. The rules drop `instance`, and look back one or two minutes so that the gap does not resolve an
# alert. A `cluster` label on the targets is kept.
groups:
  - name: stor-controllers
    rules:
      - alert: StorControllersDown
        expr: max by (cluster, job) (up{job="stor"}) == 0 or absent(up{job="stor"})
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: No Stor controller responds
          description: >-
            All controllers are down, or Prometheus does not scrape them. Until one responds, no alert for
            nodes, pools or volumes can fire. Attached volumes work only until a replica fails. Start the
            controllers, and check the targets of the job stor.
      - alert: StorNoLeader
        expr: max by (cluster) (stor_controller_has_leader) == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: The Stor controllers have no leader
          description: >-
            No changes are possible, and writes wait if a replica fails. Start a majority of the controllers,
            or repair the network between them.
      - alert: StorClusterStateMissing
        expr: max by (cluster) (stor_controller_has_leader) == 1 unless on (cluster) stor_health_status
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The Stor leader exports no cluster state
          description: >-
            No alert for nodes, pools or volume states can fire. Check that Prometheus scrapes the leader,
            and read the leader's log.
      - alert: StorControllerLost
        expr: max by (cluster) (max_over_time(stor_controllers_offline[1m])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The Stor leader cannot reach a controller
          description: >-
            The cluster tolerates fewer controller failures. Find the controller with storctl controller list,
            and start or replace it.
      - alert: StorControllerNotScraped
        expr: up{job="stor"} == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Prometheus cannot scrape Stor controller {{ $labels.instance }}
          description: >-
            If it is or becomes the leader, the alerts for nodes, pools and volume states cannot fire. Check
            the controller, the firewall and the CA certificate.
      - alert: StorVolumesNotScraped
        expr: max by (cluster, job) (up{job="stor-volumes"}) == 0 or absent(up{job="stor-volumes"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Prometheus cannot scrape the Stor volume metrics
          description: >-
            The alerts for latency, I/O errors, backups and mirrors cannot fire. Check the targets of the
            job stor-volumes. Its token may have expired.
  - name: stor-nodes
    rules:
      - alert: StorNodeOffline
        expr: |
          max by (cluster, node) (max_over_time(stor_node_online[2m])) == 0
          or max by (cluster, node, tenant) (max_over_time(stor_tenant_node_online[2m])) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Stor node {{ $labels.node }} is offline
          description: Start its satellite, and check that it can reach every controller.
      - alert: StorPoolNearlyFull
        expr: |
          max by (cluster, node, pool) (last_over_time(stor_pool_free_bytes[2m]))
          / max by (cluster, node, pool) (last_over_time(stor_pool_capacity_bytes[2m])) < 0.2 >= 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Stor pool {{ $labels.pool }} on {{ $labels.node }} is over 80 % full
          description: Enlarge the pool, add a pool, or delete volumes or snapshots.
      - alert: StorPoolFull
        expr: |
          max by (cluster, node, pool) (last_over_time(stor_pool_free_bytes[2m]))
          / max by (cluster, node, pool) (last_over_time(stor_pool_capacity_bytes[2m])) < 0.1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Stor pool {{ $labels.pool }} on {{ $labels.node }} is over 90 % full
          description: >-
            Writes to its replicas stop when it is full. Enlarge the pool, move replicas, or delete volumes or
            snapshots.
      - alert: StorPoolFillingUp
        expr: |
          predict_linear((max by (cluster, node, pool) (stor_pool_free_bytes))[6h:5m], 24 * 3600) < 0
          and max by (cluster, node, pool) (last_over_time(stor_pool_free_bytes[2m]))
          / max by (cluster, node, pool) (last_over_time(stor_pool_capacity_bytes[2m])) < 0.4
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Stor pool {{ $labels.pool }} on {{ $labels.node }} will be full within a day
          description: >-
            The estimate uses the last six hours. Enlarge the pool, add a pool, or delete volumes or
            snapshots.
      - alert: StorPoolMetadataFull
        expr: |
          max by (cluster, node, pool) (last_over_time(stor_pool_metadata_used_bytes[2m]))
          / max by (cluster, node, pool) (last_over_time(stor_pool_metadata_capacity_bytes[2m])) >= 0.75
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: The metadata of Stor pool {{ $labels.pool }} on {{ $labels.node }} is 75 % full
          description: >-
            Its replicas fail at 100 %. Grow it with storctl pool extend, or delete snapshots.
      - alert: StorPoolChecksumErrors
        expr: max by (cluster, node, pool) (increase(stor_pool_checksum_errors_total[1h])) > 0
        labels: { severity: warning }
        annotations:
          summary: Stor pool {{ $labels.pool }} on {{ $labels.node }} returned wrong data
          description: Check its disk, and scrub the volumes on the node.
      - alert: StorPoolUnusable
        expr: max by (cluster, node, pool) (max_over_time(stor_pool_usable[2m])) == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Stor cannot use pool {{ $labels.pool }} on {{ $labels.node }}
          description: >-
            storctl status shows the error. Free space, or replace a dead disk with storctl pool replace.
  - name: stor-volumes
    rules:
      - alert: StorVolumesDegraded
        expr: max by (cluster, code) (max_over_time(stor_health_check{code="VOLUME_DEGRADED"}[1m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Stor volumes have reduced redundancy
          description: >-
            storctl status lists them. Bring their nodes online, or free space. The resync is automatic.
      - alert: StorVolumesSuspended
        expr: max by (cluster, state) (max_over_time(stor_volumes_in_state{state="suspended"}[1m])) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: The I/O of Stor volumes waits
          description: >-
            storctl status lists them and the cause. I/O resumes when their nodes return or space is freed.
      - alert: StorVolumesFailed
        expr: |
          max by (cluster, state) (max_over_time(stor_volumes_in_state{state=~"failed|catalogue-behind"}[1m])) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Stor volumes are unavailable ({{ $labels.state }})
          description: storctl status lists them with a remedy.
      - alert: StorScrubFindings
        expr: max by (cluster, code) (max_over_time(stor_health_check{code="SCRUB_FOUND"}[1m])) > 0
        labels: { severity: warning }
        annotations:
          summary: A Stor scrub found corrupt data
          description: >-
            Find the nodes with storctl event list and check their disks. Then run storctl volume scrub NAME
            --acknowledge.
      - alert: StorVolumeIoErrors
        expr: max by (cluster, tenant, volume, node) (increase(stor_volume_io_errors_total[10m])) > 0
        labels: { severity: critical }
        annotations:
          summary: Stor volume {{ $labels.volume }} returned I/O errors on {{ $labels.node }}
          description: >-
            Read storctl volume describe and the engine's log, and check the file system on the volume.
      - alert: StorReplicaIoErrors
        expr: |
          max by (cluster, tenant, volume, node, replica) (increase(stor_replica_io_errors_total[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: Requests to the replica of Stor volume {{ $labels.volume }} on {{ $labels.node }} failed
          description: Check the node's disk and network.
      - alert: StorVolumeLatencyHigh
        expr: |
          max by (cluster, tenant, volume, node) (
            rate(stor_volume_io_seconds_total[5m]) / rate(stor_volume_io_requests_total[5m])
          ) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Requests to Stor volume {{ $labels.volume }} on {{ $labels.node }} average over 100 ms
          description: Compare the latencies of its replicas, and check the volume's rate limits.
      - alert: StorReplicaLatencyHigh
        expr: |
          max by (cluster, tenant, volume, node, replica) (
            histogram_quantile(0.99, rate(stor_replica_io_latency_seconds_bucket[5m]))
          ) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The replica of Stor volume {{ $labels.volume }} on {{ $labels.node }} is slow
          description: >-
            Over 1 % of its requests take more than a second. Check the node's disk and network, or run
            storctl replica move.
  - name: stor-backups
    rules:
      - alert: StorBackupOverdue
        expr: |
          time() - max by (cluster, tenant, volume) (last_over_time(stor_volume_backup_due_timestamp_seconds[2m]))
          > 6 * 3600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The backup of Stor volume {{ $labels.volume }} is over 6 hours late
          description: Find the cause with storctl schedule list. Then use storctl schedule run.
      - alert: StorMirrorBehind
        expr: max by (cluster, tenant, volume) (last_over_time(stor_mirror_behind[2m])) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The data of Stor standby {{ $labels.volume }} is too old
          description: Read storctl mirror describe, and check the primary's schedule and the remote.
      - alert: StorMirrorConflict
        expr: max by (cluster, tenant, volume) (last_over_time(stor_mirror_conflict[2m])) == 1
        labels: { severity: critical }
        annotations:
          summary: Stor volume {{ $labels.volume }} has two primaries
          description: Choose the cluster whose data counts, and run storctl mirror rejoin in the other.
  - name: stor-health
    # The health checks that have no rule of their own.
    rules:
      - alert: StorHealthCheckError
        expr: |
          max by (cluster, code) (max_over_time(stor_health_check{severity="error",
            code!~"MIRROR_CONFLICT|POOL_FULL|POOL_METADATA_FULL|VOLUME_FAILED|VOLUME_SUSPENDED"}[1m])) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The Stor health check {{ $labels.code }} reports an error
          description: storctl status shows the affected objects and the remedy.
      - alert: StorHealthCheckWarning
        expr: |
          max by (cluster, code) (max_over_time(stor_health_check{severity="warning",
            code!~"CONTROLLER_DOWN|MIRROR_BEHIND|NODE_OFFLINE|POOL_FULL|SCRUB_FOUND|VOLUME_DEGRADED"}[1m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The Stor health check {{ $labels.code }} reports a warning
          description: storctl status shows the affected objects and the remedy.
