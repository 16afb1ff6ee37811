{{/* Each template takes a dict: `root` is the chart's context, and `role` is "ctrl", "broker" or "gateway". */}}

{{- define "felix.labels" -}}
app.kubernetes.io/name: felix
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
app.kubernetes.io/component: {{ .role }}
{{- end }}

{{/* The selectors' labels win over the user's. */}}
{{- define "felix.podLabels" -}}
{{- $labels := include "felix.labels" . | fromYaml -}}
{{- range $key, $value := merge $labels ((get .root.Values .role).podLabels | default dict) }}
{{ quote $key }}: {{ quote $value }}
{{- end }}
{{- end }}

{{/* Longer than the 30 s for which cluster DNS may return a replaced pod's old address. */}}
{{- define "felix.dnsSeconds" -}}
{{ dig "dnsCacheSeconds" 30 .root.Values.broker | int | add 5 }}
{{- end }}

{{- define "felix.stopWaitSeconds" -}}
{{ eq .role "broker" | ternary (dig "stopWaitSeconds" 600 .root.Values.broker) 0 | int }}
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
terminationGracePeriodSeconds: {{ include "felix.stopWaitSeconds" . | add 90 }}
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
  {{- if eq .role "ctrl" }}
  # A variable, because an older image would reject the flag.
  - {name: FELIX_BALANCE_DELAY_MS, value: "{{ include "felix.dnsSeconds" . }}000"}
  {{- end }}
  {{- range (get .root.Values .role).env }}
  - {{ toJson . }}
  {{- end }}
{{- with (get .root.Values .role).envFrom }}
envFrom: {{ toJson . }}
{{- end }}
resources: {{ toJson (get .root.Values .role).resources }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "felix.metricsIp" -}}
{{ .root.Values.exposeMetrics | default false | ternary "0.0.0.0" "127.0.0.1" }}
{{- end }}

{{/* Also takes `path`. The kubelet's own HTTP probes cannot reach a pod's loopback address. */}}
{{- define "felix.probe" -}}
exec:
  command:
    - bash
    - -c
    - >-
      exec 3<>/dev/tcp/127.0.0.1/{{ get (dict "broker" 5002 "ctrl" 8445 "gateway" 8481) .role }} &&
      printf 'GET {{ .path }} HTTP/1.0\r\n\r\n' >&3 && read -r _ status _ <&3 && [ "$status" = 200 ]
timeoutSeconds: 6
{{- end }}

{{- define "felix.probes" -}}
readinessProbe:
  {{- if eq .role "gateway" }}
  {{- include "felix.probe" (dict "role" .role "path" "/ready") | nindent 2 }}
  {{- else }}
  # Paces rollouts and evictions. It cuts off no client, because the services also list pods that are not ready.
  {{- include "felix.probe" (dict "role" .role "path" "/ready?in_sync") | nindent 2 }}
  {{- end }}
  {{- if eq .role "broker" }}
  # The next broker to stop hands its shards to this one, so clients must know its address by then.
  initialDelaySeconds: {{ include "felix.dnsSeconds" . }}
  {{- end }}
  periodSeconds: 2
# A broker opens this port only once it has certificates, which may mean waiting for the control plane.
startupProbe:
  {{- include "felix.probe" (dict "role" .role "path" "/live") | nindent 2 }}
  failureThreshold: 360
livenessProbe:
  {{- include "felix.probe" (dict "role" .role "path" "/live") | nindent 2 }}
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
