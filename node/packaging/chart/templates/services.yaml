# Gives each member a host name, also before it is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kuorum.name" . }}-members
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "kuorum.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "kuorum.memberLabels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
---
# Leads clients to the members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kuorum.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "kuorum.labels" . | nindent 4 }}
spec:
  selector: {{- include "kuorum.memberLabels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}
