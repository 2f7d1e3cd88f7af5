{{/* The flags of a member. */}}
{{- define "kuorum.args" -}}
{{- $name := include "kuorum.name" . }}
{{- $scheme := include "kuorum.scheme" . }}
{{- $domain := include "kuorum.domain" . -}}
- --name=$(POD_NAME)
- --data-dir=/var/lib/kuorum/data
- --auto-join
- --desired-members=/etc/kuorum/members/ETCD_INITIAL_CLUSTER
# A learner that is down must keep no other pod from joining.
- --max-learners=6
{{- if .Values.standby }}
- --standby
{{- end }}
{{- with .Values.leaderPriority }}
- {{ printf "--leader-priority=%s" (ternary . (int64 .) (kindIs "string" .) | toString) | quote }}
{{- end }}
- --initial-advertise-peer-urls={{ $scheme }}://$(POD_NAME).{{ $domain }}:2380
- --advertise-client-urls={{ $scheme }}://$(POD_NAME).{{ $domain }}:2379
- --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
- --listen-client-urls={{ $scheme }}://0.0.0.0:2379
- --listen-metrics-urls=http://0.0.0.0:2381
{{- if .Values.tls.secret }}
{{- range list "" "peer-" }}
- --{{ . }}cert-file=/etc/kuorum/tls/tls.crt
- --{{ . }}key-file=/etc/kuorum/tls/tls.key
- --{{ . }}trusted-ca-file=/etc/kuorum/tls/ca.crt
- --{{ . }}client-cert-auth
{{- end }}
# The reverse DNS of a new pod lags. A peer proves instead that it has the certificate that the members share.
- --peer-skip-client-san-verification
- --peer-cert-allowed-hostname={{ $name }}-0.{{ $domain }}
{{- end }}
{{- if .Values.backup.to }}
- {{ printf "--backup-to=%s" .Values.backup.to | quote }}
{{- else if .Values.backup.claim }}
- --backup-dir=/backups
{{- end }}
{{- if .Values.backup.credentialsSecret }}
- --plugin-credentials=/etc/kuorum/credentials/credentials.toml
{{- end }}
{{- with .Values.backup.tailInterval }}
- --backup-tail-interval={{ . }}
{{- end }}
{{- if .Values.policiesConfigMap }}
- --initial-policies=/etc/kuorum/policies/policies.toml
{{- end }}
{{- range .Values.extraArgs }}
- {{ quote . }}
{{- end }}
{{- end }}

{{/* Changes exactly when an upgrade restarts the pods. Each member reports it, so that a job can see the end of the rollout. */}}
{{- define "kuorum.podChecksum" -}}
{{ list (include "kuorum.podTemplate" (list . "") | fromYaml) (omit (default dict .Values.restore) "activate") | toJson | sha256sum }}
{{- end }}

{{/* The pod of a member. Takes the root and the checksum. */}}
{{- define "kuorum.podTemplate" -}}
{{- $checksum := last . }}
{{- with first . }}
{{- $name := include "kuorum.name" . }}
{{- $scheme := include "kuorum.scheme" . }}
{{- $domain := include "kuorum.domain" . -}}
metadata:
  labels:
    {{- include "kuorum.memberLabels" . | nindent 4 }}
    {{- $labels := deepCopy (default dict .Values.podLabels) }}
    {{- if hasKey (default dict .Values.serviceAccountAnnotations) "azure.workload.identity/client-id" }}
    {{- $labels = merge $labels (dict "azure.workload.identity/use" "true") }}
    {{- end }}
    {{- range $key, $value := $labels }}
    {{ quote $key }}: {{ quote $value }}
    {{- end }}
  annotations: {{ toJson .Values.podAnnotations }}
spec:
  {{- include "kuorum.pod" . | nindent 2 }}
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
              matchLabels: {{- include "kuorum.memberLabels" . | nindent 16 }}
  {{- end }}
  containers:
    - {{- include "kuorum.container" . | nindent 6 }}
      resources: {{ toJson .Values.resources }}
      args: {{- include "kuorum.args" . | nindent 8 }}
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
        - {name: KUORUM_POD_NAMESPACE, value: {{ quote .Release.Namespace }}}
        - {name: KUORUM_POD_CHECKSUM, value: {{ quote $checksum }}}
        - {name: KUORUM_ENDPOINTS, value: "{{ $scheme }}://$(POD_NAME).{{ $domain }}:2379"}
        {{- if .Values.tls.secret }}
        {{- include "kuorum.clientTls" . | nindent 8 }}
        {{- end }}
        {{- $extraNames := list }}
        {{- range .Values.extraEnv }}
        {{- $extraNames = append $extraNames .name }}
        {{- end }}
        {{- if and .Values.auth.rootSecret (not (has "KUORUM_USER" $extraNames)) }}
        # For `kubectl exec`. A member needs no password, so it starts without this Secret too.
        - {name: KUORUM_USER, valueFrom: {secretKeyRef: {name: {{ quote .Values.auth.rootSecret }}, key: user, optional: true}}}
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
    {{- include "kuorum.tlsVolume" . | nindent 4 }}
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
{{- end }}
{{- end }}
