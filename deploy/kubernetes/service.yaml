# Routes clients to any ready node. For external clients, set `type: LoadBalancer`. To preserve their addresses, add
# `externalTrafficPolicy: Local`.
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
