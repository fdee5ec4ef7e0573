{{/* The name of the StatefulSet, and the prefix of all other names. */}}
{{- define "nightjar.name" -}}
{{- ternary .Release.Name (printf "%s-nightjar" .Release.Name) (contains "nightjar" .Release.Name) -}}
{{- end -}}

{{/*
The label of all objects, and the selector of the pods. A StatefulSet's selector and claim templates are immutable, so
any change here breaks the upgrade of existing installations.
*/}}
{{- define "nightjar.label" -}}
app.kubernetes.io/name: {{ include "nightjar.name" . }}
{{- end -}}

{{/* Not empty if the nodes form a cluster. */}}
{{- define "nightjar.clustered" -}}
{{- if gt (int .Values.replicas) 1 }}true{{ end -}}
{{- end -}}

{{- define "nightjar.image" -}}
{{- with .Values.image -}}
{{- .repository }}:{{ .tag | default $.Chart.AppVersion }}{{ if and .digest (not .tag) }}@{{ .digest }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* The cluster addresses of all pods, separated by commas. */}}
{{- define "nightjar.nodes" -}}
{{- $name := include "nightjar.name" . -}}
{{- range $ordinal := until (int .Values.replicas) -}}
{{- if $ordinal }},{{ end }}{{ $name }}-{{ $ordinal }}.{{ $name }}-nodes:7883
{{- end -}}
{{- end -}}

{{/* The number of nodes before this upgrade. Empty at the first installation, and without access to Kubernetes. */}}
{{- define "nightjar.installedReplicas" -}}
{{- with lookup "v1" "ConfigMap" .Release.Namespace (include "nightjar.name" .) -}}
{{- if contains "[cluster]" (dig "data" "nightjar.toml" "" .) -}}
{{- with .data.nodes }}{{ len (splitList "," .) }}{{ end -}}
{{- else -}}
1
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The pod settings that the broker and the hook share. */}}
{{- define "nightjar.pod" -}}
# Nightjar uses neither the Kubernetes API nor the Service environment variables.
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 1883
  runAsGroup: 1883
  # This group can read the volume and the Secrets.
  fsGroup: 1883
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $key, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ toYaml (dict $key $value) }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The container settings that the broker and the hook share. */}}
{{- define "nightjar.container" -}}
image: {{ include "nightjar.image" . | quote }}
{{- with .Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: ["ALL"]
{{- end -}}
