"""A client program, and configuration files of the Java and Rust servers."""

TWO_WORKERS = """
import sys, time
from artemis.client import ArtemisClient, Instance

worker = Instance(service_id="workers", instance_id="web", url="http://127.0.0.1:9000/")
with ArtemisClient([sys.argv[1]]) as first:
    first.register(worker, ttl_ms=3000)
    with ArtemisClient([sys.argv[1]]) as second:
        second.register(worker, ttl_ms=3000)
        time.sleep(3)  # a whole TTL, so the first worker's renewals meet the second one's registration
    deadline = time.monotonic() + 30
    while not first.lookup("workers").instances:
        assert time.monotonic() < deadline, "the instance is gone while its first worker runs"
        time.sleep(0.05)
"""
JAVA_PROPERTIES = """\
region.id=local
zone.id=z1
artemis.service.registry.allow-from-other-zone=TRUE
artemis.service.discovery.allow-from-other-zone=TRUE
artemis.service.registry.instance.lease-manager.lease.ttl=30000
some.unknown.key=1
"""
RUST = """\
[server]
node_id = "node1"
listen_addr = "127.0.0.1:8080"
peer_port = 9090
region = "local"
zone = "zone1"
[cluster]
enabled = true
peers = ["127.0.0.1:8081", "http://127.0.0.1:8082"]
[replication]
enabled = true
[lease]
ttl_secs = 120
cleanup_interval_secs = 60
[logging]
level = "warn"
format = "pretty"
"""
