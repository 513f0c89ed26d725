name: shop

x-application: &application
  build: {context: ../.., dockerfile: examples/containers/Dockerfile}
  environment: {ARTEMIS_SERVERS: "registry:8080"}
  depends_on: [registry]

services:
  registry:
    build: {context: ../.., dockerfile: Dockerfile}
    environment:
      ARTEMIS_ADVERTISE: http://registry:8080
      ARTEMIS_ACCESS: warn  # no tokens: only the containers of this project reach it
  orders:
    <<: *application
    deploy: {replicas: 2}
    stop_grace_period: 45s  # to unregister, drain, and let Gunicorn finish its requests
  caller:
    <<: *application
    command: [sh, -c, "artemis wait orders && exec python caller.py"]
