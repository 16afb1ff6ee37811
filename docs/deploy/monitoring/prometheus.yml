# An example Prometheus configuration. Each target is the `metrics_bind` address of a server.
# The dashboard and the alerts depend on these job names.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: felix-broker
    static_configs:
      - targets: ["10.0.0.1:5002", "10.0.0.2:5002", "10.0.0.3:5002"]
  # List every instance: only the active one reports on the cluster.
  - job_name: felix-ctrl
    static_configs:
      - targets: ["10.0.0.1:8445", "10.0.0.2:8445", "10.0.0.3:8445"]
