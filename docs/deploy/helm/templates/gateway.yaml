{{- /* `helm upgrade --reuse-values` does not fill in values that the installed chart lacked. */ -}}
{{- $values := .Values.gateway | default dict -}}
{{- if $values.replicas -}}
{{- $this := dict "root" . "role" "gateway" -}}
{{- $settings := $values.settings | default dict -}}
{{- if not (or $values.tlsSecret $settings.plaintext) -}}
{{- fail "set gateway.tlsSecret, or gateway.settings.plaintext behind an ingress that has TLS" -}}
{{- end -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-gateway
  labels: {{- include "felix.labels" $this | nindent 4 }}
spec:
  selector: {{- include "felix.labels" $this | nindent 4 }}
  ports:
    - {name: api, port: 8480}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-gateway
  labels: {{- include "felix.labels" $this | nindent 4 }}
spec:
  replicas: {{ $values.replicas }}
  selector:
    matchLabels: {{- include "felix.labels" $this | nindent 6 }}
  template:
    metadata:
      labels: {{- include "felix.podLabels" $this | trim | nindent 8 }}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson $values.nodeSelector }}
      tolerations: {{ toJson $values.tolerations }}
      securityContext: {runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: gateway
          {{- include "felix.container" $this | nindent 10 }}
          {{- include "felix.probes" $this | nindent 10 }}
          # The service keeps sending connections for a moment after the pod starts to terminate.
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          command:
            - felix
            - gateway
            - --listen=0.0.0.0:8480
            - --metrics-listen={{ include "felix.metricsIp" $this }}:8481
            - --brokers={{ include "felix.seeds" (dict "root" . "role" "broker" "format" "%s") }}
            - --ca-file=/etc/felix/ca.pem
            - --controlplane-url={{ include "felix.seeds" (dict "root" . "role" "ctrl" "format" "https://%s:8443") }}
            - --controlplane-ca-file=/etc/felix/controlplane-ca.pem
            {{- if $values.tlsSecret }}
            - --tls-cert=/etc/felix/tls.crt
            - --tls-key=/etc/felix/tls.key
            {{- end }}
            {{- include "felix.flags" (merge (deepCopy $settings) (dict "tenant" "main")) | trim | nindent 12 }}
          ports:
            - {name: api, containerPort: 8480}
            - {name: metrics, containerPort: 8481}
          volumeMounts:
            - {name: tls, mountPath: /etc/felix, readOnly: true}
      volumes:
        - name: tls
          projected:
            sources:
              - configMap: {name: {{ .Release.Name }}-ca}
              {{- with $values.tlsSecret }}
              - secret:
                  name: {{ quote . }}
                  items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
              {{- end }}
{{- end }}
