# See docs/kubernetes.md. With these defaults the chart renders configs/kubernetes.

# Name of the StatefulSet and prefix of all other objects. Pods are members under their names, so it cannot change.
name: artemis

image:
  repository: artemis  # build it from the Dockerfile, and name your registry here
  tag: ""  # default: the chart's appVersion
  digest: ""  # sha256:…, instead of the tag
  pullPolicy: ""
  pullSecrets: []

# Number of members: 3 or more, or 1 for a trial. An upgrade that changes it fails and prints the steps.
replicas: 3
# Set it to the new number of replicas once you have run the `artemis member` commands of these steps.
confirmReplicas: 0
# The revision of the one upgrade that skips the checks for the quorum. A refused upgrade prints it.
forceRevision: 0

# Also guards the quorum against `helm rollback`, `kubectl` and Argo CD. Requires Kubernetes 1.30, and the permission to
# create a ValidatingAdmissionPolicy, which is cluster-scoped.
admissionPolicy:
  enabled: false

# The Secret whose key `secret` authenticates the members to each other. The chart never creates or changes it.
existingSecret: artemis

# The volume of each member. Kubernetes does not allow an upgrade to change these.
storage:
  size: 1Gi
  className: ""

# Enough for 100,000 instances. There is no CPU limit, because a throttled leader loses its leadership.
resources:
  requests: {cpu: "1", memory: 1Gi}
  limits: {memory: 1Gi}

antiAffinity: required  # each member on a machine of its own; "preferred" for a cluster with fewer machines
nodeSelector: {}
tolerations: []
podAnnotations: {}

service:
  type: ClusterIP
  annotations: {}

# The URL of each member that clients are told. The default resolves only inside the cluster. For clients on machines,
# use for example "http://$(POD_IP):8080". $(ARTEMIS_NODE_ID) and $(NAMESPACE) are replaced too.
advertise: ""

tls:
  existingSecret: ""  # with the keys tls.crt, tls.key and ca.crt; turns TLS on for clients
  members: require  # TLS between members: "off", accept, send or require
  clientCertificates: ignored  # ignored, accepted or required

tokens:
  access: warn  # "enforce" refuses clients without a token
  anonymousRead: []  # networks, such as 10.0.0.0/8
  anonymousRegister: []

dns:
  enabled: false
  domain: artemis.
  allowed: []  # the networks that may query; required
  service:
    type: ClusterIP
    clusterIP: ""
    annotations: {}

# Further settings of docs/configuration.md, such as {region: eu, consul: true}.
settings: {}

# Requires the Prometheus Operator. Covers the members and the sync.
serviceMonitor:
  enabled: false
  interval: 30s
  labels: {}

sync:
  enabled: false
  cluster: ""  # a unique name for this Kubernetes cluster; required
  region: ""  # of the sync and its instances; default: settings.region
  # URLs of a registry that runs elsewhere. With them, the chart installs only the sync.
  externalServers: []
  tokenSecret: ""  # a Secret whose key `token` has the `register` permission
  caSecret: ""  # a Secret with ca.crt; default: tls.existingSecret
  certSecret: ""  # a Secret with tls.crt and tls.key, if the registry requires client certificates
  import:
    namespaces: []
    all: false  # also Services without the annotation artemis/import
    addressFamily: IPv4
    ttlSeconds: 120
    outageLimitSeconds: 600
  export:
    namespace: ""  # default: that of the release
    services: []  # such as billing, "legacy-*" or "Stock.API=stock:80"
  logLevel: info
  resources:
    requests: {cpu: 100m, memory: 192Mi}
    limits: {memory: 512Mi}
