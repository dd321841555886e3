# Unit tests of the alert rules: promtool test rules alerts.test.yml
# Each rule needs a test in which it fires and one in which it does not.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: "StorControllersDown: the last controller stops"
    interval: 1m
    input_series:
      - series: up{job="stor",instance="c1"}
        values: 0x30
      - series: up{job="stor",instance="c2"}
        values: 1x9 0x20
    alert_rule_test:
      - { eval_time: 9m, alertname: StorControllersDown, exp_alerts: [] }
      - eval_time: 15m
        alertname: StorControllersDown
        exp_alerts: &StorControllersDown
          - exp_labels: { severity: critical, job: stor }
            exp_annotations:
              summary: No Stor controller responds
              description: >-
                All controllers are down, or Prometheus does not scrape them. Until one responds, no alert for
                nodes, pools or volumes can fire. Attached volumes work only until a replica fails. Start the
                controllers, and check the targets of the job stor.

  - name: "StorControllersDown: no controller is scraped"
    interval: 1m
    input_series: []
    alert_rule_test:
      - { eval_time: 5m, alertname: StorControllersDown, exp_alerts: *StorControllersDown }

  - name: "StorNoLeader: the majority is lost"
    interval: 1m
    input_series:
      - series: stor_controller_has_leader{instance="c1"}
        values: 0x30
      - series: stor_controller_has_leader{instance="c2"}
        values: 1 0 1x7 0x20
    alert_rule_test:
      - { eval_time: 2m, alertname: StorNoLeader, exp_alerts: [] }
      - { eval_time: 9m, alertname: StorNoLeader, exp_alerts: [] }
      - eval_time: 15m
        alertname: StorNoLeader
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: The Stor controllers have no leader
              description: >-
                No changes are possible, and writes wait if a replica fails. Start a majority of the
                controllers, or repair the network between them.

  - name: "StorClusterStateMissing: the followers are scraped and the leader is not"
    interval: 1m
    input_series:
      - series: stor_controller_has_leader{instance="c2"}
        values: 1x30
      - series: stor_health_status{instance="c1"}
        values: 0x9 stale
    alert_rule_test:
      - { eval_time: 9m, alertname: StorClusterStateMissing, exp_alerts: [] }
      - eval_time: 17m
        alertname: StorClusterStateMissing
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: The Stor leader exports no cluster state
              description: >-
                No alert for nodes, pools or volume states can fire. Check that Prometheus scrapes the leader,
                and read the leader's log.

  - name: "StorControllerLost: a restart is ignored and an outage is not"
    interval: 1m
    input_series:
      - series: stor_controllers_offline
        values: 0 1 1 0x6 1x20
    alert_rule_test:
      - { eval_time: 7m, alertname: StorControllerLost, exp_alerts: [] }
      - eval_time: 20m
        alertname: StorControllerLost
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: The Stor leader cannot reach a controller
              description: >-
                The cluster tolerates fewer controller failures. Find the controller with storctl controller
                list, and start or replace it.

  - name: "StorControllerNotScraped: one target is down"
    interval: 1m
    input_series:
      - series: up{job="stor",instance="c1"}
        values: 0x30
      - series: up{job="stor",instance="c2"}
        values: 1x30
    alert_rule_test:
      - { eval_time: 5m, alertname: StorControllerNotScraped, exp_alerts: [] }
      - eval_time: 15m
        alertname: StorControllerNotScraped
        exp_alerts:
          - exp_labels: { severity: warning, job: stor, instance: c1 }
            exp_annotations:
              summary: Prometheus cannot scrape Stor controller c1
              description: >-
                If it is or becomes the leader, the alerts for nodes, pools and volume states cannot fire.
                Check the controller, the firewall and the CA certificate.

  - name: "StorVolumesNotScraped: the token expires"
    interval: 1m
    input_series:
      - series: up{job="stor-volumes",instance="c1"}
        values: 1x9 0x20
    alert_rule_test:
      - { eval_time: 9m, alertname: StorVolumesNotScraped, exp_alerts: [] }
      - eval_time: 25m
        alertname: StorVolumesNotScraped
        exp_alerts: &StorVolumesNotScraped
          - exp_labels: { severity: warning, job: stor-volumes }
            exp_annotations:
              summary: Prometheus cannot scrape the Stor volume metrics
              description: >-
                The alerts for latency, I/O errors, backups and mirrors cannot fire. Check the targets of the
                job stor-volumes. Its token may have expired.

  - name: "StorVolumesNotScraped: the job is missing"
    interval: 1m
    input_series: []
    alert_rule_test:
      - { eval_time: 15m, alertname: StorVolumesNotScraped, exp_alerts: *StorVolumesNotScraped }

  - name: "StorNodeOffline: the alert continues through a leader change"
    interval: 1m
    input_series:
      - series: stor_node_online{node="s1",instance="c1"}
        values: 1x4 0x14 stale
      - series: stor_node_online{node="s1",instance="c2"}
        values: _x21 0x8 1
    alert_rule_test:
      - { eval_time: 4m, alertname: StorNodeOffline, exp_alerts: [] }
      - eval_time: 19m
        alertname: StorNodeOffline
        exp_alerts: &StorNodeOffline
          - exp_labels: { severity: warning, node: s1 }
            exp_annotations:
              summary: Stor node s1 is offline
              description: Start its satellite, and check that it can reach every controller.
      - { eval_time: 20m, alertname: StorNodeOffline, exp_alerts: *StorNodeOffline }
      - { eval_time: 22m, alertname: StorNodeOffline, exp_alerts: *StorNodeOffline }
      - { eval_time: 30m, alertname: StorNodeOffline, exp_alerts: [] }

  - name: "StorNodeOffline: a tenant's node"
    interval: 1m
    input_series:
      - series: stor_tenant_node_online{node="k1",tenant="kc1"}
        values: 0x10
    alert_rule_test:
      - eval_time: 10m
        alertname: StorNodeOffline
        exp_alerts:
          - exp_labels: { severity: warning, node: k1, tenant: kc1 }
            exp_annotations:
              summary: Stor node k1 is offline
              description: Start its satellite, and check that it can reach every controller.

  - name: "StorPoolNearlyFull: a pool passes 80 % and then 90 %"
    interval: 1m
    input_series:
      - series: stor_pool_capacity_bytes{node="s1",pool="fast"}
        values: 100x60
      - series: stor_pool_free_bytes{node="s1",pool="fast"}
        values: 21x19 15x19 5x19
    alert_rule_test:
      - { eval_time: 19m, alertname: StorPoolNearlyFull, exp_alerts: [] }
      - eval_time: 35m
        alertname: StorPoolNearlyFull
        exp_alerts:
          - exp_labels: { severity: warning, node: s1, pool: fast }
            exp_annotations:
              summary: Stor pool fast on s1 is over 80 % full
              description: Enlarge the pool, add a pool, or delete volumes or snapshots.
      - { eval_time: 45m, alertname: StorPoolNearlyFull, exp_alerts: [] }

  - name: "StorPoolFull: a pool passes 90 %"
    interval: 1m
    input_series:
      - series: stor_pool_capacity_bytes{node="s1",pool="fast"}
        values: 100x30
      - series: stor_pool_free_bytes{node="s1",pool="fast"}
        values: 11x9 9x19
    alert_rule_test:
      - { eval_time: 9m, alertname: StorPoolFull, exp_alerts: [] }
      - eval_time: 15m
        alertname: StorPoolFull
        exp_alerts:
          - exp_labels: { severity: critical, node: s1, pool: fast }
            exp_annotations:
              summary: Stor pool fast on s1 is over 90 % full
              description: >-
                Writes to its replicas stop when it is full. Enlarge the pool, move replicas, or delete
                volumes or snapshots.

  - name: "StorPoolFillingUp: one pool fills and another is steady"
    interval: 1m
    input_series:
      - series: stor_pool_capacity_bytes{node="s1",pool="fast"}
        values: 1000x120
      - series: stor_pool_free_bytes{node="s1",pool="fast"}
        values: 390-1x120
      - series: stor_pool_capacity_bytes{node="s2",pool="fast"}
        values: 1000x120
      - series: stor_pool_free_bytes{node="s2",pool="fast"}
        values: 300x120
    alert_rule_test:
      - { eval_time: 30m, alertname: StorPoolFillingUp, exp_alerts: [] }
      - eval_time: 90m
        alertname: StorPoolFillingUp
        exp_alerts:
          - exp_labels: { severity: warning, node: s1, pool: fast }
            exp_annotations:
              summary: Stor pool fast on s1 will be full within a day
              description: >-
                The estimate uses the last six hours. Enlarge the pool, add a pool, or delete volumes or
                snapshots.

  - name: "StorPoolMetadataFull: the metadata passes 75 %"
    interval: 1m
    input_series:
      - series: stor_pool_metadata_capacity_bytes{node="s1",pool="fast"}
        values: 100x30
      - series: stor_pool_metadata_used_bytes{node="s1",pool="fast"}
        values: 74x9 76x19
    alert_rule_test:
      - { eval_time: 9m, alertname: StorPoolMetadataFull, exp_alerts: [] }
      - eval_time: 15m
        alertname: StorPoolMetadataFull
        exp_alerts:
          - exp_labels: { severity: critical, node: s1, pool: fast }
            exp_annotations:
              summary: The metadata of Stor pool fast on s1 is 75 % full
              description: >-
                Its replicas fail at 100 %. Grow it with storctl pool extend, or delete snapshots.

  - name: "StorPoolUnusable: a disk dies"
    interval: 1m
    input_series:
      - series: stor_pool_usable{node="s1",pool="fast"}
        values: 1x9 0x19
    alert_rule_test:
      - { eval_time: 9m, alertname: StorPoolUnusable, exp_alerts: [] }
      - eval_time: 20m
        alertname: StorPoolUnusable
        exp_alerts:
          - exp_labels: { severity: critical, node: s1, pool: fast }
            exp_annotations:
              summary: Stor cannot use pool fast on s1
              description: >-
                storctl status shows the error. Free space, or replace a dead disk with storctl pool replace.

  - name: "StorVolumesDegraded: a short resync is ignored"
    interval: 1m
    input_series:
      - series: stor_health_check{code="VOLUME_DEGRADED",severity="warning"}
        values: 2x9 stale _x9 2x29
      # A volume whose replica is being moved has this state too, and is fully redundant.
      - series: stor_volumes_in_state{state="degraded"}
        values: 2x49
    alert_rule_test:
      - { eval_time: 9m, alertname: StorVolumesDegraded, exp_alerts: [] }
      - { eval_time: 19m, alertname: StorVolumesDegraded, exp_alerts: [] }
      - eval_time: 40m
        alertname: StorVolumesDegraded
        exp_alerts:
          - exp_labels: { severity: warning, code: VOLUME_DEGRADED }
            exp_annotations:
              summary: Stor volumes have reduced redundancy
              description: >-
                storctl status lists them. Bring their nodes online, or free space. The resync is automatic.

  - name: "StorVolumesSuspended: the alert continues through a leader change"
    interval: 1m
    input_series:
      - series: stor_volumes_in_state{state="suspended",instance="c1"}
        values: 0x4 1x4 stale
      - series: stor_volumes_in_state{state="suspended",instance="c2"}
        values: _x11 1x9
    alert_rule_test:
      - { eval_time: 4m, alertname: StorVolumesSuspended, exp_alerts: [] }
      - eval_time: 9m
        alertname: StorVolumesSuspended
        exp_alerts: &StorVolumesSuspended
          - exp_labels: { severity: critical, state: suspended }
            exp_annotations:
              summary: The I/O of Stor volumes waits
              description: >-
                storctl status lists them and the cause. I/O resumes when their nodes return or space is
                freed.
      - { eval_time: 11m, alertname: StorVolumesSuspended, exp_alerts: *StorVolumesSuspended }

  - name: "StorVolumesFailed: a volume is failed"
    interval: 1m
    input_series:
      - series: stor_volumes_in_state{state="failed"}
        values: 0x9 1x9
    alert_rule_test:
      - { eval_time: 9m, alertname: StorVolumesFailed, exp_alerts: [] }
      - eval_time: 15m
        alertname: StorVolumesFailed
        exp_alerts:
          - exp_labels: { severity: critical, state: failed }
            exp_annotations:
              summary: Stor volumes are unavailable (failed)
              description: storctl status lists them with a remedy.

  - name: "StorVolumesFailed: a volume is catalogue-behind"
    interval: 1m
    input_series:
      - series: stor_volumes_in_state{state="catalogue-behind"}
        values: 0x9 1x9
    alert_rule_test:
      - { eval_time: 9m, alertname: StorVolumesFailed, exp_alerts: [] }
      - eval_time: 15m
        alertname: StorVolumesFailed
        exp_alerts:
          - exp_labels: { severity: critical, state: catalogue-behind }
            exp_annotations:
              summary: Stor volumes are unavailable (catalogue-behind)
              description: storctl status lists them with a remedy.

  - name: "StorScrubFindings: findings alert until they are acknowledged"
    interval: 1m
    input_series:
      - series: stor_health_check{code="SCRUB_FOUND",severity="warning"}
        values: _x5 1x4 stale
    alert_rule_test:
      - { eval_time: 4m, alertname: StorScrubFindings, exp_alerts: [] }
      - eval_time: 6m
        alertname: StorScrubFindings
        exp_alerts:
          - exp_labels: { severity: warning, code: SCRUB_FOUND }
            exp_annotations:
              summary: A Stor scrub found corrupt data
              description: >-
                Find the nodes with storctl event list and check their disks. Then run storctl volume scrub
                NAME --acknowledge.
      - { eval_time: 15m, alertname: StorScrubFindings, exp_alerts: [] }

  - name: "StorVolumeIoErrors: two controllers report one error"
    interval: 1m
    input_series:
      - series: stor_volume_io_errors_total{volume="db1",node="k1",instance="c1"}
        values: 0x9 1x29
      - series: stor_volume_io_errors_total{volume="db1",node="k1",instance="c2"}
        values: 0x9 1x29
    alert_rule_test:
      - { eval_time: 9m, alertname: StorVolumeIoErrors, exp_alerts: [] }
      - eval_time: 11m
        alertname: StorVolumeIoErrors
        exp_alerts:
          - exp_labels: { severity: critical, volume: db1, node: k1 }
            exp_annotations:
              summary: Stor volume db1 returned I/O errors on k1
              description: >-
                Read storctl volume describe and the engine's log, and check the file system on the volume.
      - { eval_time: 25m, alertname: StorVolumeIoErrors, exp_alerts: [] }

  - name: "StorReplicaIoErrors: an engine restart is not an error"
    interval: 1m
    input_series:
      - series: stor_replica_io_errors_total{volume="db1",node="s1",replica="1",instance="c1"}
        values: 7x4 0x4 3x9
      - series: stor_replica_io_errors_total{volume="db1",node="s1",replica="1",instance="c2"}
        values: 7x4 0x4 3x9
    alert_rule_test:
      - { eval_time: 9m, alertname: StorReplicaIoErrors, exp_alerts: [] }
      - eval_time: 11m
        alertname: StorReplicaIoErrors
        exp_alerts:
          - exp_labels: { severity: warning, volume: db1, node: s1, replica: "1" }
            exp_annotations:
              summary: Requests to the replica of Stor volume db1 on s1 failed
              description: Check the node's disk and network.

  - name: "StorVolumeLatencyHigh: a volume is idle, then fast, then slow"
    interval: 1m
    input_series:
      - series: stor_volume_io_requests_total{volume="db1",node="k1",instance="c1"}
        values: 0x19 0+100x59
      - series: stor_volume_io_requests_total{volume="db1",node="k1",instance="c2"}
        values: 0x19 0+100x59
      - series: stor_volume_io_seconds_total{volume="db1",node="k1",instance="c1"}
        values: 0x19 0+1x19 20+20x39
      - series: stor_volume_io_seconds_total{volume="db1",node="k1",instance="c2"}
        values: 0x19 0+1x19 20+20x39
    alert_rule_test:
      - { eval_time: 19m, alertname: StorVolumeLatencyHigh, exp_alerts: [] }
      - { eval_time: 39m, alertname: StorVolumeLatencyHigh, exp_alerts: [] }
      - eval_time: 60m
        alertname: StorVolumeLatencyHigh
        exp_alerts:
          - exp_labels: { severity: warning, volume: db1, node: k1 }
            exp_annotations:
              summary: Requests to Stor volume db1 on k1 average over 100 ms
              description: Compare the latencies of its replicas, and check the volume's rate limits.

  - name: "StorReplicaLatencyHigh: 5 % of the requests become slow"
    interval: 1m
    input_series:
      - series: stor_replica_io_latency_seconds_bucket{volume="db1",node="s1",replica="1",le="1"}
        values: 0+100x19 2000+95x29
      - series: stor_replica_io_latency_seconds_bucket{volume="db1",node="s1",replica="1",le="10"}
        values: 0+100x49
      - series: stor_replica_io_latency_seconds_bucket{volume="db1",node="s1",replica="1",le="+Inf"}
        values: 0+100x49
    alert_rule_test:
      - { eval_time: 19m, alertname: StorReplicaLatencyHigh, exp_alerts: [] }
      - eval_time: 40m
        alertname: StorReplicaLatencyHigh
        exp_alerts:
          - exp_labels: { severity: warning, volume: db1, node: s1, replica: "1" }
            exp_annotations:
              summary: The replica of Stor volume db1 on s1 is slow
              description: >-
                Over 1 % of its requests take more than a second. Check the node's disk and network, or run
                storctl replica move.

  - name: "StorHealthCheckError: only a check without a rule of its own"
    interval: 1m
    input_series:
      - series: stor_health_check{code="STATE_DIR_ERROR",severity="error"}
        values: 1x10
      - series: stor_health_check{code="VOLUME_FAILED",severity="error"}
        values: 1x10
      - series: stor_health_check{code="POOL_LEFT",severity="warning"}
        values: 1x10
    alert_rule_test:
      - { eval_time: 2m, alertname: StorHealthCheckError, exp_alerts: [] }
      - eval_time: 10m
        alertname: StorHealthCheckError
        exp_alerts:
          - exp_labels: { severity: critical, code: STATE_DIR_ERROR }
            exp_annotations:
              summary: The Stor health check STATE_DIR_ERROR reports an error
              description: storctl status shows the affected objects and the remedy.

  - name: "StorHealthCheckWarning: only a check without a rule of its own"
    interval: 1m
    input_series:
      - series: stor_health_check{code="POOL_LEFT",severity="warning"}
        values: 1x20
      - series: stor_health_check{code="NODE_OFFLINE",severity="warning"}
        values: 1x20
      - series: stor_health_check{code="NODE_NEW",severity="info"}
        values: 1x20
    alert_rule_test:
      - { eval_time: 10m, alertname: StorHealthCheckWarning, exp_alerts: [] }
      - eval_time: 20m
        alertname: StorHealthCheckWarning
        exp_alerts:
          - exp_labels: { severity: warning, code: POOL_LEFT }
            exp_annotations:
              summary: The Stor health check POOL_LEFT reports a warning
              description: storctl status shows the affected objects and the remedy.

  - name: "StorPoolChecksumErrors: only new errors"
    interval: 1m
    input_series:
      - series: stor_pool_checksum_errors_total{node="s1",pool="main"}
        values: 2x10 3x10
    alert_rule_test:
      - { eval_time: 9m, alertname: StorPoolChecksumErrors, exp_alerts: [] }
      - eval_time: 15m
        alertname: StorPoolChecksumErrors
        exp_alerts:
          - exp_labels: { severity: warning, node: s1, pool: main }
            exp_annotations:
              summary: Stor pool main on s1 returned wrong data
              description: Check its disk, and scrub the volumes on the node.

  - name: "StorBackupOverdue: a volume without any backup, but not one whose weekly run is still ahead"
    interval: 1m
    input_series:
      - series: stor_volume_backup_due_timestamp_seconds{volume="db1"}
        values: 3600x480
      - series: stor_volume_backup_due_timestamp_seconds{volume="weekly"}
        values: 604800x480
      - series: stor_volume_last_backup_timestamp_seconds{volume="weekly"}
        values: 0x480
      - series: stor_volume_backup_due_timestamp_seconds{volume="slow"}
        values: 3600x400 604800x80
    alert_rule_test:
      - { eval_time: 7h, alertname: StorBackupOverdue, exp_alerts: [] }
      - eval_time: 8h
        alertname: StorBackupOverdue
        exp_alerts:
          - exp_labels: { severity: warning, volume: db1 }
            exp_annotations:
              summary: The backup of Stor volume db1 is over 6 hours late
              description: Find the cause with storctl schedule list. Then use storctl schedule run.

  - name: "StorMirrorBehind: one alert for all controllers"
    interval: 1m
    input_series:
      - series: stor_mirror_behind{volume="db1",instance="c1"}
        values: 0x5 1x15
      - series: stor_mirror_behind{volume="db1",instance="c2"}
        values: 0x5 1x15
    alert_rule_test:
      - { eval_time: 8m, alertname: StorMirrorBehind, exp_alerts: [] }
      - eval_time: 15m
        alertname: StorMirrorBehind
        exp_alerts:
          - exp_labels: { severity: warning, volume: db1 }
            exp_annotations:
              summary: The data of Stor standby db1 is too old
              description: Read storctl mirror describe, and check the primary's schedule and the remote.

  - name: "StorMirrorConflict: fires at once"
    interval: 1m
    input_series:
      - series: stor_mirror_conflict{volume="db1"}
        values: 0x5 1x5
    alert_rule_test:
      - { eval_time: 5m, alertname: StorMirrorConflict, exp_alerts: [] }
      - eval_time: 6m
        alertname: StorMirrorConflict
        exp_alerts:
          - exp_labels: { severity: critical, volume: db1 }
            exp_annotations:
              summary: Stor volume db1 has two primaries
              description: Choose the cluster whose data counts, and run storctl mirror rejoin in the other.
