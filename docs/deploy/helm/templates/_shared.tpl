{{/* Each template takes a dict: `root` is the chart's context, and `role` is "ctrl", "broker" or "gateway". */}}

{{- define "felix.labels" -}}
app.kubernetes.io/name: felix
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
app.kubernetes.io/component: {{ .role }}
{{- end }}

{{- define "felix.host" -}}
{{ .root.Release.Name }}-{{ .role }}.{{ .root.Release.Namespace }}.svc.{{ .root.Values.clusterDomain }}
{{- end }}

{{/* `helm upgrade --reuse-values` does not fill in values that the installed chart lacked. */}}
{{- define "felix.replicas" -}}
{{ dig "replicas" 3 (get .root.Values .role) | int }}
{{- end }}

{{/* The DNS names of the first three pods, separated by commas and each passed through `format`. */}}
{{- define "felix.seeds" -}}
{{- range until (include "felix.replicas" . | min 3 | int) -}}
{{ if . }},{{ end }}{{ printf "%s-%s-%d.%s" $.root.Release.Name $.role . (include "felix.host" $) | printf $.format }}
{{- end }}
{{- end }}

{{/* A shell loop that ends once the pod's volume has its configuration. */}}
{{- define "felix.join" -}}
trap 'exit 1' TERM
until [ -e /var/lib/felix/cluster/{{ .role }}.toml ]; do
  if [ ! -s /etc/felix/controlplane-ca.pem ]; then
    echo 'waiting for the control plane to fill the ConfigMap {{ .root.Release.Name }}-ca' >&2
  elif felix join /var/lib/felix/cluster {{ if eq .role "broker" }}--data-dir /var/lib/felix {{ end }}\
    --host "$POD.{{ include "felix.host" . }}" \
    --token-file /etc/felix/token --controlplane-ca-file /etc/felix/controlplane-ca.pem \
    --controlplane-url {{ include "felix.seeds" (dict "root" .root "role" "ctrl" "format" "https://%s:8444") }}; then
    break
  fi
  sleep 2
done
{{- end }}

{{- define "felix.pod" -}}
{{- $values := get .root.Values .role -}}
# Service links would add FELIX_* variables.
enableServiceLinks: false
serviceAccountName: {{ .root.Release.Name }}-{{ .role }}
automountServiceAccountToken: {{ eq .role "ctrl" }}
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
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{- include "felix.labels" . | nindent 8 }}
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- include "felix.labels" . | nindent 14 }}
volumes:
  - name: join
    projected:
      sources:
        - serviceAccountToken: {path: token, audience: felix-join, expirationSeconds: 600}
        - configMap: {name: {{ .root.Release.Name }}-ca}
{{- end }}

{{- define "felix.container" -}}
image: {{ .root.Values.image | quote }}
env:
  - name: POD
    valueFrom:
      fieldRef: {fieldPath: metadata.name}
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

{{/* Takes a dict of settings. toJson keeps large numbers out of exponent notation. */}}
{{- define "felix.flags" -}}
{{- range $key, $value := . }}
{{- $text := kindIs "slice" $value | ternary (join "," $value) (kindIs "string" $value | ternary $value (toJson $value)) }}
- {{ printf "--%s=%s" (replace "_" "-" $key) $text | quote }}
{{- end }}
{{- end }}

{{/* Also takes the claim's `name`. */}}
{{- define "felix.volume" -}}
- metadata: {name: {{ .name }}}
  spec:
    accessModes: [ReadWriteOnce]
    resources:
      requests: {storage: {{ (get .root.Values .role).storage | quote }}}
    {{- with .root.Values.storageClass }}
    storageClassName: {{ quote . }}
    {{- end }}
{{- end }}
