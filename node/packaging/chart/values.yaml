# For a parent chart, as `condition: kuorum.enabled`.
enabled: true
# Names the objects RELEASE-NAMEOVERRIDE, so that one release can have several clusters. It must be set at the install.
nameOverride: ""

# The number of members: 1, 3, 5 or 7. It can change while the cluster serves.
replicas: 3
# For `helm template` and Argo CD: the replicas of a release that was installed by a chart in which they could not change.
legacyReplicas: 3
# Lets one `helm upgrade` restart the pods although one is not ready: that with this Helm revision, which the refusal prints. `true`
# counts only for the upgrade that changes the value to it.
upgradeUnready: false
# How long a member may put off its stop while the quorum needs it. Then it is killed, and the cluster has no quorum until a
# member returns. But a dead node holds its pod as long, and Karpenter ignores the disruption budget for this long before a node's
# deadline. At least 180, since surplus members wait up to two minutes for their removal.
terminationGracePeriodSeconds: 600

# Leadership moves to the healthy member with the highest number: "kuorum-1=10,kuorum-2=5" by pod, or one number for all pods.
leaderPriority: ""
# Makes this release the standby of the cluster in `peers`. It needs replicas: 1.
standby: false
# The members in other releases or on machines, as NAME=PEER_URL,... On the voters' release, set it only once the cluster serves.
peers: ""

image:
  # Where you pushed the image. The default is its name on a node that has imported it.
  repository: localhost/kuorum/etcd
  # By default the image that was packaged with this chart.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Each member's volume: three times the quota, plus the WAL and the reserve. 8Gi suits the default quota of 2 GiB.
storage:
  size: 8Gi
  className: ""

tls:
  # A Secret with tls.crt, tls.key and ca.crt. It turns on mTLS for clients and peers, and must be set at the install.
  secret: ""

backup:
  # The place of backups, as for --backup-to: s3://BUCKET/PREFIX, azure://ACCOUNT/CONTAINER/PREFIX or webdav://HOST/PATH. Its
  # credentials come from extraEnvFrom, or from the identity in serviceAccountAnnotations.
  to: ""
  # An existing PersistentVolumeClaim, which is mounted at /backups. Without `to`, the backups go there. Several members need
  # ReadWriteMany.
  claim: ""
  # A Secret with credentials.toml, for plugins.
  credentialsSecret: ""
  # How often the newest writes are uploaded between backups, such as 2s. By default every 5s with `to`, and never without it.
  tailInterval: ""

# A ConfigMap with policies.toml, which a new cluster begins with. It is mounted at /etc/kuorum/policies. Pods that have lost all
# volumes also find their backups through a backup target in it, and a restore takes that plugin's settings.
policiesConfigMap: ""

# Bootstraps the cluster from backups, such as {from: "s3://BUCKET/PREFIX"} or {from: /backups}. The keys are the --restore-... flags:
# from, revision, time, cluster, identity and settings. A backup-target plugin comes back off, and a job turns on those in the list
# `activate`, which must be plugins that the backed-up cluster had. backup.to needs no such step.
# Only a new cluster is restored. Without this value, pods that have lost all volumes wait beside their backups.
restore: {}

auth:
  # Once authentication is on: a Secret whose key `user` holds NAME:PASSWORD of a root user, for the chart's jobs and for
  # `kubectl exec POD -- kuorum ...`.
  rootSecret: ""

# More flags, such as --backup-keep=14d or --auto-compaction-retention=1h.
extraArgs: []
# More variables for the members, as in a container's env and envFrom. For example, [{secretRef: {name: aws-key}}] in extraEnvFrom.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []

clusterDomain: cluster.local
# An existing ServiceAccount.
serviceAccountName: ""
# Or the annotations of one that the chart creates for the members, such as azure.workload.identity/client-id or
# eks.amazonaws.com/role-arn. The first of these also gives the pods the label azure.workload.identity/use.
serviceAccountAnnotations: {}
priorityClassName: ""
# For the members' pods, and not for those of jobs.
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
# By default members prefer different nodes.
affinity: {}

# For the members. A job requests 20m of CPU and 64Mi, and is limited to 250m and 128Mi.
resources:
  requests:
    cpu: 100m
    memory: 256Mi

# For OpenShift: leaves runAsUser, runAsGroup and fsGroup to the platform.
platformAssignsIds: false

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
