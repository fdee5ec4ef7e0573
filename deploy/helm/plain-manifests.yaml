# The values from which render.sh generates deploy/kubernetes.

# Existing installations of the manifests have this Secret and no `cluster-secret`.
nodeCertificates:
  secretName: nightjar-cluster

# A new policy could block an existing installation's own listeners, or open ports that its own policies close.
networkPolicy: false
