# The objects of deploy/kubernetes in release 0.1.0, without comments. Their users must be able to upgrade.
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: nightjar
  labels:
    app.kubernetes.io/name: nightjar
data:
  nightjar.toml: |
    [node]
    data = "/var/lib/nightjar"

    [listeners.main]
    address = "0.0.0.0:1883"

    [cluster]
    listen = "0.0.0.0:7883"
    advertise = "${POD_NAME}.nightjar-nodes:7883"
    name = "${POD_NAME}"
    nodes = ["nightjar-0.nightjar-nodes:7883", "nightjar-1.nightjar-nodes:7883", "nightjar-2.nightjar-nodes:7883"]
    ca = "/run/secrets/nightjar-cluster/cluster-ca.pem"
    certificate = "/run/secrets/nightjar-cluster/${POD_NAME}.nightjar-nodes.pem"
    key = "/run/secrets/nightjar-cluster/${POD_NAME}.nightjar-nodes.key"

    [auth]
    password_file = "/run/secrets/nightjar/passwords"

    [admin]
    address = "0.0.0.0:9883"
    token_file = "/run/secrets/nightjar/admin-token"

    [log]
    format = "json"
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: nightjar
  labels:
    app.kubernetes.io/name: nightjar
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: nightjar
---
apiVersion: v1
kind: Service
metadata:
  name: nightjar-nodes
  labels:
    app.kubernetes.io/name: nightjar
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: nightjar
  ports:
    - name: mqtt
      port: 1883
      targetPort: mqtt
    - name: admin
      port: 9883
      targetPort: admin
    - name: cluster
      port: 7883
      targetPort: cluster
---
apiVersion: v1
kind: Service
metadata:
  name: nightjar
  labels:
    app.kubernetes.io/name: nightjar
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: nightjar
  ports:
    - name: mqtt
      port: 1883
      targetPort: mqtt
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: nightjar
  labels:
    app.kubernetes.io/name: nightjar
spec:
  serviceName: nightjar-nodes
  replicas: 3
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      app.kubernetes.io/name: nightjar
  template:
    metadata:
      labels:
        app.kubernetes.io/name: nightjar
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9883"
        prometheus.io/path: /metrics
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: nightjar
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: nightjar
      terminationGracePeriodSeconds: 90
      securityContext:
        runAsNonRoot: true
        runAsUser: 1883
        runAsGroup: 1883
        fsGroup: 1883
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: nightjar
          image: nightjar
          args: ["serve"]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
          ports:
            - name: mqtt
              containerPort: 1883
            - name: admin
              containerPort: 9883
            - name: cluster
              containerPort: 7883
          startupProbe:
            httpGet:
              path: /livez
              port: admin
            periodSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet:
              path: /livez
              port: admin
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe:
            httpGet:
              path: /readyz
              port: admin
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          resources:
            requests:
              cpu: 250m
              memory: 256Mi
            limits:
              memory: 2Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: data
              mountPath: /var/lib/nightjar
            - name: config
              mountPath: /etc/nightjar
              readOnly: true
            - name: secrets
              mountPath: /run/secrets/nightjar
              readOnly: true
            - name: cluster
              mountPath: /run/secrets/nightjar-cluster
              readOnly: true
      volumes:
        - name: config
          configMap:
            name: nightjar
        - name: secrets
          secret:
            secretName: nightjar
            defaultMode: 0440
        - name: cluster
          secret:
            secretName: nightjar-cluster
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
        labels:
          app.kubernetes.io/name: nightjar
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 10Gi
