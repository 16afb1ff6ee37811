{{- $this := dict "root" . "role" "ctrl" -}}
{{- /* A broker's certificate has its pod's name, not the service's. Clients discover any further brokers. */ -}}
{{- $brokers := list -}}
{{- range until (min 3 .Values.broker.replicas | int) -}}
{{- $brokers = append $brokers (printf "%s-broker-%d.%s" $.Release.Name . (include "felix.host" (dict "root" $ "role" "broker"))) -}}
{{- end -}}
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
  replicas: 1
  selector:
    matchLabels: {{- include "felix.labels" $this | nindent 6 }}
  template:
    metadata:
      labels: {{- include "felix.labels" $this | nindent 8 }}
    spec:
      {{- include "felix.pod" $this | nindent 6 }}
      initContainers:
        - name: init
          {{- include "felix.container" $this | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              [ -e /var/lib/felix/cluster/ctrl.toml ] ||
                felix init /var/lib/felix/cluster --host {{ include "felix.host" $this }}
              felix context add main --brokers {{ join "," $brokers }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/felix}
      containers:
        - name: ctrl
          {{- include "felix.container" $this | nindent 10 }}
          {{- include "felix.probes" $this | nindent 10 }}
          command:
            - felix-ctrl
            - --config=/var/lib/felix/cluster/ctrl.toml
            - --metrics-bind=0.0.0.0:8445
            {{- include "felix.flags" $this | trim | nindent 12 }}
          ports:
            - {name: api, containerPort: 8443}
            - {name: peers, containerPort: 8444}
            - {name: metrics, containerPort: 8445}
          volumeMounts:
            - {name: data, mountPath: /var/lib/felix}
  volumeClaimTemplates: {{- include "felix.volume" $this | nindent 4 }}
