{{/* An alias does not count: volumes are found by this name, so it must not change with the parent chart. */}}
{{- define "kuorum.name" -}}
{{ include "kuorum.instance" . }}{{ if not (or .Values.nameOverride (contains "kuorum" .Release.Name)) }}-kuorum{{ end }}
{{- end }}

{{/* Distinguishes the clusters of a namespace. */}}
{{- define "kuorum.instance" -}}
{{ .Release.Name }}{{ with .Values.nameOverride }}-{{ . }}{{ end }}
{{- end }}

{{- define "kuorum.labels" -}}
app.kubernetes.io/name: kuorum
app.kubernetes.io/instance: {{ include "kuorum.instance" . | quote }}
{{- end }}

{{/* Selects the members, and not the pods of jobs. */}}
{{- define "kuorum.memberLabels" -}}
{{ include "kuorum.labels" . }}
app.kubernetes.io/component: member
{{- end }}

{{- define "kuorum.scheme" -}}
{{ if .Values.tls.secret }}https{{ else }}http{{ end }}
{{- end }}

{{/* The client Service. */}}
{{- define "kuorum.url" -}}
{{ include "kuorum.scheme" . }}://{{ include "kuorum.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:2379
{{- end }}

{{/* A member's host name is its pod's name in this domain. */}}
{{- define "kuorum.domain" -}}
{{ include "kuorum.name" . }}-members.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Takes the root and a number of members. */}}
{{- define "kuorum.members" -}}
{{- $root := first . }}
{{- range $index := until (int (last .)) }}
{{- $member := printf "%s-%d" (include "kuorum.name" $root) $index }}
{{- if $index }},{{ end }}{{ $member }}={{ include "kuorum.scheme" $root }}://{{ $member }}.{{ include "kuorum.domain" $root }}:2380
{{- end }}
{{- end }}

{{/* The members' claims that exist, as a JSON list. Without a connection to Kubernetes, `lookup` finds nothing. */}}
{{- define "kuorum.claims" -}}
{{- $claims := list }}
{{- range $index := until 7 }}
{{- $claims = append $claims (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" (include "kuorum.name" $) $index)) }}
{{- end }}
{{- compact $claims | toJson }}
{{- end }}

{{/* A storage size in bytes. Kubernetes may return a size in another unit than it was given. */}}
{{- define "kuorum.bytes" -}}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "Pi" 1125899906842624 "m" 1e-3 }}
{{- mulf (regexFind "^[0-9.]+" .) (get $units (regexFind "[a-zA-Z]*$" .)) | int64 }}
{{- end }}

{{/* The members that the volumes were made for. A claim outlives the correction of a bad install, so it is asked last. */}}
{{- define "kuorum.claimedMembers" -}}
{{- $name := include "kuorum.name" . }}
{{- $templates := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "volumeClaimTemplates" list }}
{{- $formed := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-formed" $name) }}
{{- $found := list }}
{{- range concat $templates (list $formed) (include "kuorum.claims" . | fromJsonArray) }}
{{- $found = append $found (dig "metadata" "annotations" "kuorum/initial-cluster" "" .) }}
{{- end }}
{{- compact $found | first | default "" }}
{{- end }}

{{/* The same by the values. Their number is fixed, and means nothing. */}}
{{- define "kuorum.claimMembers" -}}
{{- $count := include "kuorum.claimedMembers" . | splitList "," | compact | len }}
{{- include "kuorum.members" (list . (coalesce $count .Values.legacyReplicas 3)) }}
{{- end }}

{{/* The fields that the pods of members and of jobs share. */}}
{{- define "kuorum.pod" -}}
automountServiceAccountToken: false
# A Service named etcd would set ETCD_* variables.
enableServiceLinks: false
{{- if .Values.platformAssignsIds }}
securityContext: {{ toJson (omit (default dict .Values.podSecurityContext) "runAsUser" "runAsGroup" "fsGroup") }}
{{- else }}
securityContext: {{ toJson .Values.podSecurityContext }}
{{- end }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- with .Values.serviceAccountName }}
serviceAccountName: {{ quote . }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{- define "kuorum.container" -}}
name: kuorum
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
command: [/usr/local/bin/kuorum]
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The TLS settings of commands such as `kuorum backup` and `etcdctl`. */}}
{{- define "kuorum.clientTls" -}}
{{- range list "KUORUM" "ETCDCTL" }}
- {name: {{ . }}_CACERT, value: /etc/kuorum/tls/ca.crt}
- {name: {{ . }}_CERT, value: /etc/kuorum/tls/tls.crt}
- {name: {{ . }}_KEY, value: /etc/kuorum/tls/tls.key}
{{- end }}
{{- end }}

{{/* The items make a Secret that lacks a key an error of the mount, which `kubectl describe pod` shows. */}}
{{- define "kuorum.tlsVolume" -}}
- name: tls
  secret:
    secretName: {{ quote .Values.tls.secret }}
    defaultMode: 288 # 0440
    items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}, {key: ca.crt, path: ca.crt}]
{{- end }}

{{/* The variables of a restore. */}}
{{- define "kuorum.restoreVariables" -}}
{{- range $key, $value := omit .Values.restore "activate" }}
ETCD_RESTORE_{{ upper $key }}: {{ eq $key "revision" | ternary (int64 $value) $value | quote }}
{{- end }}
{{- end }}
