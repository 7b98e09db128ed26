# The manual is docs/operate/kubernetes.md. Values marked "fixed" cannot be changed after the installation.

image:
  # Required: where you pushed the image that deploy/container/Containerfile builds.
  repository: ""
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Changing it moves slots while clients work. The volumes of a removed shard are deleted once it is empty.
shards: 1
# Fixed. Act as a single Redis, for clients without cluster support. Needs `shards: 1`.
plain: false
# Fixed. The number of pods of each shard, 3 or 5. Each runs in another zone.
zones: 3
# The label of Kubernetes nodes that names their zone. With kubernetes.io/hostname each machine counts as a zone.
topologyKey: topology.kubernetes.io/zone
# Fixed. The client port. Nodes reach each other on the port that is 10,000 higher, and are probed on the one below that.
port: 7001
# Fixed. The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local
# The address on which pods listen. Use "::" with IPv6.
bindHost: 0.0.0.0

# The first user, who has all permissions. Later changes of these values or of the Secret have no effect: use
# `azimuth user`.
auth:
  username: admin
  # A Secret with a password of 16 to 128 characters. Default: a random one, in the Secret RELEASE-auth.
  existingSecret: ""
  passwordKey: password

tls:
  # More names and addresses for the nodes' certificates, such as that of a load balancer.
  extraHosts: []
  # Fixed. A Secret with your own certificates. Needs `clusterId`. Default: the chart issues and renews them.
  existingSecret: ""
  # Fixed. A cert-manager issuer that signs the certificates, such as {name: corp-ca, kind: ClusterIssuer}.
  issuerRef: {}
# Fixed. It is part of the names in the certificates. Default: random.
clusterId: ""

# Engine modules, such as JSON and search: paths in your image, each followed by its arguments (docs/use/modules.md).
# Adding one restarts the pods one at a time. A module cannot be removed.
modules: []
# Engine parameters, such as `maxmemory-policy: allkeys-lru`. `azimuth parameters list` shows all.
parameters: {}
# The networks from which clients may connect, such as 10.0.0.0/16. Default: all.
allowedNetworks: []

snapshots:
  # s3://BUCKET/PREFIX. Without it there are no daily snapshots.
  store: ""
  # UTC.
  dailyAt: "03:00"
  # 0: no daily snapshots.
  retentionDays: 7
  # Archive the log to the store, so that any second of this many days can be restored. 0: no archive.
  archiveDays: 0
  region: ""
  # For an S3-compatible store.
  endpointUrl: ""
  # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. For a role, use serviceAccount.annotations.
  credentialsSecret: ""

# Further keys of cluster.toml (docs/reference/configuration.md): raft (fixed), encryption (fixed), limits, and the
# options in values.schema.json, such as sentinel_master_name. A change restarts the pods one at a time.
config: {}

# Fixed.
persistence:
  # Six times a shard's data, and 500 MB.
  size: 20Gi
  # Default: the cluster's default class. It must have volumeBindingMode: WaitForFirstConsumer.
  storageClass: ""

# Of each node. The memory limit determines `maxmemory`: 2Gi hold 1,194 MB of data (docs/operate/memory.md).
resources:
  requests:
    cpu: "1"
    memory: 2Gi
  limits:
    memory: 2Gi
readinessProbe:
  periodSeconds: 10
  timeoutSeconds: 10
  failureThreshold: 2
# For the nodes' pods.
podAnnotations: {}
extraEnv: []
affinity: {}
priorityClassName: ""
serviceAccount:
  annotations: {}
# For all pods.
nodeSelector: {}
tolerations: []
# On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# The Service for clients. Clients outside Kubernetes work only with `plain`, because redirects name pods.
service:
  type: ClusterIP
  annotations: {}

# The router that `helm get notes` prints for your application's pods. It changes no resource of this chart.
# It has --pipeline-order=slot, so it splits an MSET by slot. Remove that option to have such an MSET refused instead.
sidecar:
  # primary, zone or zone-session. The last two need Kubernetes 1.35 (docs/reference/router.md).
  readFrom: primary

# Change feeds into streams, by name (docs/use/changes.md). This one fills the stream azimuth:changes:{orders}:
#   orders:
#     keys: ["order:*"]     # Fixed. Default: all keys.
#     replicas: 2           # One reader appends, and the others stand by. Default: 1.
#     user: feed            # With passwordSecret. Default: the first user.
#     passwordSecret: feed  # A Secret with the key `password`.
#     maxLength: 1000000    # With maxMemoryMb, the limits of the stream.
#     maxMemoryMb: 256
#     resources: {}
changes: {}

exporter:
  enabled: true
  port: 9121
  # Create a ServiceMonitor for the Prometheus Operator.
  serviceMonitor:
    enabled: false
    labels: {}
  resources:
    requests:
      cpu: 50m
      memory: 128Mi

# The Jobs that run before and after each install, upgrade and rollback.
hooks:
  # How long a Job waits for any one step, such as a pod becoming ready. Helm's --timeout limits the whole Job.
  stepTimeoutSeconds: 900
  # A strict limit for the pause of clients at the end of a slot move. With 0, the nodes choose the pause.
  slotPauseMs: 0
  resources:
    requests:
      cpu: 100m
      memory: 128Mi
