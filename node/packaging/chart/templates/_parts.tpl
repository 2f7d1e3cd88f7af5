{{/* An alias does not count: volumes are found by this name, so it must not change with the parent chart. */}}
{{- define "kuorum.name" -}}
{{ include "kuorum.instance" . }}{{ if not (or .Values.nameOverride (contains "kuorum" .Release.Name)) }}-kuorum{{ end }}
{{- end }}

{{/* Tells the clusters of a namespace apart. */}}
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

{{/* The members that the existing volumes name. Empty without volumes, or without a connection to Kubernetes. */}}
{{- define "kuorum.claimedMembers" -}}
{{- $volume := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" (include "kuorum.name" .)) }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "kuorum.name" .) }}
{{- dig "metadata" "annotations" "kuorum/initial-cluster" "" (dig "spec" "volumeClaimTemplates" (list $volume) $set | first) }}
{{- end }}

{{/* The same by the values. Their number is fixed, and means nothing. */}}
{{- define "kuorum.claimMembers" -}}
{{- $count := include "kuorum.claimedMembers" . | splitList "," | compact | len }}
{{- include "kuorum.members" (list . (coalesce $count .Values.legacyReplicas 3)) }}
{{- end }}

{{/* Changes whenever an upgrade may restart the pods. */}}
{{- define "kuorum.podChecksum" -}}
{{ list .Chart.Version (omit .Values "peers" "replicas" "legacyReplicas" "upgradeUnready" "auth" "enabled" "global") | toJson | sha256sum }}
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
resources: {{ toJson .Values.resources }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The flags of a member. */}}
{{- define "kuorum.args" -}}
{{- $name := include "kuorum.name" . }}
{{- $scheme := include "kuorum.scheme" . }}
{{- $domain := include "kuorum.domain" . -}}
- --name=$(POD_NAME)
- --data-dir=/var/lib/kuorum/data
- --auto-join
- --desired-members=/etc/kuorum/members/ETCD_INITIAL_CLUSTER
# A learner that is down must keep no other pod from joining.
- --max-learners=6
{{- if .Values.standby }}
- --standby
{{- end }}
{{- with .Values.leaderPriority }}
- {{ printf "--leader-priority=%s" (ternary . (int64 .) (kindIs "string" .) | toString) | quote }}
{{- end }}
- --initial-advertise-peer-urls={{ $scheme }}://$(POD_NAME).{{ $domain }}:2380
- --advertise-client-urls={{ $scheme }}://$(POD_NAME).{{ $domain }}:2379
- --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
- --listen-client-urls={{ $scheme }}://0.0.0.0:2379
- --listen-metrics-urls=http://0.0.0.0:2381
{{- if .Values.tls.secret }}
{{- range list "" "peer-" }}
- --{{ . }}cert-file=/etc/kuorum/tls/tls.crt
- --{{ . }}key-file=/etc/kuorum/tls/tls.key
- --{{ . }}trusted-ca-file=/etc/kuorum/tls/ca.crt
- --{{ . }}client-cert-auth
{{- end }}
# The reverse DNS of a new pod lags. A peer proves instead that it has the certificate that the members share.
- --peer-skip-client-san-verification
- --peer-cert-allowed-hostname={{ $name }}-0.{{ $domain }}
{{- end }}
{{- if .Values.backup.to }}
- {{ printf "--backup-to=%s" .Values.backup.to | quote }}
{{- else if .Values.backup.claim }}
- --backup-dir=/backups
{{- end }}
{{- if .Values.backup.credentialsSecret }}
- --plugin-credentials=/etc/kuorum/credentials/credentials.toml
{{- end }}
{{- with .Values.backup.tailInterval }}
- --backup-tail-interval={{ . }}
{{- end }}
{{- if .Values.policiesConfigMap }}
- --initial-policies=/etc/kuorum/policies/policies.toml
{{- end }}
{{- range .Values.extraArgs }}
- {{ quote . }}
{{- end }}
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

{{/* A hook that runs a command against the cluster. Its pods stay after a failure, for their logs. */}}
{{- define "kuorum.job" -}}
{{- $job := . }}
{{- with .root -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "kuorum.name" . }}-{{ $job.name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "kuorum.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $job.hooks }}
    helm.sh/hook-weight: {{ quote $job.weight }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- if and .Values.restore (eq $job.weight 0) }}
  # A restore may take an hour. These attempts last about 80 minutes.
  backoffLimit: 18
  {{- else }}
  # About ten minutes of attempts.
  backoffLimit: 6
  {{- end }}
  template:
    metadata:
      labels: {{- include "kuorum.labels" . | nindent 8 }}
    spec:
      restartPolicy: Never
      {{- include "kuorum.pod" . | nindent 6 }}
      containers:
        - {{- include "kuorum.container" . | nindent 10 }}
          args: {{ toJson $job.args }}
      {{- /* Before an upgrade, the Secrets of the new values may not exist yet. */}}
      {{- if not $job.isOffline }}
          env:
            - {name: KUORUM_ENDPOINTS, value: {{ include "kuorum.url" . | quote }}}
            {{- with .Values.auth.rootSecret }}
            - {name: KUORUM_USER, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: user}}}
            {{- end }}
      {{- if .Values.tls.secret }}
            {{- include "kuorum.clientTls" . | nindent 12 }}
          volumeMounts:
            - {name: tls, mountPath: /etc/kuorum/tls, readOnly: true}
      volumes: {{- include "kuorum.tlsVolume" . | nindent 8 }}
      {{- end }}
      {{- end }}
{{- end }}
{{- end }}
