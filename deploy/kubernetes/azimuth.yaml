# One shard. For more, use the Helm chart (docs/operate/kubernetes.md).
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: azimuth
  labels: &labels
    app.kubernetes.io/name: azimuth
    azimuth/shard: "0001"
spec:
  serviceName: azimuth
  replicas: 3
  selector:
    matchLabels: *labels
  podManagementPolicy: Parallel  # at the start they wait for each other
  # A RollingUpdate would take a second pod while one is not ready. The Job azimuth-rollout below replaces them.
  updateStrategy:
    type: OnDelete
  template:
    metadata:
      labels: *labels
    spec:
      terminationGracePeriodSeconds: 30  # a primary hands over first
      # One node in each real zone, or the loss of one could stop the shard.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          minDomains: 3
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: *labels
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: node
          image: azimuth
          # All addresses, because `kubectl port-forward` connects to the pod's loopback.
          args: [node, run, --config, /etc/azimuth/cluster.toml, --data, /var/lib/azimuth/node, --bind-host, 0.0.0.0,
            --ready-port, "17000"]
          env:
            - name: AZIMUTH_DIR
              value: /etc/azimuth
            - name: AZIMUTH_MANAGED_BY
              value: kustomize
          ports:
            - name: redis
              containerPort: 7001
            - name: peers
              containerPort: 17001
          # Succeeds when the node has all data and can vote. Evictions and the rollout depend on it.
          readinessProbe:
            httpGet:
              port: 17000
            periodSeconds: 15
            timeoutSeconds: 10
          # A node that loads its data, or waits for peers, must not be killed.
          livenessProbe:
            tcpSocket:
              port: peers
            initialDelaySeconds: 60
            periodSeconds: 20
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests:
              cpu: "1"
              memory: 2Gi
            # Add a memory limit that fits your data. Without one, `maxmemory` is derived from the whole machine.
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /var/lib/azimuth
            - name: config
              mountPath: /etc/azimuth
            - name: tls
              mountPath: /etc/azimuth/tls
            - name: tmp
              mountPath: /tmp
            # Commands write snapshots here.
            - name: data
              mountPath: /etc/azimuth/snapshots
              subPath: snapshots
      volumes:
        - name: config
          configMap:
            name: azimuth
        - name: tls
          secret:
            secretName: azimuth-tls
            defaultMode: 0440
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi  # six times the data, and 500 MB
---
# Names for the nodes, also before they are ready: they need each other to become so.
apiVersion: v1
kind: Service
metadata:
  name: azimuth
  labels:
    app.kubernetes.io/name: azimuth
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: azimuth
  ports:
    - name: redis
      port: 7001
    - name: peers
      port: 17001
---
# Maintenance takes one node of the shard at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: azimuth
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: azimuth
      azimuth/shard: "0001"
---
# Never runs by itself. After a change of the StatefulSet, such as a new image:
#   kubectl create job rollout --from=cronjob/azimuth-rollout
apiVersion: batch/v1
kind: CronJob
metadata:
  name: azimuth-rollout
spec:
  schedule: "@yearly"
  suspend: true
  jobTemplate:
    spec:
      backoffLimit: 0
      ttlSecondsAfterFinished: 3600
      template:
        spec:
          restartPolicy: Never
          serviceAccountName: azimuth-rollout
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: rollout
              image: azimuth
              args: [kubernetes, rollout, --selector, app.kubernetes.io/name=azimuth, --dir, /etc/azimuth]
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              volumeMounts:
                - name: config
                  mountPath: /etc/azimuth
                - name: tls
                  mountPath: /etc/azimuth/tls
                - name: tmp
                  mountPath: /tmp
          volumes:
            - name: config
              configMap:
                name: azimuth
            - name: tls
              secret:
                secretName: azimuth-tls
                defaultMode: 0440
            - name: tmp
              emptyDir: {}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: azimuth-rollout
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: azimuth-rollout
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, delete]
  - apiGroups: [""]
    resources: [pods/eviction]
    verbs: [create]
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: azimuth-rollout
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: azimuth-rollout
subjects:
  - kind: ServiceAccount
    name: azimuth-rollout
