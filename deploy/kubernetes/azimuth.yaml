# For each shard more, a StatefulSet more: zones must be counted for each one alone.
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
          ports:
            - name: redis
              containerPort: 7001
            - name: peers
              containerPort: 17001
          # It has all data and serves: so an update goes on to the next one only then.
          readinessProbe:
            exec:
              command: [azimuth, node, ready, --config, /etc/azimuth/cluster.toml]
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
            storage: 20Gi  # four times the data, and 300 MB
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
