# Prometheus alert rules for bridge agents. Scrape each agent's `listen` address in a job named felix-bridge.
groups:
  - name: felix-bridge
    rules:
      - alert: FelixBridgeDown
        expr: up{job="felix-bridge"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape the bridge agent at {{ $labels.instance }}"
          description: Check that `felix bridge run` is running.
      - alert: FelixBridgeStopped
        expr: max by (source, destination) (felix_bridge_state{state="stopped"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The bridge from {{ $labels.source }} to {{ $labels.destination }} needs an operator"
          description: Run `felix bridge status` for the reason.
      - alert: FelixBridgeFailing
        expr: felix_bridge_state{state="retrying"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The agent at {{ $labels.instance }} cannot copy {{ $labels.source }}"
          description: Read its log, and check both clusters and the network between them.
      - alert: FelixBridgeLagging
        expr: min by (source, destination) (felix_bridge_lag_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.destination }} is {{ $value | humanizeDuration }} behind its source"
          description: A failover would lose these records. Check the bandwidth and the destination's quotas.
      - alert: FelixBridgeGroupsNotCopied
        expr: max by (source, destination) (felix_bridge_group_warnings) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Group positions of {{ $labels.source }} are not being copied"
          description: Run `felix bridge status` for the reason.
      - alert: FelixBridgeSettingsNotCopied
        expr: max by (source, destination) (felix_bridge_settings_warnings) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The settings of {{ $labels.source }} are not being copied"
          description: The destination may remove records too early, or fill its disks. Run `felix bridge status`.
      - alert: FelixBridgeCopyIncomplete
        expr: max by (source, destination) (felix_bridge_lost_records) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.destination }} has lost {{ $value }} records that its source still holds"
          description: A failover would lose them. Delete the destination and run `felix bridge resume`.
