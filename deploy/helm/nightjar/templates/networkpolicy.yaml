{{- if and (include "nightjar.enabled" .) .Values.networkPolicy -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "nightjar.name" . }}
  labels:
    {{- include "nightjar.label" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "nightjar.label" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Clients, and the admin port for Prometheus and the upgrade hook.
    - ports:
        - port: 1883
        {{- if .Values.tls.secretName }}
        - port: 8883
        {{- end }}
        - port: 9883
    - from:
        - podSelector:
            matchLabels:
              {{- include "nightjar.label" . | nindent 14 }}
      ports:
        - port: 7883
{{- end }}
