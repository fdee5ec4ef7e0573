{{- if include "nightjar.enabled" . -}}
{{- $name := include "nightjar.name" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels:
    {{- include "nightjar.label" . | nindent 4 }}
data:
  {{- /* An automatic reload rejects a file that has become empty. */}}
  {{- $placeholder := "# Settings in this file override those in nightjar.toml. See docs/configuration.md.\n" }}
  {{- toYaml (dict "config.toml" (.Values.config | default $placeholder)) | nindent 2 }}
  {{- if gt (include "nightjar.size" . | int) 1 }}
  # One address per replica. A pod reads this list only when it starts, so scaling does not affect running pods.
  nodes: {{ include "nightjar.nodes" . }}
  {{- end }}
  nightjar.toml: |
    include = ["config.toml"]

    [node]
    data = "/var/lib/nightjar"
    watch_config = true

    # MQTT and WebSocket on one port.
    [listeners.main]
    address = "0.0.0.0:1883"
    {{- if .Values.tls.secretName }}

    [listeners.tls]
    address = "0.0.0.0:8883"
    certificate = "/run/secrets/nightjar-tls/tls.crt"
    key = "/run/secrets/nightjar-tls/tls.key"
    {{- end }}
    {{- if include "nightjar.clustered" . }}

    # advertise_clients is unset, because the Service routes the clients of a drained node.
    [cluster]
    listen = "0.0.0.0:7883"
    advertise = "${POD_NAME}.{{ $name }}-nodes:7883"
    name = "${POD_NAME}"
    nodes = "${CLUSTER_NODES}"
    # The readiness probe takes up to 10 s to remove a pod from the Service.
    drain_delay = "12s"
    replace_after = "10m"
    {{- if not .Values.nodeCertificates.secretName }}
    secret_file = "/run/secrets/nightjar/cluster-secret"
    {{- else if eq .Values.nodeCertificates.layout "cert-manager" }}
    ca = "/run/secrets/nightjar-cluster/ca.crt"
    certificate = "/run/secrets/nightjar-cluster/tls.crt"
    key = "/run/secrets/nightjar-cluster/tls.key"
    {{- else }}
    ca = "/run/secrets/nightjar-cluster/cluster-ca.pem"
    certificate = "/run/secrets/nightjar-cluster/${POD_NAME}.{{ $name }}-nodes.pem"
    key = "/run/secrets/nightjar-cluster/${POD_NAME}.{{ $name }}-nodes.key"
    {{- end }}
    {{- end }}

    [auth]
    password_file = "/run/secrets/nightjar/passwords"

    [admin]
    address = "0.0.0.0:9883"
    token_file = "/run/secrets/nightjar/admin-token"

    [log]
    format = "json"
{{- end }}
