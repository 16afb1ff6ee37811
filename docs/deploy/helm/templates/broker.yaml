{{- $this := dict "root" . "role" "broker" -}}
{{- $settings := deepCopy (.Values.broker.settings | default dict) -}}
{{- $moreVolumes := untilStep 1 (int .Values.broker.volumes) 1 -}}
{{- range $moreVolumes -}}
{{- $before := $settings.storage_dir | default "/var/lib/felix/broker/log" | join "," -}}
{{- $_ := set $settings "storage_dir" (printf "%s,/mnt/data-%d/log" $before .) -}}
{{- end -}}
{{- if .Values.broker.kafka -}}
{{- $_ := set $settings "kafka_listen" "0.0.0.0:9092" -}}
{{- end -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-broker
  labels: {{- include "felix.labels" $this | nindent 4 }}
spec:
  clusterIP: None
  # Clients follow redirects to a broker's name, so the name must resolve as soon as the broker leads a shard.
  publishNotReadyAddresses: true
  selector: {{- include "felix.labels" $this | nindent 4 }}
  ports:
    - {name: clients, port: 5000, protocol: UDP}
    - {name: metrics, port: 5002}
    {{- if .Values.broker.kafka }}
    - {name: kafka, port: 9092}
    {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-broker
  labels: {{- include "felix.labels" $this | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-broker
  replicas: {{ include "felix.replicas" $this }}
  podManagementPolicy: Parallel
  # An older image is ready before it has caught up.
  minReadySeconds: 30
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
              # A broker that joined with a token from `felix node invite` has no configuration file.
              if [ -e /var/lib/felix/broker/identity ]; then
                mkdir -p /var/lib/felix/cluster
                touch /var/lib/felix/cluster/broker.toml
              fi
              {{- include "felix.join" $this | nindent 14 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/felix}
            - {name: join, mountPath: /etc/felix, readOnly: true}
      containers:
        - name: broker
          {{- include "felix.container" $this | nindent 10 }}
          {{- include "felix.probes" $this | nindent 10 }}
          # Unlike an eviction, a rollout deletes a pod even while another is not ready.
          lifecycle:
            preStop:
              exec:
                command:
                  - bash
                  - -c
                  - |
                    while [ $SECONDS -lt {{ include "felix.stopWaitSeconds" $this }} ] && exec 3<>/dev/tcp/127.0.0.1/5002 &&
                      printf 'GET /can-stop HTTP/1.0\r\n\r\n' >&3 && read -rt 15 _ status _ <&3 && [ "$status" = 503 ]; do
                      sleep 1
                    done
          command:
            - felix-broker
            - --config=/var/lib/felix/cluster/broker.toml
            - --data-dir=/var/lib/felix/broker
            - --client-advertise-addr=$(POD).{{ include "felix.host" $this }}:5000
            - --metrics-bind={{ include "felix.metricsIp" $this }}:5002
            {{- include "felix.flags" $settings | trim | nindent 12 }}
          ports:
            - {name: clients, containerPort: 5000, protocol: UDP}
            - {name: peers, containerPort: 5001, protocol: UDP}
            - {name: metrics, containerPort: 5002}
            {{- if .Values.broker.kafka }}
            - {name: kafka, containerPort: 9092}
            {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/felix}
            {{- range $moreVolumes }}
            - {name: data-{{ . }}, mountPath: /mnt/data-{{ . }}}
            {{- end }}
  volumeClaimTemplates:
    {{- include "felix.volume" (merge (dict "name" "data") $this) | nindent 4 }}
    {{- range $moreVolumes }}
    {{- include "felix.volume" (merge (dict "name" (printf "data-%d" .)) $this) | nindent 4 }}
    {{- end }}
