{{- if .Values.exporter.enabled }}
# One exporter reports on the whole cluster.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-exporter
  labels:
    {{- include "azimuth.labels" (list . "exporter") | nindent 4 }}
spec:
  replicas: 1
  selector:
    matchLabels:
      {{- include "azimuth.selectorLabels" (list . "exporter") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "azimuth.selectorLabels" (list . "exporter") | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      {{- include "azimuth.podDefaults" . | nindent 6 }}
      tolerations:
        {{- include "azimuth.quickTolerations" . | nindent 8 }}
      containers:
        - name: exporter
          {{- include "azimuth.containerDefaults" . | nindent 10 }}
          args: [metrics, --dir, /etc/azimuth, --port, {{ quote .Values.exporter.port }}, --bind-host, {{ quote .Values.bindHost }}]
          ports:
            - {name: metrics, containerPort: {{ .Values.exporter.port }}}
          readinessProbe:
            tcpSocket:
              port: metrics
          resources: {{ toJson .Values.exporter.resources }}
          volumeMounts:
            {{- include "azimuth.volumeMounts" . | nindent 12 }}
      volumes:
        {{- include "azimuth.volumes" . | nindent 8 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-exporter
  labels:
    {{- include "azimuth.labels" (list . "exporter") | nindent 4 }}
  annotations:
    prometheus.io/scrape: "true"
    prometheus.io/port: {{ quote .Values.exporter.port }}
spec:
  selector:
    {{- include "azimuth.selectorLabels" (list . "exporter") | nindent 4 }}
  ports:
    - {name: metrics, port: {{ .Values.exporter.port }}, targetPort: metrics}
{{- end }}
{{- if .Values.exporter.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}-exporter
  labels: {{ merge (include "azimuth.labels" (list . "exporter") | fromYaml) .Values.exporter.serviceMonitor.labels | toJson }}
spec:
  # The alerts in deploy/monitoring expect job="azimuth".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "azimuth.selectorLabels" (list . "exporter") | nindent 6 }}
  endpoints:
    - port: metrics
{{- end }}
