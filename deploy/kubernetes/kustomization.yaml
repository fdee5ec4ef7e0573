# kubectl apply -k deploy/kubernetes
# Create the Secrets first: see docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - configmap.yaml
  - service-headless.yaml
  - service.yaml
  - poddisruptionbudget.yaml
  - statefulset.yaml
images:
  # Set newName and newTag to the image in your registry.
  - name: nightjar
    newName: nightjar
    newTag: latest
