# See docs/kubernetes.md.

# If false, the chart renders no objects. A parent chart can use this value as the dependency's `condition`.
enabled: true

# Number of nodes: 1 for a standalone broker, or at least 3 for a cluster. 0 stops all nodes and keeps their data.
replicas: 3

# Runs the pods without the broker, so that `nightjar store` commands can use their volumes.
maintenance: false

image:
  repository: nightjar
  # Defaults to the chart's appVersion.
  tag: ""
  # Pins the default tag. It is ignored if `tag` is set, so that a new tag cannot silently keep the old image.
  digest: ""
  pullPolicy: ""
  # Names of Secrets with registry credentials.
  pullSecrets: []

# The Secret with the keys `passwords`, `admin-token` and `cluster-secret`. The chart does not create it. All of its
# keys are files in /run/secrets/nightjar.
existingSecret: nightjar

# Broker settings in TOML, which override the chart's settings. A change restarts no pod.
config: ""

service:
  type: ClusterIP
  annotations: {}
  # Applies to LoadBalancer and NodePort. Local preserves client addresses.
  externalTrafficPolicy: Local

tls:
  # A Secret with `tls.crt` and `tls.key`. It enables MQTT over TLS on port 8883.
  secretName: ""

# Authenticates nodes with certificates instead of `cluster-secret`.
nodeCertificates:
  secretName: ""
  # nightjar: the files from `nightjar cert dev`. cert-manager: `ca.crt`, `tls.crt` and `tls.key`.
  layout: nightjar

# Kubernetes does not allow an upgrade to change these two values.
storage:
  size: 10Gi
  # Empty selects the default StorageClass.
  className: ""

resources:
  requests:
    cpu: 250m
    memory: 256Mi
  # There is no CPU limit, because throttling delays syncs, acknowledgements and heartbeats.
  limits:
    memory: 2Gi

# Objects for the Prometheus Operator.
metrics:
  serviceMonitor: false
  rules: false
  # Labels by which your Prometheus selects them.
  labels: {}

# Allows connections to the cluster port only from this release's nodes.
networkPolicy: true

# Fields of the pods' `securityContext`. Set the three IDs to "" if the platform assigns them, as OpenShift does.
podSecurityContext:
  runAsUser: 1883
  runAsGroup: 1883
  # This group can write to the volume and read the Secrets.
  fsGroup: 1883

nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
podAnnotations: {}

# Environment variables of the broker, as in a container's `env`.
extraEnv: []
# Volumes, as in a pod's `volumes`, each with an additional `mountPath` and optionally `readOnly`.
extraVolumes: []
# Additional Kubernetes objects.
extraObjects: []
