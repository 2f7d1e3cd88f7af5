{{- with .Values.serviceAccountAnnotations }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "kuorum.name" $ }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "kuorum.labels" $ | nindent 4 }}
  annotations: {{ toJson . }}
automountServiceAccountToken: false
{{- end }}
