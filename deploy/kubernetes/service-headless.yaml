# Generated from the Helm chart by deploy/helm/render.sh.
# Gives each pod a stable DNS name, such as nightjar-0.nightjar-nodes.
apiVersion: v1
kind: Service
metadata:
  name: nightjar-nodes
  labels:
    app.kubernetes.io/name: nightjar
spec:
  clusterIP: None
  # Pods must resolve each other's names before they can become ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: nightjar
  ports:
    - name: mqtt
      port: 1883
      targetPort: mqtt
    - name: admin
      port: 9883
      targetPort: admin
    - name: cluster
      port: 7883
      targetPort: cluster
