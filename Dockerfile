# One Artemis node. Configure it with ARTEMIS_… variables or a TOML file; see docs/reference/settings.md.
#
#     docker build -t artemis .
#     docker run --name artemis -p 8080:8080 -v artemis:/data \
#         -e ARTEMIS_ACCESS=enforce -e ARTEMIS_ADVERTISE=http://localhost:8080 artemis
#     docker exec artemis artemis token create operator --right admin --token-file /data/node/admin-token
#
# The node does not start until you choose ARTEMIS_ACCESS. With warn, clients need no token.
# ARTEMIS_ADVERTISE is the URL that clients are told. configs/compose.yml starts three members. docs/kubernetes.md
# describes the Helm chart, and artemis-kubernetes, which this image includes. For gRPC applications, add
# -p 8502:8502 -e ARTEMIS_XDS_LISTEN=0.0.0.0:8502.
# To use another registry or a digest: --build-arg BASE=registry.example/python:3.15-slim-trixie@sha256:…

# Not bookworm: orjson's wheel for this Python needs a newer glibc.
ARG BASE=python:3.15.1-slim-trixie

FROM $BASE AS build
WORKDIR /source
COPY . .
# The tested versions, checked by their hashes.
RUN pip install --no-cache-dir "$(grep -o '^uv==[^ ]*' requirements/dev.txt)" \
    && uv venv /opt/artemis \
    && uv pip install --python /opt/artemis --compile-bytecode --build-constraint requirements/dev.txt \
        --requirement requirements/run.txt .

FROM $BASE
# The base image has no bytecode for the standard library, and our user cannot write it, so every start would compile.
RUN python -m compileall -q -x '/(site-packages|tests?)/' \
    "$(python -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
COPY --from=build /opt/artemis /opt/artemis
# Group 0 may write too, for platforms such as OpenShift that run the image under a uid of their choice.
RUN install --directory --owner=10001 --group=0 --mode=0775 /data
USER 10001:10001
WORKDIR /data
VOLUME /data
# Unlike other variables, those that begin with ARTEMIS_IMAGE_ rank below a settings file.
ENV PATH=/opt/artemis/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    ARTEMIS_IMAGE_LISTEN=0.0.0.0:8080 \
    ARTEMIS_IMAGE_PROBE_LISTEN=0.0.0.0:8081 \
    ARTEMIS_IMAGE_DATA_DIR=/data/node \
    ARTEMIS_IMAGE_LOG_FORMAT=json
# Clients, probes and metrics, other members.
EXPOSE 8080 8081 9080
# Alive, not ready: a member that waits for the others must not be restarted. Imports are most of this check's cost, so
# it skips site and uses only socket. A host in bytes needs no IDNA codec. It cannot see a settings file, so change
# the probe port only with ARTEMIS_PROBE_LISTEN.
HEALTHCHECK --interval=10s --timeout=3s --start-period=30s \
    CMD ["python", "-I", "-S", "-c", "import os, socket; \
host, _, port = (os.environb.get(b'ARTEMIS_PROBE_LISTEN') or b'127.0.0.1:8081').rpartition(b':'); \
host = {b'0.0.0.0': b'127.0.0.1', b'[::]': b'[::1]'}.get(host, host); \
s = socket.create_connection((host.strip(b'[]'), int(port)), 2); \
s.sendall(b'GET /livez HTTP/1.1\\r\\nHost: %s:%s\\r\\nConnection: close\\r\\n\\r\\n' % (host, port)); \
raise SystemExit(s.makefile('rb').read().split()[1:2] != [b'200'])"]
ENTRYPOINT ["artemis-node"]
