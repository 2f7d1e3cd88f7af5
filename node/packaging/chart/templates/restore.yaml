{{- /* Variables and not flags, so that the ConfigMap of hooks.yaml can clear them once the cluster has formed. */}}
{{- with .Values.restore }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "kuorum.name" $ }}-restore
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "kuorum.labels" $ | nindent 4 }}
data:
  {{- range $key, $value := omit . "activate" }}
  ETCD_RESTORE_{{ upper $key }}: {{ eq $key "revision" | ternary (int64 $value) $value | quote }}
  {{- end }}
  # Clients must notice that the data went back.
  ETCD_NOTIFY_CLIENTS: "true"
{{- end }}
