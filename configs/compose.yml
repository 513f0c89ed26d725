# Three members on one machine, for development and tests:
#
#     docker compose -f configs/compose.yml up --build --wait
#     curl 'http://localhost:8081/readyz?verbose'
#
# Programs on this machine use http://localhost:8081, 8082 and 8083. If yours run in containers of the same project, name
# all three members, because the advertised URLs do not work there: ARTEMIS_SERVERS=n1:8080,n2:8080,n3:8080. If only
# containers use the cluster, set ARTEMIS_ADVERTISE to http://n1:8080 and so on. See docs/containers.md.
#
# The nodes run as uid 10001. Compose mounts a secret or a directory with the owner and mode that it has on this machine:
#
#     sudo chown 10001 secret && sudo chmod 600 secret
#     sudo install -d -o 10001 -m 700 data

name: artemis

x-member: &member
  image: artemis
  restart: unless-stopped
  stop_grace_period: 30s

x-settings: &settings
  ARTEMIS_PEERS: n1=n1:9080,n2=n2:9080,n3=n3:9080
  ARTEMIS_RAFT_LISTEN: 0.0.0.0:9080
  # No tokens: the ports are published only on this machine's loopback address.
  ARTEMIS_ACCESS: warn
  # No secret: only containers of this project reach port 9080.
  ARTEMIS_INSECURE: "true"
  # For an upgrade that can be rolled back: see docs/upgrading.md.
  ARTEMIS_UPGRADE_HOLD: ${ARTEMIS_UPGRADE_HOLD:-}

services:
  n1:
    <<: *member
    build: ..  # once: three builds of one image fail
    environment: {<<: *settings, ARTEMIS_NODE_ID: n1, ARTEMIS_ADVERTISE: "http://localhost:8081"}
    ports: ["127.0.0.1:8081:8080"]
    volumes: ["n1:/data"]
  n2:
    <<: *member
    environment: {<<: *settings, ARTEMIS_NODE_ID: n2, ARTEMIS_ADVERTISE: "http://localhost:8082"}
    ports: ["127.0.0.1:8082:8080"]
    volumes: ["n2:/data"]
  n3:
    <<: *member
    environment: {<<: *settings, ARTEMIS_NODE_ID: n3, ARTEMIS_ADVERTISE: "http://localhost:8083"}
    ports: ["127.0.0.1:8083:8080"]
    volumes: ["n3:/data"]

volumes: {n1: {}, n2: {}, n3: {}}
