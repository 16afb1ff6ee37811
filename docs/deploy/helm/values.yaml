# Built from docs/deploy/Dockerfile. There is no public image.
image: felix:0.2.0
imagePullSecrets: []
clusterDomain: cluster.local
# Empty selects the cluster's default class.
storageClass: ""
# Serve metrics to other pods, such as Prometheus. They have no authentication, and name every tenant, stream and group.
exposeMetrics: false

ctrl:
  # Members of the Raft group: 1, 3, 5 or 7.
  replicas: 3
  storage: 1Gi
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  # Keys from docs/reference/configuration.md, passed as flags.
  settings: {}
  nodeSelector: {}
  tolerations: []
  # As for the brokers.
  serviceAccountAnnotations: {}
  podLabels: {}
  env: []
  envFrom: []

broker:
  replicas: 3
  # The number of volumes of each broker, and the size of each.
  volumes: 1
  storage: 20Gi
  # Also serve Kafka clients, on port 9092.
  kafka: false
  # The broker derives its number of cores and its memory budget from the limits.
  resources:
    limits: {cpu: 2, memory: 4Gi}
  # Keys from docs/reference/configuration.md, passed as flags; for example, `segment_bytes: 64MiB`.
  settings: {}
  nodeSelector: {}
  tolerations: []
  # For a cloud's workload identity.
  serviceAccountAnnotations: {}
  podLabels: {}
  # More variables, as in a container's spec; for example, `envFrom: [{secretRef: {name: store-keys}}]`.
  env: []
  envFrom: []
  # How long cluster DNS caches a pod's address. A restarted broker gets no leaders and is not ready until 5 s after that.
  dnsCacheSeconds: 30
  # The longest that a deleted pod keeps serving while a shard would lose its majority without it.
  stopWaitSeconds: 600
  # The default profiles block io_uring. Copy docs/deploy/seccomp.json to /var/lib/kubelet/seccomp/felix.json on each node.
  seccompProfile:
    type: Localhost
    localhostProfile: felix.json

# HTTP gateways, on port 8480 of the service RELEASE-gateway.
gateway:
  replicas: 0
  # A secret of type kubernetes.io/tls. Behind an ingress that has TLS, set `plaintext: true` in the settings instead.
  tlsSecret: ""
  # Enough for 5,000 users who each have an idle event stream.
  resources:
    requests: {cpu: 100m, memory: 512Mi}
  # Flags of `felix gateway`; for example, `allow_origin: [https://app.example.com]`.
  settings: {}
  nodeSelector: {}
  tolerations: []
  # As for the brokers.
  podLabels: {}
  env: []
  envFrom: []
