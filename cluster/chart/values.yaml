# These values are experimental: they can change in any version 0.1.x.

# The names of all objects begin with this; it is NAME below. It cannot change after the
# installation. The default is RELEASE-lockring, or RELEASE if that contains "lockring".
fullnameOverride: ""
# In place of "lockring" in that default.
nameOverride: ""

# The image of cluster/Dockerfile.
image:
  repository: lockring
  # The default is the `appVersion` of the chart. Quote a number, or use --set-string.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# 3 or 5. Three nodes tolerate the loss of one, five the loss of two.
nodes: 3

# The priority of each node for the leadership, from 0 to 100, beginning with node 1.
leaderPriority: []

# Access tokens by name, with the settings of [[tokens]] in cluster/node.toml. Unless a token has
# `sha256` or `certificate`, it is generated, and stored under its name in the Secret
# NAME-tokens. To replace a token, delete its key there. Changes need no restart.
# A token that you remove here stops working. If you add its name again, it works again.
tokens:
  operator:
    permissions: [read, lock, operate]
  # billing:
  #   rules: [{ locks: "billing/*", allow: [read, lock] }]

# A Secret of your own, in place of the generated passwords. Its keys are `secret` for the nodes,
# `cache-password` if there are cache nodes, and the name of each token that would be generated.
# These include `prometheus` with monitoring, and `cache` with cache nodes. To set or remove this
# after the installation, first copy the present values.
existingSecret: ""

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
  # each other. Their password is `cache-password` in the Secret NAME. To replace it,
  # scale deploy/NAME-cache to 0, wait until its pods are gone, change the Secret, and scale it back.
  # This empties the cache. A rolling restart never ends, because the new pods cannot join the old.
  # Replacing the token `cache` interrupts the cache until all pods have the new one.
  nodes: 0
  memory: 256MiB
  # A pod that stops sends its values to the other pods, and loses those that it has not sent when
  # this time is over. Allow 10 s per GiB of `memory` at 1 Gbit/s, plus 30 s.
  terminationGracePeriodSeconds: 120
  # The limit must be at least twice `memory`, plus 512Mi for the requests and replies of a burst.
  resources:
    requests: { cpu: 100m, memory: 512Mi }
    limits: { memory: 1Gi }

backups:
  enabled: true
  schedule: "0 * * * *"
  # How many are kept in the volume NAME-backups. Copy them to another place as well.
  # If there are more, each new backup deletes the oldest two.
  keep: 24
  # This applies only when the volume is created. To correct it, edit or delete the claim.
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

# For each node, and for the pod of a restore or recovery.
resources:
  requests: { cpu: 250m, memory: 256Mi }
  limits: { memory: 2Gi }

admin:
  # For the admin pod and the pod of a backup, which loads all data to check it.
  resources:
    requests: { cpu: 10m, memory: 64Mi }
    limits: { memory: 2Gi }

# These apply to the nodes, which also prefer different zones and machines. `nodeAffinity` also
# applies to the other pods with volumes.
affinity: {}
extraEnv: []
#  - { name: LOCKRING_LOG, value: debug }

# For all services.
service:
  labels: {}
  annotations: {}

# The rest applies to all pods.
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""

# `null` removes a field, or a whole context. Remove `fsGroup` if your platform assigns it, as
# OpenShift does. In the values.yaml of a parent chart, where Helm can ignore `null`, write
# `fsGroup: false`.
podSecurityContext:
  runAsNonRoot: true
  fsGroup: 10001
  # Otherwise each start changes the permissions of all files in the volume.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
