# See docs/deploy/kubernetes.md.
image: shardraft:local
# The names of Secrets for a private registry.
imagePullSecrets: []
# Replaces the release's name in the names of all objects, and in the label "app". It is fixed at installation.
fullnameOverride: ""
# Further labels of all objects and pods, beside Helm's standard ones. Pods have no version labels, so that a new version
# of the chart need not restart them. Selectors and volume claims have only the label "app", which you cannot set.
commonLabels: {}

# These three values are fixed at installation. The founders are the first 1, 3 or 5 hosts, and the smallest number of
# pods. Choose at least one shard per planned host; splits add more.
founders: 3
shards: 8
partitioning: hash

tls:
  # secrets:     the Secrets that "shardraft certificates secrets" prints.
  # certManager: cert-manager issues those Secrets.
  # none:        no TLS. Anyone who reaches a pod can read, write and administer the store.
  # The mode cannot change to or from none after installation.
  mode: secrets
  # For certManager: an issuer that provides ca.crt, such as {name: shardraft-ca, kind: Issuer}.
  issuerRef: {}
  # For certManager: further DNS names of the HTTP interface.
  dnsNames: []
  # For certManager: the cluster name in the certificates, which is fixed at installation. By default, an installed store
  # keeps its cluster name. A new one gets NAME with an Issuer, and NAME.NAMESPACE with any other kind of issuer.
  clusterName: ""
  # For certManager: all grants of the gateways' and of the applications' certificate, such as
  # ["read:config/", "write:shop/"]. Without any, the certificate may write all keys. Version 0.10.0 refuses several.
  gatewayGrants: []
  clientGrants: []
  # The prefixes of those grants that may end in a letter or digit. The prefix "shop" also allows "shopping".
  confirmedPrefixes: []

hosts:
  # Each pod needs a node of its own.
  replicas: 3
  # The hosts in each pod. Request one CPU and 1Gi for each. This value cannot be lowered.
  processes: 1
  # The size of each volume. To raise it, see docs/operate/kubernetes-operations.md.
  storage: 20Gi
  # The class is fixed at installation. An empty class is the default one.
  storageClass: ""
  # With OnDelete, an upgrade restarts no pod: you evict them yourself.
  updateStrategy: RollingUpdate
  resources:
    requests: {cpu: "1", memory: 1Gi}
  nodeSelector: {}
  tolerations: []
  # Further options, such as {SHARDRAFT_HOST_LOG_LEVEL: debug}. Those for --voters and --cluster are fixed at installation.
  env: {}
  # Merged into the pod template, as in {spec: {priorityClassName: high}}. The container is named "host".
  podTemplate: {}

learners:
  # A Deployment has "replicas" learners. A DaemonSet has one on each selected node.
  kind: Deployment
  # An upgrade keeps the count that kubectl scale has set, unless it changes this value.
  replicas: 0
  # Omits the count from the Deployment, so that your autoscaler owns it.
  autoscaled: false
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  nodeSelector: {}
  tolerations: []
  env: {}
  # The container is named "learner".
  podTemplate: {}

# The pods of hooks and backups. They have the hosts' nodeSelector and tolerations.
jobs:
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  # The container is named "admin".
  podTemplate: {}

# Whether Jobs check each upgrade and rollback, and finish a change of hosts.replicas.
hooks: true

# Whether clients may reach the whole cluster through the HTTP port, as kubectl port-forward requires.
tunnel: true
# The TOML file of --config, for hosts and learners: --set-file settings=shardraft.toml
settings: ""

backup:
  # The name of an existing PersistentVolumeClaim. Without one, no backups are taken.
  claim: ""
  schedule: "0 3 * * *"
  # The number of backups on the volume.
  keep: 7

# Stops the store: the hosts' pods only wait for a restore. See docs/operate/kubernetes-operations.md.
restoring: false

podAnnotations: {}
# Where the platform assigns users and groups, set fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
