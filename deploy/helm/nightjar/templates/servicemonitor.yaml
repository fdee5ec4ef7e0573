{{- if and (include "nightjar.enabled" .) .Values.metrics.serviceMonitor -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "nightjar.name" . }}
  labels:
    {{- merge (include "nightjar.label" . | fromYaml) (.Values.metrics.labels | default dict) | toYaml | nindent 4 }}
spec:
  # The alerting rules expect one job per cluster.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "nightjar.label" . | nindent 6 }}
  # Only the headless Service has this port, so each pod is scraped once.
  endpoints:
    - port: admin
      path: /metrics
{{- end }}
