{{/* Names and labels must match those in cluster/control/kubernetes/release.py. */}}

{{/* Selector labels. Takes (list ROOT COMPONENT). */}}
{{- define "azimuth.selectorLabels" -}}
app.kubernetes.io/name: azimuth
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Labels of a resource. Takes (list ROOT COMPONENT). Pods lack them, so that a new chart restarts no node. */}}
{{- define "azimuth.labels" -}}
{{ include "azimuth.selectorLabels" . }}
app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
helm.sh/chart: azimuth-{{ (first .).Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "azimuth.podDefaults" -}}
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "azimuth.containerDefaults" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{- define "azimuth.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (printf "%s-tls" .Release.Name) }}
{{- end }}

{{/* The rule of a Role that lets a Job request certificates, if cert-manager signs them. */}}
{{- define "azimuth.certManagerRule" -}}
{{- if .Values.tls.issuerRef -}}
- apiGroups: [cert-manager.io]
  resources: [certificaterequests]
  verbs: [create, get, delete]
{{- end }}
{{- end }}

{{/* The volumes of a pod that needs cluster.toml and the certificates. The pre-install Job creates their sources. */}}
{{- define "azimuth.volumes" -}}
- name: config
  configMap:
    name: {{ .Release.Name }}-cluster
    items: [{key: cluster.toml, path: cluster.toml}]
- name: tls
  secret:
    secretName: {{ include "azimuth.tlsSecret" . | quote }}
    defaultMode: 288  # 0440
- name: tmp
  emptyDir: {}
{{- end }}

{{- define "azimuth.volumeMounts" -}}
- {name: config, mountPath: /etc/azimuth}
- {name: tls, mountPath: /etc/azimuth/tls}
- {name: tmp, mountPath: /tmp}
{{- end }}

{{/* The end of a container's `env`, and its `envFrom`, for access to the store and the master key. */}}
{{- define "azimuth.storeEnvironment" -}}
  {{- with .Values.snapshots.region }}
  - {name: AWS_DEFAULT_REGION, value: {{ quote . }}}
  {{- end }}
  {{- with .Values.snapshots.endpointUrl }}
  - {name: AWS_ENDPOINT_URL_S3, value: {{ quote . }}}
  {{- end }}
  {{- range .Values.extraEnv }}
  - {{ toJson . }}
  {{- end }}
{{- with .Values.snapshots.credentialsSecret }}
envFrom:
  - secretRef:
      name: {{ quote . }}
{{- end }}
{{- end }}

{{/* The tolerations of a pod without a volume, which leaves a lost zone after 30 seconds instead of five minutes. */}}
{{- define "azimuth.quickTolerations" -}}
- {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
- {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
{{- range .Values.tolerations }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* The pod of a Job that runs `azimuth kubernetes`. Takes (list ROOT COMPONENT ARGUMENTS). */}}
{{- define "azimuth.jobPod" -}}
{{- $root := index . 0 }}
{{- $component := index . 1 }}
{{- $values := pick $root.Values "shards" "plain" "zones" "port" "clusterDomain" "clusterId" "auth" "tls" "modules" "parameters" "allowedNetworks" "snapshots" "config" "persistence" "hooks" -}}
metadata:
  labels:
    {{- include "azimuth.selectorLabels" (list $root $component) | nindent 4 }}
spec:
  restartPolicy: Never
  serviceAccountName: {{ $root.Release.Name }}-{{ $component }}
  {{- include "azimuth.podDefaults" $root | nindent 2 }}
  tolerations: {{ toJson $root.Values.tolerations }}
  containers:
    - name: {{ $component }}
      {{- include "azimuth.containerDefaults" $root | nindent 6 }}
      args: {{ concat (list "kubernetes") (index . 2) (list "--release" $root.Release.Name) | toJson }}
      env:
        - name: AZIMUTH_HELM_VALUES
          {{- /* Kubernetes expands $(NAME) in a value, and turns $$ into $. */}}
          value: {{ toJson $values | replace "$" "$$" | toJson }}
      resources: {{ toJson $root.Values.hooks.resources }}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
  volumes:
    - name: tmp
      emptyDir: {}
{{- end }}
