# Example Secret with the certificates for mTLS between nodes. Create it from files instead of editing this example:
#
#   nightjar cert dev tls --node nightjar-0.nightjar-nodes --node nightjar-1.nightjar-nodes --node nightjar-2.nightjar-nodes
#   mv tls/cluster-ca.key SOMEWHERE-SAFE
#   kubectl create secret generic nightjar-cluster --from-file=tls
apiVersion: v1
kind: Secret
metadata:
  name: nightjar-cluster
  labels:
    app.kubernetes.io/name: nightjar
type: Opaque
stringData:
  # The CA certificate. Do not include the CA key.
  cluster-ca.pem: ""
  # Each node's certificate and private key.
  nightjar-0.nightjar-nodes.pem: ""
  nightjar-0.nightjar-nodes.key: ""
  nightjar-1.nightjar-nodes.pem: ""
  nightjar-1.nightjar-nodes.key: ""
  nightjar-2.nightjar-nodes.pem: ""
  nightjar-2.nightjar-nodes.key: ""
