# Generated from the Helm chart by deploy/helm/render.sh.
apiVersion: v1
kind: ConfigMap
metadata:
  name: nightjar
  labels:
    app.kubernetes.io/name: nightjar
data:
  config.toml: |
    # Settings in this file override those in nightjar.toml. See docs/configuration.md.
  # One address per replica. A pod reads this list only when it starts, so scaling does not affect running pods.
  nodes: nightjar-0.nightjar-nodes:7883,nightjar-1.nightjar-nodes:7883,nightjar-2.nightjar-nodes:7883
  nightjar.toml: |
    include = ["config.toml"]

    [node]
    data = "/var/lib/nightjar"
    watch_config = true

    # MQTT and WebSocket on one port.
    [listeners.main]
    address = "0.0.0.0:1883"

    # advertise_clients is unset, because the Service routes the clients of a drained node.
    [cluster]
    listen = "0.0.0.0:7883"
    advertise = "${POD_NAME}.nightjar-nodes:7883"
    name = "${POD_NAME}"
    nodes = "${CLUSTER_NODES}"
    # The readiness probe takes up to 10 s to remove a pod from the Service.
    drain_delay = "12s"
    replace_after = "10m"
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
