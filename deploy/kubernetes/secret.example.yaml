# Example Secret with the passwords and admin token. Create it from files instead of editing this example:
#
#   kubectl create secret generic nightjar --from-file=passwords --from-file=admin-token
apiVersion: v1
kind: Secret
metadata:
  name: nightjar
  labels:
    app.kubernetes.io/name: nightjar
type: Opaque
stringData:
  # A password file from `nightjar passwd` or mosquitto.
  passwords: ""
  # At least 16 characters.
  admin-token: ""
