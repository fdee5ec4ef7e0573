{{- if and (include "nightjar.enabled" .) (gt (int .Values.replicas) 1) (not .Values.maintenance) -}}
{{- $name := include "nightjar.name" . -}}
# Removes surplus nodes from the cluster before the StatefulSet deletes their pods.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-shrink
  labels:
    {{- include "nightjar.label" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        # Differs from the broker's label, so that the Services and the disruption budget do not select this pod.
        app.kubernetes.io/name: {{ $name }}-shrink
    spec:
      {{- include "nightjar.pod" . | nindent 6 }}
      restartPolicy: Never
      # The first three nodes are never removed. Each is asked in turn, because any of them may be down.
      {{- range $ordinal := until 3 }}
      {{- if eq $ordinal 0 }}
      initContainers:
      {{- else if eq $ordinal 2 }}
      containers:
      {{- end }}
        - name: node-{{ $ordinal }}
          {{- include "nightjar.container" $ | nindent 10 }}
          args:
            - ctl
            - --url=http://{{ $name }}-{{ $ordinal }}.{{ $name }}-nodes:9883
            - --token-file=/run/secrets/nightjar/admin-token
            - cluster
            - shrink
            - {{ int $.Values.replicas | quote }}
            - --if-running
            - --yes
          # A ResourceQuota rejects pods that have no requests or limits.
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
            limits:
              memory: 128Mi
          volumeMounts:
            - name: secrets
              mountPath: /run/secrets/nightjar
              readOnly: true
      {{- end }}
      volumes:
        - name: secrets
          secret:
            secretName: {{ quote .Values.existingSecret }}
            defaultMode: 0440
            items:
              - key: admin-token
                path: admin-token
{{- end }}
