apiVersion: v2
name: sluice
description: Sluice, an MQTT broker, as a single node or as a cluster
type: application
version: 0.3.0
appVersion: "0.3.0"
# The `sleep` action of the preStop hook requires Kubernetes 1.30.
kubeVersion: ">=1.30.0-0"
