{{- /*
The Jobs before and after each operation (cluster/control/kubernetes/hooks.py). Their permissions exist only while
they run. The label azimuth/step lets kubectl apply them in order, without Helm.
*/}}
{{- $events := dict "prepare" "pre-install,pre-upgrade,pre-rollback" "finish" "post-install,post-upgrade,post-rollback" }}
{{- $metadata := dict "name" (printf "%s-hook" .Release.Name) "labels" (include "azimuth.labels" (list . "hook") | fromYaml) }}
{{- $permissionAnnotations := dict
  "helm.sh/hook" (printf "%s,%s" $events.prepare $events.finish)
  "helm.sh/hook-weight" "-1"
  "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $permissionMetadata := merge (dict "annotations" $permissionAnnotations "labels" (dict "azimuth/step" "prepare")) (deepCopy $metadata) }}
apiVersion: v1
kind: ServiceAccount
metadata: {{ toJson $permissionMetadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ toJson $permissionMetadata }}
rules:
  # Kubernetes cannot restrict `create` to names.
  - apiGroups: [""]
    resources: [configmaps, secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ .Release.Name }}-cluster]
    verbs: [get, update]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ .Release.Name }}-ca, {{ .Release.Name }}-tls, {{ .Release.Name }}-auth]
    verbs: [get, update]
  {{- with compact (list .Values.auth.existingSecret .Values.tls.existingSecret) }}
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: {{ toJson . }}
    verbs: [get]
  {{- end }}
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, patch, delete]
  - apiGroups: [""]
    resources: [pods/eviction]
    verbs: [create]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, delete]
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [get, list, patch, delete]
  - apiGroups: [batch]
    resources: [jobs]
    resourceNames: [{{ .Release.Name }}-finish]
    verbs: [delete]
  {{- include "azimuth.certManagerRule" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ toJson $permissionMetadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $metadata.name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $metadata.name }}, namespace: {{ quote .Release.Namespace }}}
{{- range $command, $when := $events }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.Release.Name }}-{{ $command }}
  labels: {{ merge (dict "azimuth/step" $command) $metadata.labels | toJson }}
  annotations:
    helm.sh/hook: {{ $when }}
    helm.sh/hook-delete-policy: before-hook-creation
    helm.sh/hook-output-log-policy: hook-failed
    {{- if eq $command "finish" }}
    # Argo CD would run a Helm post hook only once the pods are ready, but new pods need this Job for that.
    argocd.argoproj.io/hook: Sync
    {{- end }}
spec:
  ttlSecondsAfterFinished: 86400
  # A Job that was killed or evicted runs again. Exit code 1 is a refusal or a timeout, and is final.
  backoffLimit: 3
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {operator: In, values: [1, 2]}
  template:
    {{- include "azimuth.jobPod" (list $ "hook" (list $command "--timeout" ($.Values.hooks.stepTimeoutSeconds | int | toString))) | nindent 4 }}
{{- end }}
