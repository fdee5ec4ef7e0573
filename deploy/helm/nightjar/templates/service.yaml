{{- if include "nightjar.enabled" . -}}
# Routes clients to any ready node.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "nightjar.name" . }}
  labels:
    {{- include "nightjar.label" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- if ne .Values.service.type "ClusterIP" }}
  externalTrafficPolicy: {{ .Values.service.externalTrafficPolicy }}
  {{- end }}
  selector:
    {{- include "nightjar.label" . | nindent 4 }}
  ports:
    - name: mqtt
      port: 1883
      targetPort: mqtt
    {{- if .Values.tls.secretName }}
    - name: mqtts
      port: 8883
      targetPort: mqtts
    {{- end }}
{{- end }}
