apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "kuorum.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "kuorum.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kuorum.memberLabels" . | nindent 6 }}
