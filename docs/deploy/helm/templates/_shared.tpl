{{/* Each template takes a dict: `root` is the chart's context, and `role` is "ctrl" or "broker". */}}

{{- define "felix.labels" -}}
app.kubernetes.io/name: felix
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
app.kubernetes.io/component: {{ .role }}
{{- end }}

{{- define "felix.host" -}}
{{ .root.Release.Name }}-{{ .role }}.{{ .root.Release.Namespace }}.svc.{{ .root.Values.clusterDomain }}
{{- end }}

{{- define "felix.pod" -}}
{{- $values := get .root.Values .role -}}
# Service links would add FELIX_* variables.
enableServiceLinks: false
automountServiceAccountToken: false
terminationGracePeriodSeconds: 90
imagePullSecrets: {{ toJson .root.Values.imagePullSecrets }}
nodeSelector: {{ toJson $values.nodeSelector }}
tolerations: {{ toJson $values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {{ $values.seccompProfile | default (dict "type" "RuntimeDefault") | toJson }}
{{- end }}

{{- define "felix.container" -}}
image: {{ .root.Values.image | quote }}
resources: {{ toJson (get .root.Values .role).resources }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "felix.probes" -}}
readinessProbe:
  httpGet: {path: /ready, port: metrics}
  periodSeconds: 2
# A broker opens this port only once it has certificates, which may mean waiting for the control plane.
startupProbe:
  httpGet: {path: /live, port: metrics}
  failureThreshold: 360
livenessProbe:
  httpGet: {path: /live, port: metrics}
  timeoutSeconds: 5
  failureThreshold: 6
{{- end }}

{{/* toJson keeps large numbers out of exponent notation. */}}
{{- define "felix.flags" -}}
{{- range $key, $value := (get .root.Values .role).settings }}
{{- $text := kindIs "slice" $value | ternary (join "," $value) (kindIs "string" $value | ternary $value (toJson $value)) }}
- {{ printf "--%s=%s" (replace "_" "-" $key) $text | quote }}
{{- end }}
{{- end }}

{{- define "felix.volume" -}}
- metadata: {name: data}
  spec:
    accessModes: [ReadWriteOnce]
    resources:
      requests: {storage: {{ (get .root.Values .role).storage | quote }}}
    {{- with .root.Values.storageClass }}
    storageClassName: {{ quote . }}
    {{- end }}
{{- end }}
