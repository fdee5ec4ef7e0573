# Generated from the Helm chart by deploy/helm/render.sh.
# Allows one voluntary eviction at a time, so that the other nodes keep a quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: nightjar
  labels:
    app.kubernetes.io/name: nightjar
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: nightjar
