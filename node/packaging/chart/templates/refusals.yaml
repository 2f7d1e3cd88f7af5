{{- /*
Refuses what no member can decide: the objects of Kubernetes, the order of a rollout, and flags that would reach all pods at once.
No advice here deletes a volume that may have data. Without a connection to Kubernetes, `lookup` finds nothing.
*/}}
{{- $name := include "kuorum.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $restore := default dict .Values.restore }}

{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" $name) }}
{{- fail (printf "%s cannot name a Service and a StatefulSet: use a release name that starts with a letter, has no dot and at most 45 characters, or 51 with nameOverride" $name) }}
{{- end }}
{{- if eq (toString .Values.enabled) "false" }}
{{- fail (printf "enabled: false has no effect by itself: give this dependency `condition: %s.enabled` in the parent's Chart.yaml" .Chart.Name) }}
{{- end }}
{{- if and .Values.serviceAccountName .Values.serviceAccountAnnotations }}
{{- fail "serviceAccountAnnotations are for a ServiceAccount of the chart's own: annotate the one of serviceAccountName yourself, or remove that value" }}
{{- end }}
{{- range include "kuorum.memberLabels" . | fromYaml | keys | concat (list "controller-revision-hash" "statefulset.kubernetes.io/pod-name" "apps.kubernetes.io/pod-index") }}
{{- if hasKey (default dict $.Values.podLabels) . }}
{{- fail (printf "podLabels: the StatefulSet finds its pods by %s: remove it" .) }}
{{- end }}
{{- end }}
{{- if and .Values.standby (or (ne (int .Values.replicas) 1) (not .Values.peers) $restore) }}
{{- fail "standby: set replicas=1, name the voters in peers, and remove any restore" }}
{{- end }}
{{- if and (hasPrefix "builtin:" (get $restore "from")) (not (hasKey $restore "activate")) }}
{{- /* Only the plugins in the backup come back, and restore.settings may name a place that the cluster never knew. */}}
{{- $example := ternary (trimPrefix "builtin:" $restore.from) "NAME" (empty $restore.settings) }}
{{- fail (printf "restore.activate: a restored cluster takes no backups until its backup plugins are turned on. Name those that it had when it was backed up, as in restore.activate={%s}: the plugin of a second place is not among them. If their place is lost, set restore.activate={}, and after the install enforce a new target with `kuorum plugin apply`. A test restore, which must not write to the backups, needs restore.activate={} too" $example) }}
{{- end }}

{{- /* A variable ETCD_X is the flag --x, and is refused alike. */}}
{{- $settings := dict }}
{{- range .Values.extraArgs }}
{{- $_ := set $settings (printf "extraArgs: %s" .) . }}
{{- end }}
{{- range .Values.extraEnv }}
{{- if or (regexMatch "^(POD_NAME|KUORUM_(ENDPOINTS|POD_NAMESPACE|POD_CHECKSUM))$" .name) (and $.Values.tls.secret (regexMatch "^(KUORUM|ETCDCTL)_(CACERT|CERT|KEY)$" .name)) }}
{{- fail (printf "extraEnv: %s would override the chart's own settings: remove it" .name) }}
{{- else if hasPrefix "ETCD_" .name }}
{{- $_ := set $settings (printf "extraEnv: %s" .name) (trimPrefix "ETCD_" .name | lower | replace "_" "-" | printf "--%s") }}
{{- end }}
{{- end }}
{{- range $setting, $flag := $settings }}
{{- if regexMatch "^--(name|auto-join|desired-members|data-dir|wal-dir|config-file|backup-dir|initial-cluster(-state)?|initial-advertise-peer-urls|listen-(peer|client|metrics)-urls)(=|$)" $flag | or (and $.Values.policiesConfigMap (hasPrefix "--initial-policies" $flag)) (and $.Values.leaderPriority (hasPrefix "--leader-priority" $flag)) }}
{{- fail (printf "%s would override the chart's own settings: remove it" $setting) }}
{{- else if regexMatch "^--((standby|backup-to)(=|$)|restore-)" $flag }}
{{- fail (printf "%s would bypass the chart's probes and jobs: use the value %s" $setting (regexFind "standby|backup-to|restore" $flag | replace "-" ".")) }}
{{- else if and (hasPrefix "--force-new-cluster" $flag) (gt (int $.Values.replicas) 1) }}
{{- fail (printf "%s would make each member a cluster of its own. For the steps after a lost quorum, run: kubectl exec -n %s %s-0 -- kuorum status" $setting $namespace $name) }}
{{- end }}
{{- end }}

{{- $set := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- $hasReadyPod := dig "status" "readyReplicas" 0 $set }}
{{- $isFormed := lookup "v1" "ConfigMap" $namespace (printf "%s-formed" $name) }}
{{- $claims := include "kuorum.claims" . | fromJsonArray }}

{{- /* For a dependency, the install may be an upgrade that enables it. New claims could keep retained volumes from being bound. */}}
{{- if and $isFormed (not $set) (not $claims) }}
{{- fail (printf "a cluster of this name has run before, and none of its claims data-%s-N is left: bring its volumes back. To restore it or to bootstrap an empty one instead, first run: kubectl delete -n %s configmap %s-formed" $name $namespace $name) }}
{{- end }}

{{- if and $isFormed $restore }}
{{- $earlier := lookup "v1" "ConfigMap" $namespace (printf "%s-restore" $name) }}
{{- if not (or $set $earlier) }}
{{- fail (printf "restore: nothing would be restored, because the claims data-%s-N still have the data of an earlier cluster of this name. To serve that data, pass --set restore=null. To restore beside it, use another release name. If it was only a rehearsal, end that first: see \"Rehearse a restore\" in \"Run with Helm\"" $name) }}
{{- end }}
{{- $variables := pick (dig "data" dict $earlier) "ETCD_RESTORE_FROM" "ETCD_RESTORE_SETTINGS" "ETCD_RESTORE_REVISION" "ETCD_RESTORE_TIME" "ETCD_RESTORE_CLUSTER" "ETCD_RESTORE_IDENTITY" }}
{{- $plugins := dig "activate" list $restore | compact | join "," }}
{{- if or (not (deepEqual $variables (include "kuorum.restoreVariables" . | fromYaml))) (and $plugins (ne $plugins (dig "metadata" "annotations" "kuorum/activate" $plugins $earlier))) }}
{{- fail "restore: this would have no effect, since only a new cluster can be restored. To keep the cluster, set the value back, or pass --set restore=null. To undo a mistake while it serves, use `kuorum keys restore`. Otherwise see \"Restore the chart's backups\" in \"Run with Helm\"" }}
{{- end }}
{{- end }}

{{- $claimed := include "kuorum.claimedMembers" . }}
{{- if and (or $isFormed $hasReadyPod) $claimed (ne $claimed (include "kuorum.claimMembers" .)) }}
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

{{- $bytes := include "kuorum.bytes" .Values.storage.size | int64 }}
{{- $class := default "" .Values.storage.className }}
{{- with dig "spec" "volumeClaimTemplates" list $set | first }}
{{- $size := dig "metadata" "annotations" "kuorum/storage-size" $.Values.storage.size $set }}
{{- if or (ne $size $.Values.storage.size) (ne (dig "spec" "storageClassName" "" .) $class) }}
{{- $unbound := list }}
{{- range $claims }}
{{- $unbound = append $unbound (ternary (printf "pvc/%s" .metadata.name) "" (empty .spec.volumeName)) | compact }}
{{- end }}
{{- if eq (len $unbound) (len $claims) }}
{{- fail (printf "storage: Kubernetes can't change the claims. None has got a volume, so none has data. Run this, and upgrade again: kubectl delete -n %s statefulset/%s %s" $namespace $name (join " " $unbound)) }}
{{- end }}
{{- if lt $bytes (include "kuorum.bytes" $size | int64) }}
{{- fail (printf "storage: the StatefulSet has the size %s, and claims can't shrink to %s. A `helm rollback` may have brought the old value back. Upgrade again with --set storage.size=%s" $size $.Values.storage.size $size) }}
{{- end }}
{{- fail (printf "storage: Kubernetes can't change the size or the class in a StatefulSet, and existing claims keep theirs. For a larger size, enlarge each claim data-%s-N. Then run this, which leaves the pods running, and upgrade again: kubectl delete -n %s statefulset %s --cascade=orphan" $name $namespace $name) }}
{{- end }}
{{- end }}

{{- /* The claims of a failed install outlive its StatefulSet. The next pods would reuse them, and wait for the same volumes again. */}}
{{- $stale := list }}
{{- range $claims }}
{{- $claimedClass := dig "spec" "storageClassName" "" . }}
{{- /* Kubernetes writes the default class into a claim that names none, and records no manager for that field. */}}
{{- $namesClass := contains "f:storageClassName" (dig "metadata" "managedFields" list . | toJson) }}
{{- $hasOtherClass := ternary $namesClass (ne $claimedClass $class) (empty $class) }}
{{- $claimedSize := dig "spec" "resources" "requests" "storage" $.Values.storage.size . | toString }}
{{- $hasOtherSize := ne (include "kuorum.bytes" $claimedSize | int64) $bytes }}
{{- $isOwn := dig "metadata" "annotations" "kuorum/initial-cluster" "" . }}
{{- $isUsed := lt (regexFind "[0-9]+$" .metadata.name | int) (int $.Values.replicas) }}
{{- if and $isOwn $isUsed (not (dig "spec" "volumeName" "" .)) (or $hasOtherClass $hasOtherSize) }}
{{- $stale = append $stale (printf "pvc/%s" .metadata.name) }}
{{- $pod := trimPrefix "data-" .metadata.name }}
{{- if lookup "v1" "Pod" $namespace $pod }}
{{- $stale = append $stale (printf "pod/%s" $pod) }}
{{- end }}
{{- end }}
{{- end }}
{{- if $stale }}
{{- fail (printf "storage: claims of an earlier attempt ask for another class or size, and Kubernetes can't change them. None of these has got a volume, so none has data. Run this, and try again: kubectl delete -n %s %s" $namespace (join " " $stale)) }}
{{- end }}

{{- /* A member puts off its stop for the quorum, but the kubelet kills it after the grace period. */}}
{{- if $hasReadyPod }}
{{- $before := int $set.spec.replicas }}
{{- $after := int .Values.replicas }}
{{- $checksum := dig "metadata" "annotations" "kuorum/pod-checksum" "" $set }}
{{- $restarts := ne $checksum (include "kuorum.podChecksum" .) }}
{{- /* `helm rollback` applies a stored manifest, and runs none of these checks. So the way up from 1 counts too. */}}
{{- if and $restarts (ne $before $after) (or (not $checksum) (eq $after 1) (eq $before 1)) }}
{{- fail (printf "replicas: this upgrade also restarts the pods, and both at once could cost the quorum, now or at a `helm rollback`: upgrade with replicas=%d first" $before) }}
{{- end }}
{{- /* Helm keeps the value for later upgrades, so it counts for one: that with its revision, or the first with `true`. */}}
{{- $allowsUnready := eq (toString .Values.upgradeUnready) (toString .Release.Revision) }}
{{- if eq (toString .Values.upgradeUnready) "true" }}
{{- $allowsUnready = not (dig "metadata" "annotations" "kuorum/upgrade-unready" "" $set) }}
{{- end }}
{{- /* The last pod is stopped first, so it may be down. */}}
{{- range $index := until (int (min (sub $before 1) $after)) }}
{{- $pod := printf "%s-%d" $name $index }}
{{- $isReady := false }}
{{- range dig "status" "conditions" list (lookup "v1" "Pod" $namespace $pod) }}
{{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) }}
{{- end }}
{{- if and (or $restarts (lt $after $before)) (not $isReady) (not $allowsUnready) }}
{{- fail (printf "the pod %s is not ready, and this upgrade would stop a second member: see `kubectl exec -n %s %s-%d -- kuorum status`. If that pod needs this upgrade, add --set upgradeUnready=%d, which counts for this Helm revision only, and delete the pod while Helm waits" $pod $namespace $name (sub $before 1) $.Release.Revision) }}
{{- end }}
{{- end }}
{{- end }}

{{- $claim := and .Values.backup.claim (gt (int .Values.replicas) 1) (lookup "v1" "PersistentVolumeClaim" $namespace .Values.backup.claim) }}
{{- if and $claim (not (has "ReadWriteMany" $claim.spec.accessModes)) }}
{{- fail (printf "backup.claim: all members mount %s: name a claim with the access mode ReadWriteMany" .Values.backup.claim) }}
{{- end }}
