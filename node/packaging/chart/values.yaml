# For a parent chart that lists this chart with `condition: kuorum.enabled`. The chart accepts `global` values and ignores them.
# As a dependency, it prints its warnings about TLS and backups only with --render-subchart-notes.
enabled: true
# Names the objects RELEASE-NAMEOVERRIDE, so that one release can contain several clusters. Never change it after the install:
# the cluster finds its volumes by this name. Helm refuses a change, but Argo CD would create an empty cluster.
nameOverride: ""

# The number of members: 1, 3, 5 or 7. You can change it while the cluster is running. The claims of removed members are kept,
# but a pod that later reuses such a claim joins as a new member.
replicas: 3
# Only for `helm template` and Argo CD: the replica count of a release that was installed by an older chart, which could not scale.
legacyReplicas: 3
# Allows one `helm upgrade` to restart the pods although a pod is unready. Set it to the Helm revision that the refusal prints.
# `true` applies only to the upgrade that changes the value to `true`.
upgradeUnready: false
# How long a member may delay its shutdown while the quorum depends on it. The kubelet then kills the member, and the cluster has
# no quorum until a member returns. The minimum is 180, because a scale-down takes up to two minutes to remove members.
# A longer period also keeps a pod on a dead node for longer. With Karpenter, stay far below the node pool's
# terminationGracePeriod: Karpenter ignores the disruption budget for this long before a node's deadline.
# To stop a member immediately, pass --grace-period=1 when you first delete its pod.
terminationGracePeriodSeconds: 600

# Leadership moves to the healthy member with the highest priority. Give one number for all pods, or a list such as
# "kuorum-1=10,kuorum-2=5".
leaderPriority: ""
# Makes this release the standby of the cluster that `peers` lists. It requires replicas: 1.
standby: false
# The members outside this release, as NAME=PEER_URL,... In the voters' release, set it only after the cluster is running.
peers: ""

image:
  # The repository to which you pushed the image. The default is the image's name on a node that has imported it.
  repository: localhost/kuorum/etcd
  # Defaults to the image that was packaged with this chart.
  tag: ""
  # The imagePullPolicy of the members and the jobs.
  pullPolicy: IfNotPresent
  # The imagePullSecrets for a private registry.
  pullSecrets: []

# The volume of each member. The claims outlive the release.
storage:
  # Allow three times the quota, plus the WAL and the reserve. 8Gi suits the default quota of 2 GiB.
  size: 8Gi
  # The StorageClass of the claims. Empty selects the default class.
  className: ""

tls:
  # A Secret with tls.crt, tls.key and ca.crt. It enables mTLS for clients and peers, and must be set at the install.
  # Give clients their own certificates from the same CA.
  secret: ""

backup:
  # The backup target, as for --backup-to: s3://BUCKET/PREFIX, azure://ACCOUNT/CONTAINER/PREFIX or webdav://HOST/PATH. Its
  # credentials come from extraEnvFrom, or from the identity in serviceAccountAnnotations.
  to: ""
  # An existing PersistentVolumeClaim, which is mounted at /backups. It stores the backups unless `to` is set. With more than one
  # member, its access mode must be ReadWriteMany.
  claim: ""
  # A Secret that contains credentials.toml, the credentials that plugins may use.
  credentialsSecret: ""
  # How often the newest writes are saved between backups, such as 2s. The default is 5s with `to`. With only `claim`, writes
  # between backups are not saved unless you set this value.
  tailInterval: ""

# A ConfigMap with policies.toml, which is mounted at /etc/kuorum/policies. Only a new, empty cluster applies it automatically.
# If the file configures a backup-target plugin, keep it up to date: after the loss of all volumes, the pods use it to find and
# restore their backups.
policiesConfigMap: ""

# Bootstraps a new cluster from backups, such as {from: "s3://BUCKET/PREFIX"} or {from: /backups}. Pods that have data ignore it.
# Once the cluster is running, you can remove this value but not change it. Its keys are:
#   from      the backup target, or builtin:PLUGIN for a backup-target plugin
#   revision  the revision to restore; the default is the newest
#   time      the point in time to restore
#   cluster   the history ID to restore, if the target contains backups of several clusters
#   identity  the path of the decryption key for encrypted backups; mount it with extraVolumes
#   settings  the path of a policy file that configures the plugin in `from`; the default is the file in policiesConfigMap
#   activate  the backup-target plugins to reactivate, by the names that they had in the backed-up cluster. Leave the list empty
#             for a rehearsal. With Argo CD, empty it after the first sync. backup.to needs no reactivation.
restore: {}

auth:
  # A Secret whose key `user` contains NAME:PASSWORD of a root user. Once authentication is enabled, the chart's jobs and
  # `kubectl exec POD -- kuorum ...` log in with it. A pod reads the Secret only when it starts.
  rootSecret: ""

# Additional flags for the members, such as --backup-keep=14d or --auto-compaction-retention=1h.
extraArgs: []
# Additional variables for the members, as in a container's env. A flag overrides the corresponding ETCD_* variable.
extraEnv: []
# As in a container's envFrom, such as [{secretRef: {name: aws-key}}]. Do not set ETCD_* variables here, because the chart
# cannot check them.
extraEnvFrom: []
# Additional volumes for the members' pods, such as a Secret with the decryption key for a restore.
extraVolumes: []
# Where the members mount those volumes, as in a container's volumeMounts.
extraVolumeMounts: []

# The DNS domain of the Kubernetes cluster. It is part of the peer URLs, so it cannot change once the cluster has run.
clusterDomain: cluster.local
# An existing ServiceAccount for the pods. For a workload identity, annotate that account yourself. On AKS, also add
# azure.workload.identity/use to podLabels.
serviceAccountName: ""
# Instead of serviceAccountName: creates a ServiceAccount for the members with these annotations, such as
# eks.amazonaws.com/role-arn or azure.workload.identity/client-id. The Azure annotation also adds its pod label.
serviceAccountAnnotations: {}
# The PriorityClass of the pods.
priorityClassName: ""
# Additional labels for the members' pods, but not for the jobs' pods.
podLabels: {}
# Annotations for the members' pods, but not for the jobs' pods.
podAnnotations: {}
# Restricts the pods to nodes with these labels.
nodeSelector: {}
# The node taints that the pods tolerate.
tolerations: []
# The affinity of the members' pods. By default, the members prefer different nodes.
affinity: {}

# The requests and limits of each member. Each job requests 20m of CPU and 64Mi, and is limited to 250m and 128Mi, so a
# ResourceQuota must leave that much room beside the members.
resources:
  requests:
    cpu: 100m
    memory: 256Mi

# For OpenShift: lets the platform choose runAsUser, runAsGroup and fsGroup.
platformAssignsIds: false

# The security context of the pods. The defaults meet the Pod Security Standard `restricted`. The members can run as any user.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
