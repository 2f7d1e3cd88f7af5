{{- $name := include "kuorum.name" . }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $isFormed := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-formed" $name) }}
{{- /* `helm template` and Argo CD have no connection, and get only the jobs for backups. */}}
{{- $isConnected := lookup "apps/v1" "StatefulSet" .Release.Namespace "" }}
{{- $afterChange := "post-install,post-upgrade" }}
{{- /* A restore may take an hour, and 18 retries last about 80 minutes. Otherwise they last ten. */}}
{{- $retries := ternary 6 18 (empty .Values.restore) }}

{{- /*
A bad image or a misspelled flag would stall the rollout with one member down. This job fails the upgrade before that. At an install
it runs later, since a parent chart may still have to create its account. It leaves out flags with variables, which it lacks.
*/}}
{{- $member := (include "kuorum.podTemplate" (list . "") | fromYaml).spec.containers | first }}
{{- $running := dig "spec" "template" "spec" "containers" (list dict) $set | first }}
{{- $flags := list }}
{{- range .Values.extraArgs }}
{{- if not (contains "$(" .) }}
{{- $flags = append $flags . }}
{{- end }}
{{- end }}
{{- $check := dict "root" . "name" "check" "weight" -2 "retries" 0 "args" (append $flags "--version") "isOffline" true }}
{{- if and $running (or (ne $running.image $member.image) (and $flags (not (deepEqual $running.args $member.args)))) }}
---
{{ include "kuorum.job" (set $check "hooks" "pre-upgrade") }}
{{- else if and $isConnected (not $running) $flags }}
---
{{ include "kuorum.job" (set $check "hooks" $afterChange) }}
{{- end }}

{{- /*
Before 1.37, Kubernetes replaces one pod and waits until it is ready. Without a quorum it never is, so a corrected value would reach no
other pod. If no pod is ready, Helm therefore deletes the StatefulSet for this hook of the same name, and then creates it anew. The
claims stay, unless somebody has changed their retention policy. A hook that an interrupted upgrade has left goes the same way.
*/}}
{{- $hasOldPods := ne (dig "metadata" "annotations" "kuorum/pod-checksum" "" $set) (include "kuorum.podChecksum" .) }}
{{- $hasOldPods = or $hasOldPods (lt (dig "status" "updatedReplicas" 0 $set | int) (dig "status" "replicas" 0 $set | int)) }}
{{- $keepsClaims := eq (dig "spec" "persistentVolumeClaimRetentionPolicy" "whenDeleted" "Retain" $set) "Retain" }}
{{- if and $set $hasOldPods $keepsClaims (not (dig "status" "readyReplicas" 0 $set)) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  replicas: 0
  serviceName: {{ $name }}-members
  selector:
    matchLabels: {kuorum/placeholder: "true"}
  template:
    metadata:
      labels: {kuorum/placeholder: "true"}
    spec:
      {{- include "kuorum.pod" . | nindent 6 }}
      containers:
        - {{- include "kuorum.container" . | nindent 10 }}
{{- end }}

{{- /*
"Deployed" means done: all pods serve with these values, surplus voters are removed, and a restore has taken place. A rollback gets no
such job: if that timed out, Helm would leave the release pending, and refuse the next upgrade.
*/}}
{{- if $isConnected }}
{{- $pods := list }}
{{- range $index := until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" $name $index }}
{{- $pods = append $pods (dict "name" $pod "client_url" (printf "%s://%s.%s:2379" (include "kuorum.scheme" $) $pod (include "kuorum.domain" $))) }}
{{- end }}
{{- $bootstraps := not (or $isFormed .Values.standby) }}
{{- $restores := and $bootstraps (not (empty .Values.restore)) }}
{{- $rollout := dict "namespace" .Release.Namespace "checksum" (include "kuorum.podChecksum" .) "pods" $pods "restores" $restores }}
{{- $args := ternary (list "quota" "show") (list "version") $bootstraps }}
---
{{ include "kuorum.job" (dict "root" . "name" "serves" "hooks" $afterChange "weight" 0 "retries" $retries "args" $args "rollout" $rollout) }}
{{- end }}

{{- /* A standby bootstraps no cluster, and refuses the commands of the jobs below. */}}
{{- if not .Values.standby }}

{{- /*
If every volume is lost, the members do not know that they had a cluster. So once the cluster serves, a ConfigMap forbids a bootstrap.
As a hook it outlives the release, like the volumes. kubectl would create it at once, and no cluster would ever form.
*/}}
{{- if and $isConnected (not $isFormed) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-formed
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "kuorum.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $afterChange }}
    helm.sh/hook-weight: "2"
    kuorum/initial-cluster: {{ include "kuorum.claimMembers" . }}
data:
  ETCD_INITIAL_CLUSTER_STATE: existing
  {{- range list "RESTORE_FROM" "RESTORE_SETTINGS" "RESTORE_REVISION" "RESTORE_TIME" "RESTORE_CLUSTER" "RESTORE_IDENTITY" "NOTIFY_CLIENTS" "BUMP_REVISION" "MARK_COMPACTED" }}
  ETCD_{{ . }}: ""
  {{- end }}
{{- end }}

{{- /* A restore leaves backup plugins off. Once the cluster has formed, their modes are the operator's. */}}
{{- $plugins := dig "activate" list (default dict .Values.restore) | compact }}
{{- if not $isFormed }}
{{- range $index, $plugin := $plugins }}
---
{{ include "kuorum.job" (dict "root" $ "name" (printf "resume%d" $index) "hooks" $afterChange "weight" 1 "retries" $retries "args" (list "plugin" "activate" $plugin)) }}
{{- end }}
{{- end }}

{{- /* Backups that do not work fail the release. The retries end within Helm's default timeout. */}}
{{- $backup := dict "root" . "name" "backup" "hooks" $afterChange "weight" 3 "retries" 4 "args" (list "backup" "now") }}
{{- $hasTarget := or .Values.backup.to .Values.backup.claim $plugins }}
{{- if $hasTarget }}
---
{{ include "kuorum.job" $backup }}
{{- end }}

{{- /* A plugin may be loaded after the install, and then only `helm test` can check it. `helm test --logs` reads only pods. */}}
{{- if or $hasTarget .Values.backup.credentialsSecret }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-backup
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "kuorum.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: test
spec: {{- include "kuorum.hookPod" $backup | nindent 2 }}
{{- end }}
{{- end }}
