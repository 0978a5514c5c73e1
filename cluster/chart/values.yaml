# The names of all objects begin with this; it is NAME below. It cannot change after the
# installation. The default is RELEASE-lockring, or RELEASE if that contains "lockring".
fullnameOverride: ""

# The image of cluster/Dockerfile.
image: lockring:0.1.0
imagePullSecrets: []

# 3 or 5. Three nodes tolerate the loss of one, five the loss of two.
nodes: 3

# The priority of each node for the leadership, from 0 to 100, beginning with node 1.
leaderPriority: []

# Access tokens by name, with the settings of [[tokens]] in cluster/node.toml. Unless a token has
# `sha256` or `certificate`, it is generated, and stored under its name in the Secret
# NAME-tokens. To replace a token, delete its key there. Changes need no restart.
tokens:
  operator:
    permissions: [read, lock, operate]
  # billing:
  #   rules: [{ locks: "billing/*", allow: [read, lock] }]

# Other settings of cluster/node.toml, by section. A change restarts one node after the other. In
# `cluster`, only `election_ms` and `auto_replace` can change after the installation.
settings: {}
#  limits: { stored_mib_max: 256 }

tls:
  # An issuer of cert-manager that provides `ca.crt`, such as { kind: ClusterIssuer, name: our-ca }.
  # Without one, the release has a CA of its own, and renews its certificate every year.
  issuerRef: {}
  # Further host names for the certificate, such as that of a load balancer.
  extraNames: []

redis:
  # Port 7422, for programs that take locks with a Redis client.
  enabled: false

cache:
  # The number of cache nodes, at NAME-cache:6379. They use no TLS with their clients or with
  # each other. Their password is `cache-password` in the Secret NAME. Restart them if you
  # replace it, or the token `cache`.
  nodes: 0
  memory: 256MiB
  resources:
    requests: { cpu: 100m, memory: 512Mi }

backups:
  enabled: true
  schedule: "0 * * * *"
  # How many are kept in the volume NAME-backups. Copy them to another place as well.
  keep: 24
  storage: { size: 10Gi, className: null }

monitoring:
  # A ServiceMonitor and alerts, for the Prometheus Operator.
  enabled: false
  # The labels by which your Prometheus selects them.
  labels: {}
  # The age of the last backup that raises an alert. It needs kube-state-metrics.
  backupAgeHoursMax: 3

networkPolicy:
  # Lets only the pods of the release use the peer port, and those in `from` the other ports.
  enabled: false
  # Peers of a NetworkPolicy; also list Prometheus. The default is all pods of this namespace.
  from:
    - podSelector: {}

# The volume of each node. This cannot change after the installation.
storage: { size: 10Gi, className: null }

resources:
  requests: { cpu: 250m, memory: 256Mi }
  limits: { memory: 2Gi }

# These apply to all pods. Nodes also prefer different zones and machines.
nodeSelector: {}
tolerations: []
priorityClassName: ""
