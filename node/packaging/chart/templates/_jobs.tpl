{{/*
The pod of a hook. Takes a dict with `root` and `args`. With `isOffline` it does not call the cluster. With `rollout` it waits until
the pods are as that value says, and only an older image runs `args`.
*/}}
{{- define "kuorum.hookPod" -}}
{{- $job := . }}
{{- with .root -}}
restartPolicy: Never
{{ include "kuorum.pod" . }}
containers:
  - {{- include "kuorum.container" . | nindent 4 }}
    {{- /* A job only calls the members. With their resources, it would take a member's share of a ResourceQuota. */}}
    resources:
      requests: {cpu: 20m, memory: 64Mi}
      limits: {cpu: 250m, memory: 128Mi}
    args: {{ toJson $job.args }}
{{- /* Before an upgrade, the Secrets of the new values may not exist yet. */}}
{{- if not $job.isOffline }}
    env:
      - {name: KUORUM_ENDPOINTS, value: {{ include "kuorum.url" . | quote }}}
      {{- with .Values.auth.rootSecret }}
      - {name: KUORUM_USER, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: user}}}
      {{- end }}
      {{- if $job.rollout }}
      - {name: KUORUM_CHART_ROLLOUT, value: {{ toJson $job.rollout | quote }}}
      {{- else }}
      - {name: KUORUM_CHART_LOGIN_ADVICE, value: {{ include "kuorum.loginAdvice" . | quote }}}
      {{- end }}
{{- if .Values.tls.secret }}
      {{- include "kuorum.clientTls" . | nindent 6 }}
    volumeMounts:
      - {name: tls, mountPath: /etc/kuorum/tls, readOnly: true}
volumes: {{- include "kuorum.tlsVolume" . | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* What a job prints if the cluster does not take it for root. */}}
{{- define "kuorum.loginAdvice" -}}
{{- if .Values.restore }}A restore brings back the users and passwords that the cluster had at the restored point in time. {{ end -}}
Put NAME:PASSWORD of a root user into the key `user` of {{ with .Values.auth.rootSecret }}the Secret {{ . }}{{ else }}a Secret, set auth.rootSecret to its name{{ end }}, and run `helm upgrade`
{{- end }}

{{/*
A hook that runs a command. Takes the dict of its pod, with `name`, `hooks`, `weight` and `retries`. Kubernetes doubles the pause
between attempts from ten seconds to six minutes. The exit code 3 says that no further attempt can help. After a failure, Helm
prints the logs, and the pods stay.
*/}}
{{- define "kuorum.job" -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "kuorum.name" .root }}-{{ .name }}
  namespace: {{ quote .root.Release.Namespace }}
  labels: {{- include "kuorum.labels" .root | nindent 4 }}
  annotations:
    helm.sh/hook: {{ .hooks }}
    helm.sh/hook-weight: {{ quote .weight }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: {{ .retries }}
  podFailurePolicy:
    rules: [{action: FailJob, onExitCodes: {operator: In, values: [3]}}]
  template:
    metadata:
      labels: {{- include "kuorum.labels" .root | nindent 8 }}
    spec: {{- include "kuorum.hookPod" . | nindent 6 }}
{{- end }}
