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

{{/* Not empty unless the chart is disabled. After `helm upgrade --reuse-values`, the value may be absent. */}}
{{- define "nightjar.enabled" -}}
{{- if ne (toString .Values.enabled) "false" }}true{{ end -}}
{{- end -}}

{{/*
The number of nodes, whether or not they run. With `replicas: 0` it is the installed number, so that the configuration
does not change and the next upgrade can be checked. If that number is unknown, the result is 0: a cluster without a
list of nodes, in which no pod can start.
*/}}
{{- define "nightjar.size" -}}
{{- int .Values.replicas | default (include "nightjar.installedReplicas" . | int) -}}
{{- end -}}

{{/* Not empty if the nodes form a cluster. */}}
{{- define "nightjar.clustered" -}}
{{- if ne (include "nightjar.size" .) "1" }}true{{ end -}}
{{- end -}}

{{- define "nightjar.image" -}}
{{- with .Values.image -}}
{{- .repository }}:{{ .tag | default $.Chart.AppVersion }}{{ if and .digest (not .tag) }}@{{ .digest }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* The cluster addresses of all pods, separated by commas. */}}
{{- define "nightjar.nodes" -}}
{{- $name := include "nightjar.name" . -}}
{{- range $ordinal := until (include "nightjar.size" . | int) -}}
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

{{/* Not empty if no broker runs before this upgrade. Only a pod in maintenance mode overrides the command. */}}
{{- define "nightjar.wasStopped" -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "nightjar.name" .) -}}
{{- if or (not .spec.replicas) (first .spec.template.spec.containers).command }}true{{ end -}}
{{- end -}}
{{- end -}}

{{- define "nightjar.podSecurityContext" -}}
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- /*
`helm upgrade --reuse-values` uses the defaults of the installed chart. If they predate these two values, they also lack
podSecurityContext, and the pods must keep their IDs.
*/ -}}
{{- if not (and (hasKey .Values "enabled") (hasKey .Values "maintenance")) -}}
{{- $context = merge $context (dict "runAsUser" 1883 "runAsGroup" 1883 "fsGroup" 1883) -}}
{{- end -}}
{{- range $key, $value := .Values.podSecurityContext -}}
{{- /* Helm ignores null in the values.yaml of a parent chart, so "" also omits a field. */ -}}
{{- if or (kindIs "invalid" $value) (eq (toString $value) "") -}}
{{- $context = unset $context $key -}}
{{- else -}}
{{- $context = set $context $key $value -}}
{{- end -}}
{{- end -}}
{{- toYaml $context -}}
{{- end -}}

{{/* The pod settings that the broker and the hook share. */}}
{{- define "nightjar.pod" -}}
# Nightjar uses neither the Kubernetes API nor the Service environment variables.
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  {{- include "nightjar.podSecurityContext" . | nindent 2 }}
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
