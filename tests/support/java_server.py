"""The real Java server 2.0.1 from Maven Central (``tests/java_server``), as one node without a database."""

import contextlib
import os
import subprocess
from pathlib import Path

import httpx

from jepsen_lite.process import NodeProcess
from jepsen_lite.reaper import Reaper
from tests.support.environment import require
from tests.support.spring import BUILD_S, QUICK, START_S

PROJECT = Path(__file__).parents[1] / "java_server"
REGION, ZONE = "lab", "zone1"
SETTINGS = {
    # Without peers and management, the server opens no outgoing connection.
    "artemis.management.enabled": "false",
    "region.id": REGION,
    "zone.id": ZONE,
    # These values match the configuration that the server ships with.
    "artemis.service.cluster.node.status.force-up": "true",
    "artemis.service.registry.allow-from-other-zone": "true",
    "artemis.service.discovery.allow-from-other-zone": "true",
    "artemis.service.registry.instance.lease-manager.clean-task.run-interval": "100",
    # The shortest TTL that the server allows. The default is 90 s.
    "artemis.service.registry.legacy-instance.lease-manager.lease.ttl": "10000",
    "server.address": "127.0.0.1",
    "spring.main.banner-mode": "off",
}


def _build(directory):
    require("java", "javac", "mvn")
    libraries, classes = directory / "libraries", directory / "classes"
    maven = [
        "mvn",
        "-B",
        "-q",
        "-f",
        PROJECT / "pom.xml",
        f"-Dmdep.outputFile={libraries}",
        "dependency:build-classpath",
    ]
    subprocess.run(maven, env={"MAVEN_OPTS": " ".join(QUICK), **os.environ}, timeout=BUILD_S, check=True)
    path = f"{classes}:{libraries.read_text().strip()}"
    javac = ["javac", *(f"-J{option}" for option in QUICK), "-proc:none", "--release", "11"]
    subprocess.run([*javac, "-d", classes, "-cp", path, PROJECT / "JavaServer.java"], timeout=BUILD_S, check=True)
    for name in "application.properties", "artemis.properties":
        (classes / name).touch()
    return path


@contextlib.contextmanager
def java_server(port, directory):
    """Yield the URL of a server that is ready."""
    settings = [f"-D{name}={value}" for name, value in (SETTINGS | {"server.port": port, "app.port": port}).items()]
    java = ["java", "-Xmx256m", *QUICK, f"-Djava.io.tmpdir={directory}", *settings, "-cp", _build(directory)]
    process, reaper = NodeProcess("java-server", [*java, "launcher.JavaServer"], directory / "server.log", {}), Reaper()
    url = f"http://127.0.0.1:{port}"
    process.start(reaper)
    try:
        process.wait_until(lambda: _is_up(url), "is up", START_S)
        yield url
    finally:
        process.strike()
        process.reap()
        reaper.close()


def _is_up(url):
    try:
        response = httpx.get(f"{url}/artemis/api/status/node.json", timeout=30, trust_env=False)
    except httpx.TransportError:
        return False
    return response.is_success and response.json()["nodeStatus"]["status"] == "up"
