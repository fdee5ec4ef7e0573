{{- if and (include "nightjar.enabled" .) (include "nightjar.clustered" .) -}}
# Allows one voluntary eviction at a time, so that the other nodes keep a quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "nightjar.name" . }}
  labels:
    {{- include "nightjar.label" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "nightjar.label" . | nindent 6 }}
{{- end }}
