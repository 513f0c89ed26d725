# Generated from configs/helm/artemis by `make manifests`.
# Draining machines evicts one member at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: artemis
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: artemis}
---
# For clients: reaches any member that is ready.
apiVersion: v1
kind: Service
metadata:
  name: artemis
  labels: {app.kubernetes.io/name: artemis}
spec:
  selector: {app.kubernetes.io/name: artemis}
  ports:
    - {name: http, port: 8080, targetPort: http}
---
# Gives each member a DNS name, by which the members find each other before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: artemis-members
  labels: {app.kubernetes.io/name: artemis}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: artemis}
  ports:
    - {name: http, port: 8080, targetPort: http}
    - {name: raft, port: 9080, targetPort: raft}
    - {name: probes, port: 8081, targetPort: probes}
