# One Artemis node. Configure it with ARTEMIS_… variables or a TOML file; see docs/configuration.md.
#
#     docker build -t artemis .
#     docker run -p 8080:8080 -e ARTEMIS_ADVERTISE=http://localhost:8080 -v artemis:/data artemis
#
# ARTEMIS_ADVERTISE is the URL that clients are told. configs/compose.yml starts three members. docs/kubernetes.md
# describes the Helm chart, and artemis-kubernetes, which this image includes.
# To use another registry or a digest: --build-arg BASE=registry.example/python:3.11-slim@sha256:…

ARG BASE=python:3.11.14-slim-bookworm

FROM $BASE AS build
WORKDIR /source
COPY . .
# The tested versions, checked by their hashes.
RUN pip install --no-cache-dir "$(grep -o '^uv==[^ ]*' requirements/dev.txt)" \
    && uv venv /opt/artemis \
    && uv pip install --python /opt/artemis --compile-bytecode --build-constraint requirements/dev.txt \
        --requirement requirements/run.txt .

FROM $BASE
COPY --from=build /opt/artemis /opt/artemis
RUN install --directory --owner=10001 --group=10001 /data
USER 10001:10001
WORKDIR /data
VOLUME /data
ENV PATH=/opt/artemis/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    ARTEMIS_LISTEN=0.0.0.0:8080 \
    ARTEMIS_PROBE_LISTEN=0.0.0.0:8081 \
    ARTEMIS_ACCESS=warn \
    ARTEMIS_DATA_DIR=/data/node \
    ARTEMIS_LOG_FORMAT=json
# Clients, probes and metrics, other members.
EXPOSE 8080 8081 9080
# Alive, not ready: a member that waits for the others must not be restarted.
HEALTHCHECK --interval=10s --timeout=3s --start-period=30s \
    CMD ["python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:8081/livez', timeout=2)"]
ENTRYPOINT ["artemis-node"]
