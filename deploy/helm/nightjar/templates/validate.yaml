{{- /* Checks that the schema cannot make, or cannot explain. This file renders no object. */ -}}
{{- if include "nightjar.enabled" . -}}
{{- $name := include "nightjar.name" . -}}
{{- $replicas := int .Values.replicas -}}

{{- if eq $replicas 2 -}}
{{- fail "replicas: 2 is not supported, because a cluster of two nodes stops when either node fails. Use 1, or at least 3." -}}
{{- end -}}

{{- if regexMatch "[:@][^/]*$" .Values.image.repository -}}
{{- fail "image.repository must not contain a tag or digest. Use image.tag or image.digest." -}}
{{- end -}}

{{- /* Kubernetes appends 11 characters to the name for a label of at most 63. */ -}}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" $name) -}}
{{- fail (printf "%s is not a valid name for the Services and pods. Choose a release name that starts with a letter, has no dots and keeps this name within 52 characters." $name) -}}
{{- end -}}

{{- with include "nightjar.installedReplicas" . | int -}}
{{- if and (gt . 1) (eq $replicas 1) -}}
{{- fail "replicas: a cluster cannot become a standalone broker. Keep at least 3 replicas, or restore a backup to a new release." -}}
{{- end -}}
{{- /* The hook can remove nodes only from a running cluster. */ -}}
{{- if and (gt $replicas 0) (lt $replicas .) (or $.Values.maintenance (include "nightjar.wasStopped" $)) -}}
{{- fail (printf "replicas: nodes cannot be removed while the cluster is stopped or in maintenance mode. Start all %d nodes first, then scale down." .) -}}
{{- end -}}
{{- $leftover := list -}}
{{- range $ordinal := untilStep . $replicas 1 -}}
{{- $claim := printf "data-%s-%d" $name $ordinal -}}
{{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim -}}
{{- $leftover = append $leftover $claim -}}
{{- end -}}
{{- end -}}
{{- with $leftover -}}
{{- fail (printf "replicas: new nodes need empty volumes, but those of earlier nodes still exist. Check that `nightjar ctl cluster status` no longer lists these nodes as members, then run: kubectl delete pvc --namespace %s %s" $.Release.Namespace (join " " .)) -}}
{{- end -}}
{{- end -}}
{{- end -}}
