{{- $this := dict "root" . "role" "broker" -}}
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
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-broker
  labels: {{- include "felix.labels" $this | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "felix.labels" $this | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-broker
  labels: {{- include "felix.labels" $this | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-broker
  replicas: {{ .Values.broker.replicas }}
  podManagementPolicy: Parallel
  # Gives a restarted broker time to catch up before the next one stops.
  minReadySeconds: 30
  selector:
    matchLabels: {{- include "felix.labels" $this | nindent 6 }}
  template:
    metadata:
      labels: {{- include "felix.labels" $this | nindent 8 }}
    spec:
      {{- include "felix.pod" $this | nindent 6 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "felix.labels" $this | nindent 20 }}
      containers:
        - name: broker
          {{- include "felix.container" $this | nindent 10 }}
          {{- include "felix.probes" $this | nindent 10 }}
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          command:
            - felix-broker
            - --join-token-file=/etc/felix/$(POD)
            - --data-dir=/var/lib/felix/broker
            - --client-advertise-addr=$(POD).{{ include "felix.host" $this }}:5000
            - --metrics-bind=0.0.0.0:5002
            {{- include "felix.flags" $this | trim | nindent 12 }}
          ports:
            - {name: clients, containerPort: 5000, protocol: UDP}
            - {name: peers, containerPort: 5001, protocol: UDP}
            - {name: metrics, containerPort: 5002}
          volumeMounts:
            - {name: data, mountPath: /var/lib/felix}
            - {name: tokens, mountPath: /etc/felix, readOnly: true}
      volumes:
        - name: tokens
          secret: {secretName: {{ .Release.Name }}-join, defaultMode: 0440}
  volumeClaimTemplates: {{- include "felix.volume" $this | nindent 4 }}
