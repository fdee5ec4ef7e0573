{{- if include "nightjar.enabled" . -}}
{{- $name := include "nightjar.name" . -}}
{{- $clustered := include "nightjar.clustered" . -}}
{{- /* An extra volume at /tmp replaces the chart's, because mount paths must be unique. */ -}}
{{- $temporary := list (dict "name" "nightjar-tmp" "mountPath" "/tmp" "emptyDir" dict) -}}
{{- range .Values.extraVolumes -}}
{{- if eq (clean .mountPath) "/tmp" }}{{ $temporary = list }}{{ end -}}
{{- end -}}
{{- $volumes := concat $temporary (.Values.extraVolumes | default list) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "nightjar.label" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  # Changing only this number does not scale the cluster: see docs/kubernetes.md.
  replicas: {{ int .Values.replicas }}
  # Start all pods together, because no pod is ready until the nodes have found each other.
  podManagementPolicy: Parallel
  # Update one pod at a time and wait until it is ready. A StatefulSet stops the old pod before it starts the new one,
  # so two processes never share a volume.
  updateStrategy:
    type: RollingUpdate
    # Without this, a pod that is deleted during an update returns with the old template but reads the new ConfigMap.
    rollingUpdate:
      partition: 0
  # Gives clients time to reconnect before the next pod restarts.
  minReadySeconds: 30
  selector:
    matchLabels:
      {{- include "nightjar.label" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "nightjar.label" . | nindent 8 }}
      annotations:
        {{- $annotations := dict "prometheus.io/scrape" "true" "prometheus.io/port" "9883" "prometheus.io/path" "/metrics" }}
        {{- /* The Cluster Autoscaler does not otherwise evict a pod that has an emptyDir. */}}
        {{- range $temporary }}
        {{- $annotations = set $annotations "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" .name }}
        {{- end }}
        {{- mergeOverwrite $annotations (.Values.podAnnotations | default dict) | toYaml | nindent 8 }}
    spec:
      {{- include "nightjar.pod" . | nindent 6 }}
      {{- with .Values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      # Spread pods across hosts and zones where possible, because losing a majority of the pods loses the quorum.
      topologySpreadConstraints:
        {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - maxSkew: 1
          topologyKey: {{ . }}
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "nightjar.label" $ | nindent 14 }}
        {{- end }}
      {{- if .Values.maintenance }}
      # As the first process of a container, `sleep` ignores SIGTERM.
      terminationGracePeriodSeconds: 1
      {{- else }}
      # Time to disconnect clients and write a final checkpoint. Acknowledged messages also survive a kill.
      terminationGracePeriodSeconds: 90
      {{- end }}
      containers:
        - name: nightjar
          {{- include "nightjar.container" . | nindent 10 }}
          {{- if .Values.maintenance }}
          command: ["sleep", "infinity"]
          {{- else }}
          args: ["serve"]
          {{- end }}
          env:
            # The shared configuration uses this variable to identify the node.
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            {{- if $clustered }}
            - name: CLUSTER_NODES
              valueFrom:
                configMapKeyRef:
                  name: {{ $name }}
                  key: nodes
                  # A customised ConfigMap may list the nodes in nightjar.toml instead.
                  optional: true
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: mqtt
              containerPort: 1883
            {{- if .Values.tls.secretName }}
            - name: mqtts
              containerPort: 8883
            {{- end }}
            - name: admin
              containerPort: 9883
            {{- if $clustered }}
            - name: cluster
              containerPort: 7883
            {{- end }}
          {{- if not .Values.maintenance }}
          # The admin listener opens after journal replay, so allow up to ten minutes. /startupz is unsuitable here: it
          # waits for the other nodes, and restarting this pod would not help.
          startupProbe:
            httpGet:
              path: /livez
              port: admin
            periodSeconds: 5
            failureThreshold: 120
          # Restarts a hung broker. A full disk does not fail this probe.
          livenessProbe:
            httpGet:
              path: /livez
              port: admin
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # Stops new connections to a node that cannot serve clients or has not joined the cluster.
          readinessProbe:
            httpGet:
              path: /readyz
              port: admin
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          {{- end }}
          {{- with .Values.resources }}
          # limits.memory_high_watermark defaults to 80% of the memory limit. Above the watermark, the broker rejects
          # new work to avoid an OOM kill.
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- $secrets := list (dict "volume" "secrets" "directory" "nightjar" "name" .Values.existingSecret) }}
          {{- with and $clustered .Values.nodeCertificates.secretName }}
          {{- $secrets = append $secrets (dict "volume" "cluster" "directory" "nightjar-cluster" "name" .) }}
          {{- end }}
          {{- with .Values.tls.secretName }}
          {{- $secrets = append $secrets (dict "volume" "tls" "directory" "nightjar-tls" "name" .) }}
          {{- end }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/nightjar
            - name: config
              mountPath: /etc/nightjar
              readOnly: true
            {{- range $secrets }}
            - name: {{ .volume }}
              mountPath: /run/secrets/{{ .directory }}
              readOnly: true
            {{- end }}
            {{- range $volumes }}
            {{- pick . "name" "mountPath" "readOnly" | list | toYaml | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        {{- range $secrets }}
        - name: {{ .volume }}
          secret:
            secretName: {{ quote .name }}
            defaultMode: 0440
        {{- end }}
        {{- range $volumes }}
        {{- omit . "mountPath" "readOnly" | list | toYaml | nindent 8 }}
        {{- end }}
  # Kubernetes keeps these volumes when the StatefulSet is scaled down or deleted.
  volumeClaimTemplates:
    - metadata:
        name: data
        labels:
          {{- include "nightjar.label" . | nindent 10 }}
      spec:
        accessModes: ["ReadWriteOnce"]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
{{- end }}
