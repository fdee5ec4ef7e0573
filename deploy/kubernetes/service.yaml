# Generated from the Helm chart by deploy/helm/render.sh.
# Routes clients to any ready node.
apiVersion: v1
kind: Service
metadata:
  name: nightjar
  labels:
    app.kubernetes.io/name: nightjar
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: nightjar
  ports:
    - name: mqtt
      port: 1883
      targetPort: mqtt
