"""Spring Cloud programs from ``tests/spring``: the real Eureka server, and applications that use a registry.

``python -m tests.support.spring`` downloads and compiles them all. Builds are cached in the virtual environment.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import httpx

from jepsen_lite.process import NodeProcess
from jepsen_lite.reaper import Reaper
from tests.support.environment import require

PROJECT = Path(__file__).parents[1] / "spring"
MAIN_CLASSES = {
    "eureka-server": "EurekaServer",
    "eureka-client": "Application",
    "consul-client": "Application",
    "consul-config": "Configured",
}
"""The main class of each Maven profile."""
HOST = "127.0.0.1"
QUICK = (
    "-XX:TieredStopAtLevel=1",
    "-XX:+UseSerialGC",
    "-Xshare:auto",
    "-XX:+UnlockDiagnosticVMOptions",
    "-XX:-BytecodeVerificationRemote",
)
BUILD_S = 900.0
START_S = 300.0
"""A start takes about 10 s of CPU time, and the machine may be busy."""

LOOPBACK = {
    "server.address": HOST,
    "spring.cloud.inetutils.ignored-interfaces": ".*",
    "spring.main.banner-mode": "off",
}
EUREKA_SERVER = {
    # Spring's server contacts AWS only if it runs in an ``Amazon`` data center, which is not the default.
    # No peers: the server takes the only URL for its own, and does not register or fetch.
    "eureka.instance.hostname": HOST,
    "eureka.client.register-with-eureka": "false",
    "eureka.client.fetch-registry": "false",
    # Every read shows the last write, and nothing changes by itself.
    "eureka.server.use-read-only-response-cache": "false",
    "eureka.server.enable-self-preservation": "false",
    "eureka.server.eviction-interval-timer-in-ms": "86400000",
    "eureka.server.wait-time-in-ms-when-sync-empty": "0",
    # The cache of a virtual address is not invalidated by every write that concerns it, so nothing may be cached.
    "eureka.server.response-cache-auto-expiration-in-seconds": "0",
    # A delta has every change, not only the last of each instance, so three minutes of a test would be megabytes.
    "eureka.server.retention-time-in-m-s-in-delta-queue": "5000",
    "eureka.server.delta-retention-timer-interval-in-ms": "1000",
    "eureka.dashboard.enabled": "false",
    "logging.level.root": "error",
}


def class_path(profile: str) -> str:
    """Build the program of a Maven profile, unless it is cached. Skips the test without Java or Maven."""
    return build(PROJECT, profile, MAIN_CLASSES[profile])


def build(project: Path, profile: str, main_class: str) -> str:
    """As ``class_path``, for a program in any folder with a ``pom.xml``."""
    require("java", "javac", "mvn")
    pom, source = project / "pom.xml", project / f"{main_class}.java"
    digest = hashlib.sha256(pom.read_bytes() + source.read_bytes()).hexdigest()[:12]
    directory = Path(sys.prefix) / "spring" / f"{profile}-{digest}"
    directory.mkdir(parents=True, exist_ok=True)
    libraries, built = directory / "libraries", directory / "class-path"
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # test workers share the cache
        if not (built.exists() and all(Path(part).exists() for part in built.read_text().split(":"))):
            maven = ["mvn", "-B", "-q", "-f", str(pom), f"-P{profile}", f"-Dmdep.outputFile={libraries}"]
            _run([*maven, "dependency:build-classpath"])
            path = f"{directory / 'classes'}:{libraries.read_text().strip()}"
            options = ["-proc:none", "--release", "17", "-d", str(directory / "classes"), "-cp", path]
            _run(["javac", *(f"-J{option}" for option in QUICK), *options, str(source)])
            built.write_text(path)
    return built.read_text()


def _run(command: list[str]) -> None:
    environment = {"MAVEN_OPTS": " ".join(QUICK), **os.environ}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=BUILD_S, check=False)
    assert done.returncode == 0, f"{command[0]} failed:\n{(done.stdout + done.stderr)[-2_000:]}"


class Program(NodeProcess):
    """A Spring Boot program on a loopback port. It can be paused, terminated and started again."""

    def __init__(
        self, profile: str, port: int, directory: Path, properties: Mapping[str, object], options: Sequence[str] = ()
    ) -> None:
        """``options`` are for the JVM."""
        settings = {**LOOPBACK, "server.port": port, **properties}
        java = ["java", "-Xmx256m", *QUICK, *options, f"-Djava.io.tmpdir={directory}", "-cp", class_path(profile)]
        command = [*java, MAIN_CLASSES[profile], *(f"--{name}={value}" for name, value in settings.items())]
        super().__init__(f"{profile}-{port}", command, directory / f"{profile}-{port}.log", {})
        self.port = port
        self.url = f"http://{HOST}:{port}"

    def wait_until_serving(self, path: str = "/") -> None:
        self.wait_until(lambda: httpx.get(self.url + path, timeout=30, verify=False).is_success, "serves", START_S)

    def instances(self, service: str) -> list[str]:
        """The sorted URLs of ``service``, as the application's discovery client knows them."""
        response = httpx.get(f"{self.url}/instances/{service}", timeout=30, trust_env=False, verify=False)
        assert response.is_success, response.text
        return response.json()


@contextlib.contextmanager
def running(
    profile: str, port: int, directory: Path, properties: Mapping[str, object], options: Sequence[str] = ()
) -> Iterator[Program]:
    """Start a program, and kill it at the end. Does not wait, so that several can start at once."""
    program, reaper = Program(profile, port, directory, properties, options), Reaper()
    program.start(reaper)
    try:
        yield program
    finally:
        program.strike()
        program.reap()
        reaper.close()


@contextlib.contextmanager
def eureka_server(port: int, directory: Path) -> Iterator[Program]:
    """A standalone Eureka server that is ready for requests below ``/eureka``."""
    own_url = {"eureka.client.service-url.defaultZone": f"http://{HOST}:{port}/eureka/"}
    with running("eureka-server", port, directory, EUREKA_SERVER | own_url) as server:
        server.wait_until_serving("/eureka/apps")
        yield server


if __name__ == "__main__":
    for name in MAIN_CLASSES:
        class_path(name)
