{{- /* Variables and not flags, so that the ConfigMap of hooks.yaml can clear them once the cluster has formed. */}}
{{- if .Values.restore }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "kuorum.name" . }}-restore
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "kuorum.labels" . | nindent 4 }}
  annotations:
    kuorum/activate: {{ dig "activate" list .Values.restore | compact | join "," | quote }}
data:
  {{- include "kuorum.restoreVariables" . | trim | nindent 2 }}
  # Clients must notice that the data went back.
  ETCD_NOTIFY_CLIENTS: "true"
{{- end }}
