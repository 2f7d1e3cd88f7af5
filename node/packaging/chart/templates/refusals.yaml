{{- /* Refuses values that cannot work. Without a connection to Kubernetes, `lookup` finds nothing. */}}
{{- $name := include "kuorum.name" . }}
{{- $namespace := .Release.Namespace }}

{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" $name) }}
{{- fail (printf "%s cannot name a Service and a StatefulSet: use a release name that starts with a letter, has no dot and at most 45 characters, or 51 with nameOverride" $name) }}
{{- end }}

{{- if eq (toString .Values.enabled) "false" }}
{{- fail (printf "enabled: false has no effect by itself: give this dependency `condition: %s.enabled` in the parent's Chart.yaml" .Chart.Name) }}
{{- end }}

{{- $ownLabels := include "kuorum.memberLabels" . | fromYaml | keys | concat (list "controller-revision-hash" "statefulset.kubernetes.io/pod-name" "apps.kubernetes.io/pod-index") }}
{{- range $key, $_ := .Values.podLabels }}
{{- if has $key $ownLabels }}
{{- fail (printf "podLabels: the StatefulSet finds its pods by %s: remove it" $key) }}
{{- end }}
{{- end }}

{{- /* A variable ETCD_X is the flag --x, and is refused alike. */}}
{{- $settings := list }}
{{- range .Values.extraArgs }}
{{- $settings = append $settings (dict "value" "extraArgs" "text" . "flag" .) }}
{{- end }}
{{- $ownVariables := list "POD_NAME" "KUORUM_ENDPOINTS" }}
{{- range ternary (include "kuorum.clientTls" . | fromYamlArray) list (not (empty .Values.tls.secret)) }}
{{- $ownVariables = append $ownVariables .name }}
{{- end }}
{{- range .Values.extraEnv }}
{{- if has .name $ownVariables }}
{{- fail (printf "extraEnv: %s would override the chart's own settings: remove it" .name) }}
{{- end }}
{{- if hasPrefix "ETCD_" .name }}
{{- $flag := trimPrefix "ETCD_" .name | lower | replace "_" "-" | printf "--%s" }}
{{- $settings = append $settings (dict "value" "extraEnv" "text" .name "flag" $flag) }}
{{- $variable := .name }}
{{- range include "kuorum.args" $ | fromYamlArray }}
{{- if eq $flag (splitList "=" . | first) }}
{{- fail (printf "extraEnv: %s has no effect, because the members have the flag %s: remove it" $variable $flag) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- $hasPolicies := .Values.policiesConfigMap }}
{{- $hasBackups := or .Values.backup.to .Values.backup.claim .Values.backup.credentialsSecret .Values.policiesConfigMap }}
{{- range $settings }}
{{- if regexMatch "^--(name|auto-join|desired-members|data-dir|wal-dir|config-file|backup-dir|initial-cluster(-state)?|initial-advertise-peer-urls|listen-(peer|client|metrics)-urls)(=|$)" .flag }}
{{- fail (printf "%s: %s would override the chart's own settings: remove it" .value .text) }}
{{- end }}
{{- if regexMatch "^--(standby|leader-priority)(=|$)" .flag }}
{{- fail (printf "%s: with %s the chart could not check the setting: use the value standby or leaderPriority" .value .text) }}
{{- end }}
{{- if regexMatch "^--backup-to(=|$)" .flag }}
{{- fail (printf "%s: with %s no job would check the backups: use the value backup.to" .value .text) }}
{{- end }}
{{- if hasPrefix "--restore-" .flag }}
{{- fail (printf "%s: with %s the members could not restart: use the value restore" .value .text) }}
{{- end }}
{{- if and (hasPrefix "--force-new-cluster" .flag) (gt (int $.Values.replicas) 1) }}
{{- fail (printf "%s: %s would make each member a cluster of its own: restore a backup into a new release" .value .text) }}
{{- end }}
{{- if and (hasPrefix "--backup-" .flag) (not $hasBackups) }}
{{- fail (printf "%s: %s has no effect, because backups are off: set backup.to" .value .text) }}
{{- end }}
{{- if hasPrefix "--initial-policies" .flag }}
{{- if $.Values.policiesConfigMap }}
{{- fail (printf "%s: %s would override policiesConfigMap: remove one of them" .value .text) }}
{{- end }}
{{- $hasPolicies = true }}
{{- end }}
{{- end }}

{{- if .Values.standby }}
{{- if not .Values.peers }}
{{- fail "standby: name the voters in peers, as NAME=PEER_URL,..." }}
{{- end }}
{{- if ne (int .Values.replicas) 1 }}
{{- fail "standby: set replicas=1, since a failover makes one member the cluster" }}
{{- end }}
{{- if .Values.restore }}
{{- fail "restore: a standby gets its data from the voters: remove one of the two values" }}
{{- end }}
{{- end }}
{{- $members := printf ",%s,%s" (include "kuorum.members" (list . .Values.replicas)) (default "" .Values.peers) }}
{{- range regexFindAll "[^=,]+=" (toString .Values.leaderPriority) -1 }}
{{- if not (contains (printf ",%s" .) $members) }}
{{- fail (printf "leaderPriority: %s is no member: name a pod, such as %s-0" (trimSuffix "=" .) $name) }}
{{- end }}
{{- end }}

{{- if and .Values.backup.tailInterval (not $hasBackups) }}
{{- fail "backup.tailInterval has no effect, because backups are off: set backup.to" }}
{{- end }}
{{- if and .Values.serviceAccountName .Values.serviceAccountAnnotations }}
{{- fail "serviceAccountAnnotations are for a ServiceAccount of the chart's own: annotate the one of serviceAccountName yourself, or remove that value" }}
{{- end }}

{{- $restore := default dict .Values.restore }}
{{- if hasPrefix "builtin:" (get $restore "from") }}
{{- if not (or $hasPolicies $restore.settings) }}
{{- fail (printf "restore.from: %s needs its configuration and grants: set policiesConfigMap or restore.settings" $restore.from) }}
{{- end }}
{{- if not (hasKey $restore "activate") }}
{{- /* Only the plugins in the backup come back, and restore.settings may name a place that the cluster never knew. */}}
{{- $example := ternary (trimPrefix "builtin:" $restore.from) "NAME" (empty $restore.settings) }}
{{- fail (printf "restore.activate: a restored cluster takes no backups until its backup plugins are turned on. Name those that it had when it was backed up, as in restore.activate={%s}: the plugin of a second place is not among them. If their place is lost, set restore.activate={}, and after the install enforce a new target with `kuorum plugin apply`. A test restore, which must not write to the backups, needs restore.activate={} too" $example) }}
{{- end }}
{{- end }}

{{- $volume := lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-0" $name) }}
{{- $set := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- $claimed := include "kuorum.claimedMembers" . }}
{{- if and $claimed (ne $claimed (include "kuorum.claimMembers" .)) }}
{{- fail (printf "clusterDomain and the use of TLS cannot change, because the first member is %s: set them back, or restore a backup into a new release" (splitList "," $claimed | first)) }}
{{- end }}

{{- /* A StatefulSet of an older chart does not say under which alias it was installed. */}}
{{- range ternary (lookup "apps/v1" "StatefulSet" $namespace "" | dig "items" list) list (empty $set) }}
{{- $notes := dig "metadata" "annotations" dict . }}
{{- $isOurs := eq (dig "metadata" "labels" "app.kubernetes.io/name" "" .) "kuorum" | and (eq (get $notes "meta.helm.sh/release-name") $.Release.Name) }}
{{- if and $isOurs (has (get $notes "kuorum/chart") (list "" $.Chart.Name)) }}
{{- fail (printf "nameOverride cannot change: an empty cluster %s would replace %s. Set it back. To add a second cluster, first upgrade without it" $name .metadata.name) }}
{{- end }}
{{- end }}

{{- if $set }}
{{- $size := dig "metadata" "annotations" "kuorum/storage-size" .Values.storage.size $set }}
{{- if ne $size .Values.storage.size }}
{{- fail (printf "storage.size: Kubernetes keeps a StatefulSet at %s. Enlarge each claim data-%s-N, then run this, which leaves the pods running, and upgrade again: kubectl delete -n %s statefulset %s --cascade=orphan" $size $name $namespace $name) }}
{{- end }}
{{- $before := int $set.spec.replicas }}
{{- $after := int .Values.replicas }}
{{- $checksum := dig "metadata" "annotations" "kuorum/pod-checksum" "" $set }}
{{- $restarts := ne $checksum (include "kuorum.podChecksum" .) }}
{{- if and $before (or $restarts (lt $after $before)) }}
{{- if and $restarts (ne $before $after) (or (not $checksum) (eq $after 1)) }}
{{- fail (printf "replicas: this upgrade also restarts the pods, and both at once could cost the quorum: upgrade with replicas=%d first, and change it when all pods are ready" $before) }}
{{- end }}
{{- /* `helm rollback` applies a stored manifest, and runs none of these checks. */}}
{{- if and $restarts (eq $before 1) (gt $after 1) }}
{{- fail "replicas: this upgrade also restarts the pods, so its `helm rollback` would stop all members at once, and leave no quorum: upgrade with replicas=1 first, and change it when the pod is ready" }}
{{- end }}
{{- /* The last pod is stopped first, so it may be down. */}}
{{- range $index := until (int (min (sub $before 1) $after)) }}
{{- $pod := printf "%s-%d" $name $index }}
{{- $isReady := false }}
{{- range dig "status" "conditions" list (lookup "v1" "Pod" $namespace $pod) }}
{{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) }}
{{- end }}
{{- if and (not $isReady) (dig "status" "readyReplicas" 0 $set) (not $.Values.upgradeUnready) }}
{{- fail (printf "the pod %s is not ready, and this upgrade would stop a second member: wait for it. If it needs this upgrade, set upgradeUnready=true, and delete that pod afterwards" $pod) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- $isFormed := lookup "v1" "ConfigMap" $namespace (printf "%s-formed" $name) }}
{{- if and $isFormed .Values.restore (not (lookup "v1" "ConfigMap" $namespace (printf "%s-restore" $name))) }}
{{- fail (printf "restore: the cluster exists, and only a new one can be restored: uninstall it, and delete its volumes and the ConfigMap %s-formed" $name) }}
{{- end }}
{{- /* For a dependency, the install may be an upgrade that enables it. */}}
{{- if and $isFormed (or .Release.IsInstall (not $set)) (not $volume) }}
{{- fail (printf "a cluster of this name has run before, and its volume data-%s-0 is gone: to found a new one, run: kubectl delete -n %s pvc,configmap -l app.kubernetes.io/name=kuorum,app.kubernetes.io/instance=%s" $name $namespace (include "kuorum.instance" .)) }}
{{- end }}

{{- if and .Values.backup.claim (gt (int .Values.replicas) 1) }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" $namespace .Values.backup.claim }}
{{- if and $claim (not (has "ReadWriteMany" $claim.spec.accessModes)) }}
{{- fail (printf "backup.claim: all members mount %s: name a claim with the access mode ReadWriteMany" .Values.backup.claim) }}
{{- end }}
{{- end }}
