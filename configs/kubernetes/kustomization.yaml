# Three members, each on a machine of its own: the defaults of the Helm chart (docs/kubernetes.md).
# Set your image below, and choose ARTEMIS_ACCESS in members.yaml. Then:
#
#     kubectl create namespace artemis
#     kubectl -n artemis create secret generic artemis --from-literal=secret="$(head -c 32 /dev/urandom | base64)"
#     kubectl apply -k configs/kubernetes

apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: artemis
resources: [services.yaml, members.yaml]
images:
  - {name: artemis, newName: registry.example/artemis, newTag: 0.11.0}
