{{- if and (include "nightjar.enabled" .) .Values.metrics.rules -}}
{{- $name := include "nightjar.name" . -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels:
    {{- merge (include "nightjar.label" . | fromYaml) (.Values.metrics.labels | default dict) | toYaml | nindent 4 }}
spec:
  {{- .Files.Get "files/nightjar.rules.yml" | replace `job="nightjar"` (printf "job=%q" $name) | fromYaml | toYaml | nindent 2 }}
{{- end }}
