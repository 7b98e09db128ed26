{{/* The source of a variable with the pod's real zone. It is empty unless the pod has this label of its machine. */}}
{{- define "azimuth.podZone" -}}
{fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
{{- end }}

{{/* The keys that add a router to the `spec` of an application's pod. docs/reference/router.md shows the result. */}}
{{- define "azimuth.sidecar" -}}
{{- /* The values of an earlier release, which --reuse-values keeps, have no `sidecar`. */}}
{{- $readFrom := (.Values.sidecar).readFrom | default "primary" -}}
initContainers:
  - name: router
    {{- include "azimuth.containerDefaults" . | nindent 4 }}
      {{- /* These continue the securityContext. The chart's own pods set them for all their containers. */}}
      runAsNonRoot: true
      seccompProfile: {type: RuntimeDefault}
    restartPolicy: Always
    args:
      - router
      - {{ .Release.Name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:{{ .Values.port }}
      - --ca=/tls/ca.crt
      - --pipeline-order=slot
      - --metrics-port=9122
      - "--metrics-host={{ .Values.bindHost }}"  # the kubelet does not reach loopback
    {{- if ne $readFrom "primary" }}
      - --read-from={{ $readFrom }}
    env:
      - name: AZIMUTH_ZONE
        valueFrom: {{ include "azimuth.podZone" . }}
    {{- end }}
    ports:
      - {name: router-metrics, containerPort: 9122}
    resources:  # without a CPU request, a busy machine pauses the router's clients
      requests: {cpu: 250m, memory: 128Mi}
    startupProbe:  # a readinessProbe would also make your pod unready in an outage
      httpGet: {path: /ready, port: 9122}
      periodSeconds: 1
      failureThreshold: 3600
    volumeMounts:
      - {name: azimuth-ca, mountPath: /tls, readOnly: true}
volumes:
  - name: azimuth-ca
    secret:
      secretName: {{ include "azimuth.tlsSecret" . | quote }}
      items: [{key: ca.crt, path: ca.crt}]  # not the private keys
{{- end }}
