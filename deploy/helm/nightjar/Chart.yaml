apiVersion: v2
name: nightjar
description: A persistent, clustered MQTT broker that stores each message before it acknowledges it
type: application
# deploy/helm/render.sh copies both versions from Cargo.toml.
version: 0.5.0
appVersion: "0.5.0"
# The first version in which a StatefulSet's minReadySeconds is stable.
kubeVersion: ">=1.25.0-0"
keywords: [mqtt, broker, iot]
