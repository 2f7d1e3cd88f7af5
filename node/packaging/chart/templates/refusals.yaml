{{- /* Refuses values that cannot work. Without a connection to Kubernetes, `lookup` finds nothing. */}}
{{- $name := include "kuorum.name" . }}
{{- $namespace := .Release.Namespace }}

{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" $name) }}
{{- fail (printf "%s cannot name a Service and a StatefulSet: use a release name that starts with a letter, has no dot and at most 45 characters" $name) }}
{{- end }}

{{- range .Values.extraArgs }}
{{- if regexMatch "^--(name|auto-join|desired-members|data-dir|wal-dir|config-file|backup-dir|initial-cluster(-state)?|initial-advertise-peer-urls|listen-(peer|client|metrics)-urls)(=|$)" . }}
{{- fail (printf "extraArgs: %s would override the chart's own settings: remove it" .) }}
{{- end }}
{{- if hasPrefix "--restore-" . }}
{{- fail (printf "extraArgs: with %s the members could not restart: use the value restore" .) }}
{{- end }}
{{- if and (hasPrefix "--force-new-cluster" .) (gt (int $.Values.replicas) 1) }}
{{- fail "extraArgs: --force-new-cluster would make each member a cluster of its own: restore a backup into a new release" }}
{{- end }}
{{- if and (hasPrefix "--backup-" .) (not (or $.Values.backup.claim $.Values.backup.credentialsSecret)) }}
{{- fail (printf "extraArgs: %s has no effect, because backups are off: set backup.claim or backup.credentialsSecret" .) }}
{{- end }}
{{- end }}

{{- $volume := lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-0" $name) }}
{{- $set := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- $claimed := include "kuorum.claimedMembers" . }}
{{- if and $claimed (ne $claimed (include "kuorum.claimMembers" .)) }}
{{- fail (printf "clusterDomain and the use of TLS cannot change, because the first member is %s: set them back, or restore a backup into a new release" (splitList "," $claimed | first)) }}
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
{{- if and $isFormed .Release.IsInstall (not $volume) }}
{{- fail (printf "a cluster of this name has run before, and its volume data-%s-0 is gone: to found a new one, run: kubectl delete -n %s pvc,configmap -l app.kubernetes.io/name=kuorum,app.kubernetes.io/instance=%s" $name $namespace .Release.Name) }}
{{- end }}

{{- if and .Values.backup.claim (gt (int .Values.replicas) 1) }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" $namespace .Values.backup.claim }}
{{- if and $claim (not (has "ReadWriteMany" $claim.spec.accessModes)) }}
{{- fail (printf "backup.claim: all members mount %s: name a claim with the access mode ReadWriteMany" .Values.backup.claim) }}
{{- end }}
{{- end }}
