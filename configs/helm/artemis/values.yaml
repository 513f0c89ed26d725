# See docs/kubernetes.md. With these defaults the chart renders configs/kubernetes.

# For `condition: artemis.enabled` in a chart that depends on this one.
enabled: true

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

# Pods mount their volumes but run no node, for `artemis recover` and `artemis snapshot restore`. The registry is down.
maintenance: false

# The Secret that authenticates the members to each other. The chart never creates or changes it.
existingSecret: artemis
# Its keys. A member sends with the first and accepts all, so three upgrades rotate it: [old, new], [new, old], [new].
secretKeys: [secret]

# The volume of each member. Kubernetes does not allow an upgrade to change these.
storage:
  size: 1Gi
  className: ""

# Scheduled backups, on a volume at /backup. See also settings.backup_every_s and settings.backup_keep.
backup:
  enabled: false
  # A ReadWriteMany claim that all members share. Without it each member gets a claim of this size and class, which
  # Kubernetes allows only at the installation.
  existingClaim: ""
  size: 2Gi
  className: ""

# Enough for 100,000 instances without workers (settings.readers).
# There is no CPU limit, because a throttled leader loses its leadership.
resources:
  requests: {cpu: "1", memory: 1Gi}
  limits: {memory: 2Gi}  # the default of connections_max follows from it: see docs/sizing.md

antiAffinity: required  # each member on a machine of its own; "preferred" for a cluster with fewer machines
nodeSelector: {}
tolerations: []
podAnnotations: {}
podLabels: {}  # of the members and the sync; not app.kubernetes.io/name, or a label that Kubernetes sets
priorityClassName: ""  # of the members and the sync
# Of the members, for example over zones: see docs/kubernetes.md. The default labelSelector selects the members.
topologySpreadConstraints: []

runAs:
  user: 10001
  group: 10001  # also the group of the volumes
  assigned: false  # leave both to the platform, as OpenShift requires

ipFamily: IPv4  # IPv6 for an IPv6-only or dual-stack cluster: the pods then listen on both families

service:
  type: ClusterIP
  externalTrafficPolicy: ""  # Local preserves the addresses of clients, with NodePort or LoadBalancer
  annotations: {}

# The URL of each member that clients are told. The default resolves only inside the cluster. For clients on machines,
# use for example "http://$(POD_IP):8080", or with TLS a name in the certificate, such as
# "https://$(ARTEMIS_NODE_ID).artemis.example.com:8080". $(NAMESPACE) is replaced too.
advertise: ""

tls:
  existingSecret: ""  # with the keys tls.crt, tls.key and ca.crt; turns TLS on for clients
  members: require  # TLS between members: "off", accept, send or require
  clientCertificates: ignored  # ignored, accepted or required

tokens:
  access: ""  # required: enforce refuses clients without a token, and warn lets anyone read and change everything
  anonymousRead: []  # networks, such as 10.0.0.0/8
  anonymousRegister: []

dns:
  enabled: false
  domain: artemis.
  allowed: []  # the networks that may query; required
  service:
    type: ClusterIP
    clusterIP: ""
    externalTrafficPolicy: ""
    annotations: {}

# Serves xDS to gRPC applications and Envoy, on port 8502 of the Service for clients.
xds:
  enabled: false
  # Further ports of a cluster with TLS: 8503 for gRPC Java, and 8504 for gRPC Node.
  withoutClientCertificates: false
  withoutTls: false

# Further settings of docs/reference/settings.md, such as {region: eu, consul: true}.
# upgrade_hold names the version to which `helm rollback` can return; "" finalizes the upgrade.
settings: {}

# Requires the Prometheus Operator. Covers the members and the sync.
serviceMonitor:
  enabled: false
  interval: 30s
  labels: {}
  cluster: ""  # a target label that tells releases with the same name apart in one Prometheus
  # Also scrape the health of the registered services, as the job NAME-services. See docs/monitoring.md.
  services:
    enabled: false
    tokenSecret: ""  # a Secret whose key `token` has the `read` permission
    certSecret: ""  # a Secret with tls.crt and tls.key, if the registry requires client certificates
    required: []  # the services that page when they have no instance, even if they have unregistered

sync:
  enabled: false
  replicas: 2  # one is active, and the others stand by
  cluster: ""  # a unique name for this Kubernetes cluster; required
  region: ""  # of the sync and its instances; default: settings.region
  # URLs of a registry that runs elsewhere. With them, the chart installs only the sync.
  externalServers: []
  tokenSecret: ""  # a Secret whose key `token` has the `register` permission and the locks artemis-kubernetes/
  caSecret: ""  # a Secret with ca.crt; default: tls.existingSecret
  certSecret: ""  # a Secret with tls.crt and tls.key, if the registry requires client certificates
  import:
    namespaces: []
    all: false  # also Services without the annotation artemis/import
    addressFamily: ""  # IPv4 or IPv6; default: ipFamily
    ttlSeconds: 120
    outageLimitSeconds: 600
  export:
    namespace: ""  # default: that of the release
    services: []  # such as billing, "legacy-*" or "Stock.API=stock:80"
  logLevel: info
  resources:
    requests: {cpu: 100m, memory: 192Mi}
    limits: {memory: 512Mi}
