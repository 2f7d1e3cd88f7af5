{{- $name := include "kuorum.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "kuorum.labels" . | nindent 4 }}
  annotations:
    kuorum/chart: {{ quote .Chart.Name }}
    kuorum/pod-checksum: {{ include "kuorum.podChecksum" . | quote }}
    kuorum/storage-size: {{ quote .Values.storage.size }}
    {{- if eq (toString .Values.upgradeUnready) "true" }}
    # Helm keeps a value for later upgrades. This tells them that it has been used.
    kuorum/upgrade-unready: used
    {{- end }}
spec:
  serviceName: {{ $name }}-members
  replicas: {{ .Values.replicas }}
  # No member is ready without a quorum. Updates still replace the ready pods one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "kuorum.memberLabels" . | nindent 6 }}
  template: {{- include "kuorum.podTemplate" (list . (include "kuorum.podChecksum" .)) | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
        annotations:
          # Kubernetes refuses to change this, which protects the peer URLs also from `helm template | kubectl apply`.
          kuorum/initial-cluster: {{ include "kuorum.claimMembers" . }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
