# The members are not in the pods' template, so a change of replicas restarts none.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "kuorum.name" . }}-members
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "kuorum.labels" . | nindent 4 }}
data:
  ETCD_INITIAL_CLUSTER: {{ include "kuorum.members" (list . .Values.replicas) }}{{ with .Values.peers }},{{ . }}{{ end }}
