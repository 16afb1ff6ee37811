# Prometheus alert rules for Felix. The thresholds for lag, latency and drops are starting points; adjust them.
groups:
  - name: felix-availability
    rules:
      - alert: FelixTargetDown
        expr: up{job=~"felix-broker|felix-ctrl"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.job }} at {{ $labels.instance }}"
          description: Check that the process runs and that its metrics_bind address is reachable.
      - alert: FelixNoActiveControlPlane
        expr: absent(felix_placement_lease_held == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No control-plane instance is active, so shards cannot fail over"
          description: Check the felix-ctrl instances and their store.
      - alert: FelixBrokerUnreachable
        expr: felix_brokers_unreachable > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} broker(s) are not reporting to the control plane"
          description: Run `felix node ls`.
      - alert: FelixNotReady
        expr: felix_ready_state == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} at {{ $labels.instance }} is not ready"
          description: Its /ready endpoint returns the reason.
      - alert: FelixShardsUnavailable
        expr: felix_shards_unavailable > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} shard(s) are not serving"
          description: Run `felix cluster health`.
      - alert: FelixShardsUnderReplicated
        expr: felix_shards_under_replicated > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} shard(s) are missing a replica"
          description: Run `felix cluster health`.
      - alert: FelixCertificateExpiring
        expr: felix_broker_certificate_expires_in_seconds < 2 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: Replace it, or see in the broker's log why renewal fails.
      - alert: FelixCertificateUnusable
        expr: felix_certificate_unusable > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use its new certificate, and still serves the previous one"
          description: Its log names the file and the fault. Fix the file before the process restarts.
  - name: felix-storage
    rules:
      - alert: FelixWritesRefused
        expr: min by (job, instance) (felix_log_writable) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write to its logs"
          description: Free disk space, or see the broker's log.
      - alert: FelixDiskFillingUp
        expr: predict_linear(felix_volume_free_bytes[1h], 4 * 3600) < 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.volume }} on {{ $labels.instance }} will be full within four hours"
          description: Add space, or shorten retention.
      - alert: FelixDiskErrors
        expr: >-
          sum by (job, instance)
          (increase(felix_log_disk_errors_total[10m]) + increase(felix_log_read_errors_total[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has disk errors or a damaged log"
          description: See the broker's log and `felix cluster health`.
      - alert: FelixCompactionFailing
        expr: sum by (job, instance) (increase(felix_log_compaction_failures_total[10m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot compact a stream, so it keeps growing"
          description: The broker's log names the stream and the cause. Compaction needs free space for one segment.
      - alert: FelixScrubOverdue
        expr: felix_volume_scrub_overdue > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not verified all logs on {{ $labels.volume }} in time"
          description: "`felix volume ls` shows the progress. If there is none, check the drive and the broker's log."
      - alert: FelixSlowFsync
        expr: histogram_quantile(0.99, rate(felix_log_sync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 fsync latency of {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: Check the drive, and what else uses it.
  # These drop the instance label, so that they keep firing when another control-plane instance takes over.
  - name: felix-backups
    rules:
      - alert: FelixBackupOverdue
        expr: max without (instance) (max_over_time(felix_backup_overdue[1m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "The schedule has missed two backups to the store {{ $labels.store }}"
          description: Run `felix cluster health`, and read `journalctl -u felix-backup`.
      - alert: FelixNoRecentBackup
        expr: min without (instance, store) (last_over_time(felix_backup_age_seconds[1m])) > 8 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The cluster has no complete backup from the last eight days"
          description: Run `felix cluster backup`, and schedule it with `systemctl enable --now felix-backup`.
      - alert: FelixStoreUnusable
        expr: max without (instance) (max_over_time(felix_store_unusable_brokers[1m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} broker(s) cannot use the store {{ $labels.store }}"
          description: Run `felix cluster health`, or see the brokers' logs.
  - name: felix-load
    rules:
      - alert: FelixGroupLagging
        # Older brokers report only the lag, which includes delayed and blocked records.
        expr: (felix_group_ready or felix_group_lag) > 10000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} of stream {{ $labels.stream }} is {{ $value }} records behind"
          description: Check its consumers, or add more.
      - alert: FelixJobsWaiting
        expr: felix_group_oldest_ready_age_seconds > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A record has been ready for group {{ $labels.group }} of stream {{ $labels.stream }} for {{ $value | humanizeDuration }}"
          description: Check that its consumers run, or add more. Delete the group if it is no longer used.
      - alert: FelixDeadLetters
        expr: felix_group_dead_letters > 0
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "Group {{ $labels.group }} of stream {{ $labels.stream }} has {{ $value }} dead letter(s)"
          description: Run `felix group dead ls`.
      - alert: FelixReplicaLagging
        expr: felix_replica_lag_max > 100000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A follower is {{ $value }} offsets behind its leader"
          description: Find it with `felix top`, and check its disk and network.
      - alert: FelixOffloadLagging
        expr: felix_tier_lag_seconds > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Uploads of {{ $labels.instance }} are {{ $value | humanizeDuration }} behind, so its disks are filling"
          description: Run `felix cluster health` and `felix stream stats`, and check the store.
      - alert: FelixCoreSaturated
        expr: rate(felix_broker_busy_microseconds_total[5m]) / 1e6 > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Core {{ $labels.core }} of {{ $labels.instance }} is {{ $value | humanizePercentage }} busy"
          description: Run `felix shard balance --cores --dry-run`.
      - alert: FelixUdpDrops
        expr: sum by (job, instance) (rate(felix_udp_drops_total[5m])) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The kernel of {{ $labels.instance }} drops {{ $value | humanize }} datagrams per second"
          description: Raise net.core.rmem_max, or look for a saturated core.
      - alert: FelixPublishesDropped
        expr: sum by (job, instance) (rate(felix_publish_dropped_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is dropping fire-and-forget publishes"
          description: Look for full shards with `felix top`, or publish with acks.
