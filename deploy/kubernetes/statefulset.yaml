# Generated from the Helm chart by deploy/helm/render.sh.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: nightjar
  labels:
    app.kubernetes.io/name: nightjar
spec:
  serviceName: nightjar-nodes
  # Changing only this number does not scale the cluster: see docs/kubernetes.md.
  replicas: 3
  # Start all pods together, because no pod is ready until the nodes have found each other.
  podManagementPolicy: Parallel
  # Update one pod at a time and wait until it is ready. A StatefulSet stops the old pod before it starts the new one,
  # so two processes never share a volume.
  updateStrategy:
    type: RollingUpdate
    # Without this, a pod that is deleted during an update returns with the old template but reads the new ConfigMap.
    rollingUpdate:
      partition: 0
  # Gives clients time to reconnect before the next pod restarts.
  minReadySeconds: 30
  selector:
    matchLabels:
      app.kubernetes.io/name: nightjar
  template:
    metadata:
      labels:
        app.kubernetes.io/name: nightjar
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: nightjar-tmp
        prometheus.io/path: /metrics
        prometheus.io/port: "9883"
        prometheus.io/scrape: "true"
    spec:
      # Nightjar uses neither the Kubernetes API nor the Service environment variables.
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 1883
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 1883
        runAsNonRoot: true
        runAsUser: 1883
        seccompProfile:
          type: RuntimeDefault
      # Spread pods across hosts and zones where possible, because losing a majority of the pods loses the quorum.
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
      # Time to disconnect clients and write a final checkpoint. Acknowledged messages also survive a kill.
      terminationGracePeriodSeconds: 90
      containers:
        - name: nightjar
          image: "nightjar:0.5.0"
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          args: ["serve"]
          env:
            # The shared configuration uses this variable to identify the node.
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: CLUSTER_NODES
              valueFrom:
                configMapKeyRef:
                  name: nightjar
                  key: nodes
                  # A customised ConfigMap may list the nodes in nightjar.toml instead.
                  optional: true
          ports:
            - name: mqtt
              containerPort: 1883
            - name: admin
              containerPort: 9883
            - name: cluster
              containerPort: 7883
          # The admin listener opens after journal replay, so allow up to ten minutes. /startupz is unsuitable here: it
          # waits for the other nodes, and restarting this pod would not help.
          startupProbe:
            httpGet:
              path: /livez
              port: admin
            periodSeconds: 5
            failureThreshold: 120
          # Restarts a hung broker. A full disk does not fail this probe.
          livenessProbe:
            httpGet:
              path: /livez
              port: admin
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # Stops new connections to a node that cannot serve clients or has not joined the cluster.
          readinessProbe:
            httpGet:
              path: /readyz
              port: admin
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          # limits.memory_high_watermark defaults to 80% of the memory limit. Above the watermark, the broker rejects
          # new work to avoid an OOM kill.
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 250m
              memory: 256Mi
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
            - mountPath: /tmp
              name: nightjar-tmp
      volumes:
        - name: config
          configMap:
            name: nightjar
        - name: secrets
          secret:
            secretName: "nightjar"
            defaultMode: 0440
        - name: cluster
          secret:
            secretName: "nightjar-cluster"
            defaultMode: 0440
        - emptyDir: {}
          name: nightjar-tmp
  # Kubernetes keeps these volumes when the StatefulSet is scaled down or deleted.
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
