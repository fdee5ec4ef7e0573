{{- if include "nightjar.enabled" . -}}
{{- $name := include "nightjar.name" . -}}
# Gives each pod a stable DNS name, such as {{ $name }}-0.{{ $name }}-nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels:
    {{- include "nightjar.label" . | nindent 4 }}
spec:
  clusterIP: None
  # Pods must resolve each other's names before they can become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "nightjar.label" . | nindent 4 }}
  ports:
    - name: mqtt
      port: 1883
      targetPort: mqtt
    - name: admin
      port: 9883
      targetPort: admin
    {{- if include "nightjar.clustered" . }}
    - name: cluster
      port: 7883
      targetPort: cluster
    {{- end }}
{{- end }}
