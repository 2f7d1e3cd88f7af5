{{- $name := include "kuorum.name" . }}
{{- $scheme := include "kuorum.scheme" . }}
{{- $domain := include "kuorum.domain" . -}}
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
spec:
  serviceName: {{ $name }}-members
  replicas: {{ .Values.replicas }}
  # No member is ready without a quorum. Updates still replace the ready pods one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "kuorum.memberLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "kuorum.memberLabels" . | nindent 8 }}
        {{- $labels := deepCopy (default dict .Values.podLabels) }}
        {{- if hasKey (default dict .Values.serviceAccountAnnotations) "azure.workload.identity/client-id" }}
        {{- $labels = merge $labels (dict "azure.workload.identity/use" "true") }}
        {{- end }}
        {{- range $key, $value := $labels }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "kuorum.pod" . | nindent 6 }}
      {{- if .Values.serviceAccountAnnotations }}
      serviceAccountName: {{ $name }}
      {{- end }}
      # A member puts off its stop while the quorum needs it. Otherwise it takes seconds.
      {{- /* An upgrade with --reuse-values gets no new defaults from values.yaml. */}}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds | default 600 | int64 }}
      {{- with .Values.affinity }}
      affinity: {{ toJson . }}
      {{- else }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "kuorum.memberLabels" . | nindent 20 }}
      {{- end }}
      containers:
        - {{- include "kuorum.container" . | nindent 10 }}
          args: {{- include "kuorum.args" . | nindent 12 }}
          envFrom:
            {{- /* The last source of a variable wins, so these can't undo the chart's. */}}
            {{- range .Values.extraEnvFrom }}
            - {{ toJson . }}
            {{- end }}
            - configMapRef: {name: {{ $name }}-members}
            {{- if .Values.restore }}
            - configMapRef: {name: {{ $name }}-restore}
            {{- end }}
            {{- /* With `helm template` it can only be hand-made, for the cluster from before the restore. */}}
            {{- if or (not .Values.restore) (lookup "apps/v1" "StatefulSet" .Release.Namespace "") }}
            # Once this exists, a member without data may only join. See hooks.yaml.
            - configMapRef: {name: {{ $name }}-formed, optional: true}
            {{- end }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: KUORUM_ENDPOINTS, value: "{{ $scheme }}://$(POD_NAME).{{ $domain }}:2379"}
            {{- if .Values.tls.secret }}
            {{- include "kuorum.clientTls" . | nindent 12 }}
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # A restore or a long WAL may take an hour.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 1800
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          readinessProbe:
            {{- /* A standby must also be ready while the voters are lost, or the failover could not replace its pod. */}}
            httpGet: {path: {{ ternary "/readyz" "/readyz?exclude=non_learner&exclude=linearizable_read" (not .Values.standby) | quote }}, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            # Kubernetes 1.37 replaces all unready pods of a rollout at once. A short loss of the quorum must not cause that.
            failureThreshold: 30
          volumeMounts:
            - {name: data, mountPath: /var/lib/kuorum}
            - {name: tmp, mountPath: /tmp}
            - {name: kuorum-members, mountPath: /etc/kuorum/members, readOnly: true}
            {{- if .Values.tls.secret }}
            - {name: tls, mountPath: /etc/kuorum/tls, readOnly: true}
            {{- end }}
            {{- if .Values.backup.claim }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- if .Values.backup.credentialsSecret }}
            - {name: credentials, mountPath: /etc/kuorum/credentials, readOnly: true}
            {{- end }}
            {{- if .Values.policiesConfigMap }}
            - {name: kuorum-policies, mountPath: /etc/kuorum/policies, readOnly: true}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: kuorum-members, configMap: {name: {{ $name }}-members}}
        {{- if .Values.tls.secret }}
        {{- include "kuorum.tlsVolume" . | nindent 8 }}
        {{- end }}
        {{- with .Values.backup.claim }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
        {{- end }}
        {{- with .Values.backup.credentialsSecret }}
        - name: credentials
          secret:
            secretName: {{ quote . }}
            defaultMode: 288 # 0440
            items: [{key: credentials.toml, path: credentials.toml}]
        {{- end }}
        {{- with .Values.policiesConfigMap }}
        - {name: kuorum-policies, configMap: {name: {{ quote . }}}}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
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
