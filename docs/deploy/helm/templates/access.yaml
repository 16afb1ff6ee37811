{{- $labels := include "felix.labels" (dict "root" . "role" "ctrl") -}}
{{- $ctrl := print .Release.Name "-ctrl" -}}
{{- $global := print "felix:" .Release.Namespace ":" $ctrl -}}
# The control plane writes its CA certificates here. Like the volumes, they outlive the release.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-ca
  labels: {{- $labels | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
{{- range list "ctrl" "broker" }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $.Release.Name }}-{{ . }}
  labels: {{- include "felix.labels" (dict "root" $ "role" .) | nindent 4 }}
  {{- with (get $.Values .).serviceAccountAnnotations }}
  annotations:
    {{- range $key, $value := . }}
    {{ quote $key }}: {{ quote $value }}
    {{- end }}
  {{- end }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $ctrl }}
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ .Release.Name }}-ca], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $global }}
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]}
  # A broker's zone is a label of its node.
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
{{- range $kind, $name := dict "Role" $ctrl "ClusterRole" $global }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ quote $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $ctrl }}, namespace: {{ quote $.Release.Namespace }}}
{{- end }}
