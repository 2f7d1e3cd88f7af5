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
    args: {{ toJson $job.args }}
{{- /* Before an upgrade, the Secrets of the new values may not exist yet. */}}
{{- if not $job.isOffline }}
    env:
      - {name: KUORUM_ENDPOINTS, value: {{ include "kuorum.url" . | quote }}}
      {{- with .Values.auth.rootSecret }}
      - {name: KUORUM_USER, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: user}}}
      {{- end }}
      {{- with $job.rollout }}
      - {name: KUORUM_CHART_ROLLOUT, value: {{ toJson . | quote }}}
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

{{/*
A hook that runs a command. Takes the dict of its pod, with `name`, `hooks`, `weight` and `retries`. Kubernetes doubles the pause
between attempts from ten seconds to six minutes. After a failure, Helm prints the logs, and the pods stay.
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
  {{- if .rollout }}
  podFailurePolicy:
    rules: [{action: FailJob, onExitCodes: {operator: In, values: [3]}}]
  {{- end }}
  template:
    metadata:
      labels: {{- include "kuorum.labels" .root | nindent 8 }}
    spec: {{- include "kuorum.hookPod" . | nindent 6 }}
{{- end }}
