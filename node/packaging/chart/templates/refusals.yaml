{{- /* Refuses values that cannot work. Without a connection to Kubernetes, `lookup` finds nothing. */}}
{{- $name := include "kuorum.name" . }}
{{- $namespace := .Release.Namespace }}

{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" $name) }}
{{- fail (printf "%s cannot name a Service and a StatefulSet: use a release name that starts with a letter, has no dot and at most 45 characters" $name) }}
{{- end }}

{{- range .Values.extraArgs }}
{{- if regexMatch "^--(name|data-dir|wal-dir|config-file|backup-dir|initial-cluster(-state)?|initial-advertise-peer-urls|listen-(peer|client|metrics)-urls)(=|$)" . }}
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
{{- $founded := dig "metadata" "annotations" "kuorum/initial-cluster" "" (dig "spec" "volumeClaimTemplates" (list $volume) $set | first) }}
{{- if and $founded (ne $founded (include "kuorum.initialCluster" .)) }}
{{- fail (printf "replicas, clusterDomain and the use of TLS cannot change, because the members are %s: set them back, or restore a backup into a new release" $founded) }}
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
