# These values are experimental: they can change in any 0.1.x release.

# Prefix for the names of all Kubernetes objects, referred to as NAME below. It cannot be changed
# after installation. The default is RELEASE-lockring, or RELEASE if the release name contains
# "lockring".
fullnameOverride: ""
# Replaces "lockring" in the default NAME.
nameOverride: ""

# Container image, built from cluster/Dockerfile.
image:
  repository: lockring
  # Defaults to the chart's `appVersion`. Quote a numeric tag, or use --set-string.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Number of nodes: 3 or 5. Three nodes tolerate one node failure, and five nodes tolerate two.
nodes: 3

# Raft leader priority of each node, from 0 to 100, starting with node 1.
leaderPriority: []

# Access tokens, keyed by name. Each entry accepts the settings of [[tokens]] in cluster/node.toml.
# Changes take effect without a restart.
#
# Unless an entry has `sha256` or `certificate`, the chart generates the token and stores it under
# its name in the Secret NAME-tokens. To rotate a generated token, delete its key from that Secret.
#
# A token stops working when you remove its entry. If you add an entry with the same name again, the
# old token works again.
tokens:
  operator:
    permissions: [read, lock, operate]
  # billing:
  #   rules: [{ locks: "billing/*", allow: [read, lock] }]

# Name of an existing Secret to use instead of generated credentials. It must contain these keys:
#   - `secret`: the shared secret of the nodes.
#   - `cache-password`: required if there are cache nodes.
#   - The name of each access token that the chart would otherwise generate. This includes
#     `prometheus` if monitoring is enabled, and `cache` if there are cache nodes.
# Before you set or remove this value after installation, copy the current credentials.
existingSecret: ""

# Additional settings from cluster/node.toml, keyed by table. Changing a setting triggers a rolling
# restart. In `cluster`, only `election_ms` and `auto_replace` can be changed after installation.
settings: {}
#  limits: { stored_mib_max: 256 }

tls:
  # A cert-manager issuer that provides `ca.crt`, such as { kind: ClusterIssuer, name: our-ca }.
  # Without an issuer, the release creates its own CA and renews the nodes' certificate every year.
  issuerRef: {}
  # Additional host names for the certificate, such as the name of a load balancer.
  extraNames: []

redis:
  # Enables port 7422 for applications that acquire locks with a Redis client.
  enabled: false

cache:
  # Number of cache nodes. Clients connect to NAME-cache:6379 with the password that is stored as
  # `cache-password` in the Secret NAME.
  #
  # To rotate the password, scale deploy/NAME-cache to 0, wait until its pods are gone, update the
  # Secret, and scale the Deployment up again. This empties the cache. Do not use a rolling restart:
  # it never completes, because the new pods cannot join the old pods.
  #
  # Rotating the access token `cache` interrupts the cache until all pods have the new token.
  nodes: 0
  # Whether the cache accepts only TLS, with a certificate from the same CA as that of the nodes.
  # Without TLS, clients send the password unencrypted. Set `nodes` to 0 before you change this.
  tls: true
  memory: 256MiB
  # A terminating pod migrates its keys to the other pods. Keys that it has not migrated by the end
  # of the grace period are lost. At 1 Gbit/s, allow 10 seconds per GiB of `memory`, plus 30
  # seconds.
  terminationGracePeriodSeconds: 120
  # The memory limit must be at least twice `memory`, plus 512Mi for bursts of requests and replies.
  resources:
    requests: { cpu: 100m, memory: 512Mi }
    limits: { memory: 1Gi }

backups:
  enabled: true
  schedule: "0 * * * *"
  # Number of backups to retain in the volume NAME-backups. If there are more, each backup run
  # deletes up to two of the oldest. Also copy the backups to another location.
  keep: 24
  # Applies only when the volume is created. To change it later, edit or delete the
  # PersistentVolumeClaim.
  storage: { size: 10Gi, className: null }

monitoring:
  # Creates a ServiceMonitor and alert rules for the Prometheus Operator.
  enabled: false
  # Labels that your Prometheus uses to select the ServiceMonitor and the alert rules.
  labels: {}
  # An alert fires if the last backup is older than this many hours. Requires kube-state-metrics.
  backupAgeHoursMax: 3

networkPolicy:
  # Restricts the peer port to the pods of this release, and the other ports to these pods and the
  # sources in `from`.
  enabled: false
  # Allowed sources, as NetworkPolicy peers. Remember to include Prometheus. The default allows all
  # pods in this namespace.
  from:
    - podSelector: {}

# Persistent volume of each node. It cannot be changed after installation.
storage: { size: 10Gi, className: null }

# Resources of each node, and of the pod that performs a restore or recovery.
resources:
  requests: { cpu: 250m, memory: 256Mi }
  limits: { memory: 2Gi }

admin:
  # Resources of the admin pod and of backup pods.
  resources:
    requests: { cpu: 10m, memory: 64Mi }
    limits: { memory: 2Gi }

# Affinity rules and additional environment variables for the node pods. The nodes also prefer to
# run in different zones and on different hosts. `nodeAffinity` additionally applies to the other
# pods that mount volumes.
affinity: {}
extraEnv: []
#  - { name: LOCKRING_LOG, value: debug }

# Labels and annotations for all Services.
service:
  labels: {}
  annotations: {}

# The remaining values apply to all pods.
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""

# Security contexts of the pods and containers. Set a field or a whole context to `null` to remove
# it. Remove `fsGroup` if your platform assigns it, as OpenShift does. In a parent chart's
# values.yaml, where Helm can ignore `null`, write `fsGroup: false` instead.
podSecurityContext:
  runAsNonRoot: true
  fsGroup: 10001
  # Without this policy, every pod start would change the permissions of all files in the volume.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
