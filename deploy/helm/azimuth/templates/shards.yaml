{{- /* One StatefulSet and one PodDisruptionBudget for each shard, because zones are counted per shard. */}}
{{- $readyPort := add .Values.port 9999 }}
{{- range $position := untilStep 1 (int (add1 .Values.shards)) 1 }}
{{- with $ }}
{{- $selector := include "azimuth.selectorLabels" (list . "node") | fromYaml | merge (dict "azimuth/shard-position" (toString $position)) }}
{{- $checksums := dict "azimuth/config-checksum" (toJson .Values.config | sha256sum) }}
{{- with .Values.modules }}
{{- $_ := set $checksums "azimuth/modules-checksum" (toJson . | sha256sum) }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-shard-{{ $position }}
  labels:
    {{- include "azimuth.labels" (list . "node") | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ .Values.zones }}
  selector:
    matchLabels: {{ toJson $selector }}
  # A new shard forms only when all its nodes run.
  podManagementPolicy: Parallel
  # The post-upgrade Job replaces the pods. A RollingUpdate would take a second pod while one is not ready.
  updateStrategy:
    type: OnDelete
  template:
    metadata:
      labels: {{ toJson $selector }}
      annotations: {{ merge $checksums .Values.podAnnotations | toJson }}
    spec:
      serviceAccountName: {{ .Release.Name }}-node
      automountServiceAccountToken: false
      # A primary hands over before it exits.
      terminationGracePeriodSeconds: 60
      {{- include "azimuth.podDefaults" . | nindent 6 }}
      tolerations: {{ toJson .Values.tolerations }}
      {{- with .Values.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      # A pod stays pending rather than share a zone with another pod of its shard.
      topologySpreadConstraints:
        - topologyKey: {{ quote .Values.topologyKey }}
          maxSkew: 1
          minDomains: {{ .Values.zones }}
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {{ toJson $selector }}
      containers:
        - name: node
          {{- include "azimuth.containerDefaults" . | nindent 10 }}
          args: [node, run, --config, /etc/azimuth/cluster.toml, --data, /var/lib/azimuth/node, --bind-host, {{ quote .Values.bindHost }},
            --ready-port, {{ quote $readyPort }}]
          env:
            - {name: AZIMUTH_DIR, value: /etc/azimuth}
            - {name: AZIMUTH_MANAGED_BY, value: helm}
            # The zones of cluster.toml only number the pods, so routers need the real one.
            - name: AZIMUTH_NODE_ZONE
              valueFrom: {{ include "azimuth.podZone" . }}
          {{- include "azimuth.storeEnvironment" . | nindent 10 }}
          ports:
            - {name: redis, containerPort: {{ .Values.port }}}
            - {name: peers, containerPort: {{ add .Values.port 10000 }}}
          readinessProbe:
            httpGet:
              port: {{ $readyPort }}
            {{- toYaml .Values.readinessProbe | nindent 12 }}
          # Only the port is checked: a node that loads its data, or waits for its peers, must not be killed.
          livenessProbe:
            tcpSocket:
              port: peers
            initialDelaySeconds: 60
            periodSeconds: 20
            timeoutSeconds: 5
            failureThreshold: 6
          resources: {{ .Values.resources | default dict | toJson }}
          volumeMounts:
            {{- include "azimuth.volumeMounts" . | nindent 12 }}
            - {name: data, mountPath: /var/lib/azimuth}
            # Commands write snapshots here, on their way to the store.
            - {name: data, mountPath: /etc/azimuth/snapshots, subPath: snapshots}
      volumes:
        {{- include "azimuth.volumes" . | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-shard-{{ $position }}
  labels:
    {{- include "azimuth.labels" (list . "node") | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ toJson $selector }}
{{- end }}
{{- end }}
---
# It has no permissions in Kubernetes. Annotate it to give the nodes a cloud role.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}-node
  labels:
    {{- include "azimuth.labels" (list . "node") | nindent 4 }}
  annotations: {{ toJson .Values.serviceAccount.annotations }}
