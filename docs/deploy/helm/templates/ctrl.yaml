{{- $this := dict "root" . "role" "ctrl" -}}
{{- $host := include "felix.host" $this -}}
{{- $pod := print "$(POD)." $host -}}
{{- $settings := merge (deepCopy (.Values.ctrl.settings | default dict)) (dict "advertise_host" $pod) -}}
{{- /* Applications dial the service, and joining pods dial an instance's pod. */ -}}
{{- $_ := set $settings "tls_names" (list $host $pod (join "," $settings.tls_names) | compact) -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-ctrl
  labels: {{- include "felix.labels" $this | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "felix.labels" $this | nindent 4 }}
  ports:
    - {name: api, port: 8443}
    - {name: peers, port: 8444}
    - {name: metrics, port: 8445}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-ctrl
  labels: {{- include "felix.labels" $this | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-ctrl
  replicas: {{ include "felix.replicas" $this }}
  # No instance is ready without a majority, so they must start together.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "felix.labels" $this | nindent 6 }}
  template:
    metadata:
      labels: {{- include "felix.podLabels" $this | trim | nindent 8 }}
    spec:
      {{- include "felix.pod" $this | nindent 6 }}
      initContainers:
        - name: init
          {{- include "felix.container" $this | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              # Once the ConfigMap has a CA, a cluster exists, and an empty volume must join it.
              if [ "$POD" = {{ .Release.Name }}-ctrl-0 ] && [ ! -e /var/lib/felix/cluster/ctrl.toml ] &&
                [ ! -s /etc/felix/controlplane-ca.pem ]; then
                felix init /var/lib/felix/cluster --raft --host "$POD.{{ $host }}"
              fi
              {{- include "felix.join" $this | nindent 14 }}
              # A broker's certificate has its pod's name, not the service's. Clients discover any further brokers.
              felix context add main --brokers {{ include "felix.seeds" (dict "root" . "role" "broker" "format" "%s") }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/felix}
            - {name: join, mountPath: /etc/felix, readOnly: true}
      containers:
        - name: ctrl
          {{- include "felix.container" $this | nindent 10 }}
          {{- include "felix.probes" $this | nindent 10 }}
          command:
            - felix-ctrl
            - --config=/var/lib/felix/cluster/ctrl.toml
            - --metrics-bind={{ include "felix.metricsIp" $this }}:8445
            - --kubernetes-release={{ .Release.Name }}
            {{- include "felix.flags" $settings | trim | nindent 12 }}
          ports:
            - {name: api, containerPort: 8443}
            - {name: peers, containerPort: 8444}
            - {name: metrics, containerPort: 8445}
          volumeMounts:
            - {name: data, mountPath: /var/lib/felix}
  volumeClaimTemplates: {{- include "felix.volume" (merge (dict "name" "data") $this) | nindent 4 }}
