# Built from docs/deploy/Dockerfile. There is no public image.
image: felix:0.1.1
imagePullSecrets: []
clusterDomain: cluster.local
# Empty selects the cluster's default class.
storageClass: ""

ctrl:
  storage: 1Gi
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  # Keys from docs/reference/configuration.md, passed as flags.
  settings: {}
  nodeSelector: {}
  tolerations: []

broker:
  replicas: 3
  storage: 20Gi
  # The broker derives its number of cores and its memory budget from the limits.
  resources:
    limits: {cpu: 2, memory: 4Gi}
  # Keys from docs/reference/configuration.md, passed as flags; for example, `fsync: on_commit`.
  settings: {}
  nodeSelector: {}
  tolerations: []
  # The default profiles block io_uring. Copy docs/deploy/seccomp.json to /var/lib/kubelet/seccomp/felix.json on each node.
  seccompProfile:
    type: Localhost
    localhostProfile: felix.json
