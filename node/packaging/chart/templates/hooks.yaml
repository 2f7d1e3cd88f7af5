{{- /* An image that does not start would stall the rollout with one member down. This job fails the upgrade before that. */}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "kuorum.name" .) | dig "spec" "template" "spec" "containers" list }}
{{- if and $running (ne (first $running).image (include "kuorum.container" . | fromYaml).image) }}
---
{{ include "kuorum.job" (dict "root" . "name" "image" "hooks" "pre-upgrade" "weight" -1 "args" (list "version") "isOffline" true) }}
{{- end }}

{{- /*
If every volume is lost, nothing tells the members that they had a cluster. So a job waits until the cluster serves, and then
a ConfigMap forbids founding. As a hook it outlives the release, like the volumes.

`helm template` renders neither: kubectl would create the ConfigMap at once, and no cluster would ever form.
*/}}
{{- /* A standby founds nothing, and refuses the commands of these jobs. */}}
{{- if not .Values.standby }}
{{- $formed := printf "%s-formed" (include "kuorum.name" .) }}
{{- $isConnected := lookup "apps/v1" "StatefulSet" .Release.Namespace "" }}
{{- if and $isConnected (not (lookup "v1" "ConfigMap" .Release.Namespace $formed)) }}
---
{{ include "kuorum.job" (dict "root" . "name" "serves" "hooks" "post-install,post-upgrade" "weight" 0 "args" (list "quota" "show")) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $formed }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "kuorum.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-weight: "1"
data:
  ETCD_INITIAL_CLUSTER_STATE: existing
  {{- range list "RESTORE_FROM" "RESTORE_SETTINGS" "RESTORE_REVISION" "RESTORE_TIME" "RESTORE_CLUSTER" "RESTORE_IDENTITY" "NOTIFY_CLIENTS" "BUMP_REVISION" "MARK_COMPACTED" }}
  ETCD_{{ . }}: ""
  {{- end }}
{{- end }}

{{- /* A restore leaves backup plugins off. Once the cluster has formed, their modes are the operator's. */}}
{{- $plugins := dig "activate" list (default dict .Values.restore) | compact }}
{{- if not (lookup "v1" "ConfigMap" .Release.Namespace $formed) }}
{{- range $index, $plugin := $plugins }}
---
{{ include "kuorum.job" (dict "root" $ "name" (printf "resume%d" $index) "hooks" "post-install,post-upgrade" "weight" 0 "args" (list "plugin" "activate" $plugin)) }}
{{- end }}
{{- end }}

{{- /* Backups that do not work fail the release. A plugin may be loaded after the install, and then only `helm test` can check it. */}}
{{- $hasTarget := or .Values.backup.to .Values.backup.claim $plugins }}
{{- if or $hasTarget .Values.backup.credentialsSecret }}
{{- $hooks := ternary "test" "post-install,post-upgrade,test" (empty $hasTarget) }}
---
{{ include "kuorum.job" (dict "root" . "name" "backup" "hooks" $hooks "weight" 2 "args" (list "backup" "now")) }}
{{- end }}
{{- end }}
