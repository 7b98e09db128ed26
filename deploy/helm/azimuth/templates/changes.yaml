{{- range $name, $feed := .Values.changes }}
{{- with $ }}
{{- $selector := include "azimuth.selectorLabels" (list . "changes") | fromYaml | merge (dict "azimuth/stream" $name) }}
{{- $args := list "changes" "--dir=/etc/azimuth" (print "--to-stream=" $name) "--metrics-port=9123" (print "--metrics-host=" .Values.bindHost) }}
{{- $args = concat $args (list (print "--user=" ($feed.user | default .Values.auth.username)) "--password-file=/var/run/azimuth/password") }}
{{- range $feed.keys }}{{ $args = append $args (print "--keys=" .) }}{{ end }}
{{- with $feed.maxLength }}{{ $args = append $args (print "--max-length=" (int64 .)) }}{{ end }}
{{- with $feed.maxMemoryMb }}{{ $args = append $args (print "--max-memory-mb=" (int64 .)) }}{{ end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-changes-{{ $name }}
  labels:
    {{- include "azimuth.labels" (list . "changes") | nindent 4 }}
spec:
  replicas: {{ dig "replicas" 1 $feed }}
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      labels: {{ toJson $selector }}
    spec:
      # The nodes' account, because its cloud role can read the archive and use the master key.
      serviceAccountName: {{ .Release.Name }}-node
      automountServiceAccountToken: false
      {{- include "azimuth.podDefaults" . | nindent 6 }}
      tolerations:
        {{- include "azimuth.quickTolerations" . | nindent 8 }}
      topologySpreadConstraints:
        - topologyKey: {{ quote .Values.topologyKey }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ toJson $selector }}
      # It has no readinessProbe: `helm install --wait` would wait for it before the Job creates the first user.
      containers:
        - name: changes
          {{- include "azimuth.containerDefaults" . | nindent 10 }}
          {{- /* Kubernetes expands $(NAME) in an argument, and turns $$ into $. */}}
          args: {{ toJson $args | replace "$" "$$" }}
          env:
            - {name: AZIMUTH_DIR, value: /etc/azimuth}
          {{- include "azimuth.storeEnvironment" . | nindent 10 }}
          ports:
            - {name: metrics, containerPort: 9123}
          resources: {{ $feed.resources | default (dict "requests" (dict "cpu" "250m" "memory" "256Mi")) | toJson }}
          volumeMounts:
            {{- include "azimuth.volumeMounts" . | nindent 12 }}
            - {name: password, mountPath: /var/run/azimuth}
      volumes:
        {{- include "azimuth.volumes" . | nindent 8 }}
        - name: password
          secret:
            {{- $isOwn := and (not $feed.passwordSecret) .Values.auth.existingSecret }}
            secretName: {{ $feed.passwordSecret | default .Values.auth.existingSecret | default (print .Release.Name "-auth") | quote }}
            items: [{key: {{ ternary .Values.auth.passwordKey "password" (not (empty $isOwn)) | quote }}, path: password}]
            defaultMode: 288  # 0440
{{- end }}
{{- end }}
{{- if .Values.changes }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-changes
  labels:
    {{- include "azimuth.labels" (list . "changes") | nindent 4 }}
  annotations:
    prometheus.io/scrape: "true"
    prometheus.io/port: "9123"
spec:
  clusterIP: None
  selector:
    {{- include "azimuth.selectorLabels" (list . "changes") | nindent 4 }}
  ports:
    - {name: metrics, port: 9123, targetPort: metrics}
{{- if .Values.exporter.serviceMonitor.enabled }}
---
# Its job is named after the Service, because the alerts expect the nodes' figures under job="azimuth".
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}-changes
  labels: {{ merge (include "azimuth.labels" (list . "changes") | fromYaml) .Values.exporter.serviceMonitor.labels | toJson }}
spec:
  selector:
    matchLabels:
      {{- include "azimuth.selectorLabels" (list . "changes") | nindent 6 }}
  endpoints:
    - port: metrics
{{- end }}
{{- end }}
