# Alarms for Prometheus, on the figures of `azimuth metrics --port 9121`. docs/operate/metrics.md explains how to use them.
# Each cluster has its own `azimuth metrics`. All rules keep the target's labels, such as `instance`, so they work with
# several clusters.
groups:
  - name: azimuth
    rules:
      - alert: AzimuthNoFigures
        # Each target without metrics that has the job "azimuth" or had metrics in the last week; or there is no target.
        expr: |
          (up{job="azimuth"} or (up and on (job, instance) last_over_time(azimuth_node_up[1w])))
            unless on (job, instance) azimuth_node_up
          or (absent(azimuth_node_up) unless on () up{job="azimuth"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A cluster is not monitored ({{ $labels.instance }})
          description: "`azimuth metrics --port` does not run, or finds no cluster. No other alarm can fire for it."

      - alert: AzimuthNoPrimary
        # A shard of which no node answers has no azimuth_primary at all.
        expr: (sum without (node, az) (azimuth_primary) or sum without (node, az) (azimuth_node_up) * 0) == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: Shard {{ $labels.shard }} serves no writes ({{ $labels.instance }})
          description: "`azimuth status` says what it lacks."

      - alert: AzimuthNoMajorityAfterZoneLoss
        # The voters that answer, less those of the zone that has most of them, against half of all voters.
        expr: |
          sum without (node, az) (azimuth_node_up * azimuth_voter)
            - max without (az) (sum without (node) (azimuth_node_up * azimuth_voter))
            <= sum without (node, az) (azimuth_voter) / 2
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Shard {{ $labels.shard }} would not survive the loss of a zone now ({{ $labels.instance }})
          description: Start the nodes that are missing, or `azimuth node replace` them.

      - alert: AzimuthNodeDown
        expr: azimuth_node_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} in {{ $labels.az }} does not answer ({{ $labels.instance }})
          description: "`azimuth status` says whether it is dead or silent, `azimuth logs {{ $labels.node }}` why."

      - alert: AzimuthFailover
        expr: changes(azimuth_primary[5m]) > 0 and azimuth_primary == 1
        labels: {severity: info}
        annotations:
          summary: Node {{ $labels.node }} has become primary of shard {{ $labels.shard }} ({{ $labels.instance }})
          description: "`azimuth events` says what happened before."

      - alert: AzimuthReplicaBehind
        expr: memorydb_ReplicationLag > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.node }} is {{ $value | humanizeDuration }} behind ({{ $labels.instance }})
          description: Its reads are as old as that. Long scripts there, a slow processor or a slow disk are usual causes.

      - alert: AzimuthSlowDisk
        expr: azimuth_slow_disk == 1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.node }} in {{ $labels.az }} is slow ({{ $labels.instance }})
          description: "`azimuth status` has the latency. Check the volume's limits and other users, or `azimuth node replace` the node."

      - alert: AzimuthSlowEngine
        expr: azimuth_slow_engine == 1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The engine of {{ $labels.node }} in {{ $labels.az }} is slow ({{ $labels.instance }})
          description: "`azimuth status` has the latency. Check the host's CPU limits and swapping, or `azimuth node replace` the node."

      - alert: AzimuthSlowLinks
        expr: azimuth_slow_links == 1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The links of {{ $labels.node }} in {{ $labels.az }} are slow ({{ $labels.instance }})
          description: "`azimuth status` has the latency. Check the zone's network, or `azimuth node replace` the node."

      - alert: AzimuthClockSkew
        expr: azimuth_clock_skew_seconds > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.node }} is off by {{ $value | humanizeDuration }} ({{ $labels.instance }})
          description: Keys and locks can expire early or late after a failover. Run NTP on every host.

      - alert: AzimuthMemoryNearlyFull
        # A cache is full by design.
        expr: >-
          azimuth_engine_memory_bytes / azimuth_engine_memory_limit_bytes > 0.8
          unless azimuth_engine_evictable_keys / azimuth_engine_keys > 0.2
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The engine of {{ $labels.node }} uses {{ $value | humanizePercentage }} of its memory ({{ $labels.instance }})
          description: Add shards, or memory and `maxmemory`. When it is full, writes are refused.

      - alert: AzimuthMemoryFragmented
        # The last condition ignores the memory of the program itself.
        expr: >-
          azimuth_engine_memory_fragmentation_ratio > 1.25
          and azimuth_engine_memory_fragmentation_ratio * azimuth_engine_memory_bytes > 1.15 * azimuth_engine_memory_limit_bytes
          and (azimuth_engine_memory_fragmentation_ratio - 1) * azimuth_engine_memory_bytes > 32 * 2^20
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The engine of {{ $labels.node }} takes {{ $value | humanize }} times the memory of its data ({{ $labels.instance }})
          description: Fragmentation reduces the shard's capacity. Restart the affected nodes, one at a time.

      - alert: AzimuthDiskNearlyFull
        expr: azimuth_disk_free_bytes / azimuth_disk_bytes < 0.1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.node }} has {{ $value | humanizePercentage }} left ({{ $labels.instance }})
          description: A node whose disk is full ends. Make room, but never in its wal/ or snapshots/.

      - alert: AzimuthSnapshotFailed
        expr: increase(azimuth_snapshots_failed_total[1h]) > 0 or increase(azimuth_daily_snapshots_failed_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: A snapshot of node {{ $labels.node }} failed ({{ $labels.instance }})
          description: "`azimuth events` says why. Without new snapshots the log on its disk grows."

      - alert: AzimuthArchiveBehind
        expr: azimuth_archive_lag_seconds > 60
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The log archive of shard {{ $labels.shard }} is {{ $value | humanizeDuration }} behind ({{ $labels.instance }})
          description: "`azimuth status` says why. Newer writes cannot be restored, and a long failure leaves a gap."

      - alert: AzimuthMembersDiffer
        expr: azimuth_consistency_mismatches > 0
        labels: {severity: critical}
        annotations:
          summary: The members of shard {{ $labels.shard }} hold different values ({{ $labels.instance }})
          description: "`azimuth check` names the keys. The replicas are rebuilt; if a key still differs, write it again."

      - alert: AzimuthEngineCrashes
        expr: increase(azimuth_engine_deaths_total[10m]) > 2
        labels: {severity: critical}
        annotations:
          summary: The engine of {{ $labels.node }} keeps crashing ({{ $labels.instance }})
          description: "`azimuth status` and `azimuth logs {{ $labels.node }}` say why."

      - alert: AzimuthNotFollowing
        expr: azimuth_following_stopped == 1 or azimuth_following_links_down > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Shard {{ $labels.shard }} does not follow its source ({{ $labels.instance }})
          description: "`azimuth replication status` says why."

      # These two need the figures of each `azimuth changes --to-stream --metrics-port`, under another job than "azimuth".
      - alert: AzimuthChangesBehind
        expr: min without (instance, pod) (azimuth_changes_lag_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The stream {{ $labels.stream }} is {{ $value | humanizeDuration }} behind ({{ $labels.cluster_id }})
          description: The reader's log names a consumer group that does not acknowledge. Otherwise give it fewer keys.

      - alert: AzimuthChangesStopped
        expr: |
          max by (cluster_id, stream) (last_over_time(azimuth_changes_lag_seconds[1d]))
            unless on (cluster_id, stream) azimuth_changes_lag_seconds
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No reader appends to the stream {{ $labels.stream }} ({{ $labels.cluster_id }})
          description: The reader's log says why. Start it before its position has left the logs and the archive.

      - alert: AzimuthCertificateEnds
        expr: >-
          azimuth_certificate_left_seconds < 14 * 86400
          unless azimuth_certificate_left_seconds > azimuth_certificate_lifetime_seconds / 4
        labels: {severity: critical}
        annotations:
          summary: The certificate of {{ $labels.node }} ends in {{ $value | humanizeDuration }} ({{ $labels.instance }})
          description: "`azimuth certs` renews it, without a restart."

      - alert: AzimuthMasterKeyLost
        expr: azimuth_master_key_lost == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.node }} could not start again ({{ $labels.instance }})
          description: "It cannot get the master key of its data. `azimuth keys status` says why."

      - alert: AzimuthLoginsRefused
        expr: increase(azimuth_logins_refused_total[5m]) > 10
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} refuses logins ({{ $labels.instance }})
          description: "`azimuth logs --audit` says whose, and where they come from."
