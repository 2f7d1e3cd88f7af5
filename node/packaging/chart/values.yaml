# The number of members: 1, 3, 5 or 7. It can change while the cluster serves.
replicas: 3
# For `helm template` and Argo CD: the replicas of a release that was installed by a chart in which they could not change.
legacyReplicas: 3
# Lets `helm upgrade` restart the pods although one is not ready.
upgradeUnready: false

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
  # An existing PersistentVolumeClaim for backups. Several members need ReadWriteMany.
  claim: ""
  # A Secret with credentials.toml, for the plugin backup-s3.
  credentialsSecret: ""

# Founds the cluster from backups, such as {from: /backups}. The keys are the --restore-... flags: from, revision, time, cluster
# and identity. Without it, pods that have lost all volumes wait beside the backups in backup.claim.
restore: {}

auth:
  # Once authentication is on: a Secret whose key `user` holds NAME:PASSWORD of a root user, for the chart's jobs.
  rootSecret: ""

# More flags, such as --backup-keep=14d or --auto-compaction-retention=1h.
extraArgs: []
extraVolumes: []
extraVolumeMounts: []

clusterDomain: cluster.local
serviceAccountName: ""
priorityClassName: ""
podAnnotations: {}
nodeSelector: {}
tolerations: []
# By default members prefer different nodes.
affinity: {}

resources:
  requests:
    cpu: 100m
    memory: 256Mi

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
