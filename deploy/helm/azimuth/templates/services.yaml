# For clients: only ready pods.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name | quote }}
  labels:
    {{- include "azimuth.labels" (list . "node") | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "azimuth.selectorLabels" (list . "node") | nindent 4 }}
  ports:
    - {name: redis, port: {{ .Values.port }}, targetPort: redis}
---
# Gives each pod its name, also before it is ready: nodes need each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels:
    {{- include "azimuth.labels" (list . "node") | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "azimuth.selectorLabels" (list . "node") | nindent 4 }}
  ports:
    - {name: redis, port: {{ .Values.port }}}
    - {name: peers, port: {{ add .Values.port 10000 }}}
{{- range $position := untilStep 1 (int (add1 .Values.shards)) 1 }}
{{- range $ordinal := until (int $.Values.zones) }}
{{- $pod := printf "%s-shard-%d-%d" $.Release.Name $position $ordinal }}
---
# A fixed address of one pod. Nodes and routers use it while DNS still returns the address of the pod's predecessor.
# Its name must match cluster/runtime/net/resolver.py.
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}
  labels:
    {{- include "azimuth.labels" (list $ "node") | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
    - {name: redis, port: {{ $.Values.port }}}
    - {name: peers, port: {{ add $.Values.port 10000 }}}
{{- end }}
{{- end }}
