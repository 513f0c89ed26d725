apiVersion: v2
name: artemis
description: A Raft-replicated service registry, and its sync with Kubernetes Services
type: application
version: 0.11.0
appVersion: 0.11.0
kubeVersion: ">=1.25.0-0"
