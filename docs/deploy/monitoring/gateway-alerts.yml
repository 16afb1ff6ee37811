# Prometheus alert rules for gateways. Scrape each gateway's --metrics-listen address in a job named felix-gateway.
groups:
  - name: felix-gateway
    rules:
      - alert: FelixGatewayDown
        expr: up{job="felix-gateway"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape the gateway at {{ $labels.instance }}"
          description: Check that `felix gateway` is running.
      - alert: FelixGatewayFailing
        expr: sum by (instance, result) (rate(felix_gateway_responses_total{result!~"ok|rejected"}[1m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Requests to the gateway at {{ $labels.instance }} end as {{ $labels.result }}"
          description: Read its log, and run `felix cluster health`.
      - alert: FelixGatewayFull
        # Readers that find `window_bytes` full only get smaller windows.
        expr: felix_gateway_pool_used{pool!="window_bytes"} / felix_gateway_pool_size > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The gateway at {{ $labels.instance }} is near its limit of {{ $labels.pool }}"
          description: Raise the limit, or add a gateway.
