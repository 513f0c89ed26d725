"""Runs the published SDK of the Java server in a separate JVM (``tests/java_sdk``)."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import subprocess
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import orjson

PROJECT = Path(__file__).parents[1] / "java_sdk"
RESOLVE_S = 120.0
"""Timeout for Maven to resolve the dependencies, which may include downloading them."""
CALL_S = 60.0
"""Timeout of one SDK call. The first call loads classes and connects, which is slow on a busy machine."""
LINE_BYTES_MAX = 16 * 1024 * 1024
# Keep the heap small and startup fast, because several JVMs run alongside a cluster.
QUICK = ("-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1")
JVM = ("-Xmx96m", *QUICK)
_CONNECTED = re.compile(r"connected to: ws://127\.0\.0\.1:(\d+)/artemis/websocket/(\w+)/")
_CLOSED = re.compile(r"WebSocketSession closed: CloseStatus\[code=(\d+)")
_ALARM = re.compile(r"^\S+ \[[^]]*\] (?:WARN|ERROR) (.*)$", re.MULTILINE)


class Unavailable(Exception):
    """Java or Maven is missing, or the SDK cannot be downloaded."""


def build(directory: Path) -> str:
    """Compile the driver program into ``directory``, and return its class path. Raises ``Unavailable``."""
    for program in ("java", "javac", "mvn"):
        if shutil.which(program) is None:
            raise Unavailable(f"{program} is not installed")
    listed = directory / "class-path"
    settings = (f"-Dsdk.output={directory / 'maven'}", f"-Dmdep.outputFile={listed}")
    resolve = ["mvn", "-B", "-q", "-f", str(PROJECT / "pom.xml"), *settings, "dependency:build-classpath"]
    environ = {"MAVEN_OPTS": " ".join(QUICK), **os.environ}
    try:
        offline = subprocess.run([*resolve, "-o"], env=environ, capture_output=True, timeout=RESOLVE_S, check=False)
        if offline.returncode:
            subprocess.run(resolve, env=environ, capture_output=True, timeout=RESOLVE_S, check=True)
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as exc:
        raise Unavailable(f"the artifacts of the SDK cannot be had: {(exc.stdout or b'')[-500:].decode()}") from exc
    classes = directory / "classes"
    libraries = listed.read_text().strip()
    sources = [str(one) for one in PROJECT.rglob("*.java")]
    options = ["-Xlint:all", "-Werror", "--release", "11", "-d", str(classes), "-cp", libraries]
    subprocess.run(["javac", *(f"-J{option}" for option in QUICK), *options, *sources], check=True)
    return f"{libraries}:{classes}"


@dataclass(frozen=True, slots=True)
class Event:
    """What a listener was told: the kind of change, and the instances of the service after it."""

    manager: str
    type: str
    ids: frozenset[str]


@dataclass(slots=True)
class Sdk:
    """One JVM. Calls go one after another; ``events`` grows meanwhile."""

    log_path: Path
    events: list[Event] = field(default_factory=list)
    _process: asyncio.subprocess.Process | None = None
    _answers: asyncio.Queue[dict[str, Any] | None] = field(default_factory=asyncio.Queue)

    async def open(self, manager: str, url: str, settings: dict[str, int]) -> None:
        await self._call("open", manager, settings={"service.domain.url": url, **settings})

    async def register(self, manager: str, instances: list[dict[str, Any]]) -> None:
        await self._call("register", manager, instances=instances)

    async def unregister(self, manager: str, instances: list[dict[str, Any]]) -> None:
        await self._call("unregister", manager, instances=instances)

    async def listen(self, manager: str, service: str) -> None:
        await self._call("listen", manager, service=service)

    async def service(self, manager: str, service: str) -> frozenset[str]:
        """The instances in the cache of the SDK."""
        return _ids((await self._call("service", manager, service=service))["service"])

    async def urls(self, manager: str, service: str) -> list[str]:
        """The sorted URLs of the instances in the SDK's cache that are up."""
        instances = (await self._call("service", manager, service=service))["service"]["instances"]
        return sorted(each["url"] for each in instances or () if each["status"] == "up")

    async def routes(self, manager: str, service: str) -> dict[str, dict[str, frozenset[str]]]:
        """The instances of each group, by route rule, as the SDK finds them."""
        rules = (await self._call("service", manager, service=service))["service"]["routeRules"]
        return {rule["routeId"]: {group["groupKey"]: _ids(group) for group in rule["groups"]} for rule in rules}

    async def weights(self, manager: str, service: str) -> dict[str, dict[frozenset[str], int]]:
        """By route rule, the weight of each group that has both a weight and instances, by these instances."""
        rules = (await self._call("service", manager, service=service))["service"]["routeRules"]
        return {
            rule["routeId"]: {_ids(each): each["weight"] for each in rule["groups"] if each["weight"] and _ids(each)}
            for rule in rules
        }

    def kill(self) -> None:
        assert self._process is not None
        self._process.kill()

    def ports(self, plane: str) -> list[int]:
        """Return the server port of each WebSocket so far, oldest first. ``plane``: ``registry`` or ``discovery``."""
        return [int(port) for port, found in _CONNECTED.findall(self._log()) if found == plane]

    def unexpected_alarms(self) -> list[str]:
        """The warnings and errors in the log that the SDK has not caused itself."""
        log = self._log()
        alarms = [alarm for alarm in _ALARM.findall(log) if not alarm.startswith(EXPECTED_ALARMS)]
        # At its start the SDK replaces its WebSocket, while another thread may send a heartbeat on the old one. Nodes
        # never close with 1000, so each such closure is the SDK's own, and explains at most one failed heartbeat.
        codes = _CLOSED.findall(log)
        if set(codes) == {"1000"} and alarms.count(FAILED_HEARTBEAT) <= len(codes):
            return [alarm for alarm in alarms if alarm != FAILED_HEARTBEAT]
        return alarms

    def _log(self) -> str:
        return self.log_path.read_text(errors="replace")

    async def _call(self, what: str, manager: str, **rest: object) -> dict[str, Any]:
        assert self._process is not None
        assert self._process.stdin is not None
        self._process.stdin.write(orjson.dumps({"do": what, "manager": manager, **rest}) + b"\n")
        async with asyncio.timeout(CALL_S):
            answer = await self._answers.get()
        assert answer is not None, f"the JVM ended:\n{self._log()[-3_000:]}"
        return answer

    async def _read(self, stream: asyncio.StreamReader) -> None:
        # A JVM that is killed may leave half a line.
        while (line := await stream.readline()).endswith(b"\n"):
            told = orjson.loads(line)
            if told["event"] == "done":
                self._answers.put_nowait(told)
            else:
                self.events.append(Event(told["manager"], told["type"], _ids(told["service"])))
        self._answers.put_nowait(None)

    @contextlib.asynccontextmanager
    async def running(self, class_path: str, region: str, zone: str) -> AsyncIterator[Sdk]:
        """Run the JVM for the duration of the block. If this process dies, the JVM exits on EOF of its stdin."""
        log = ("showDateTime=true", "dateTimeFormat=HH:mm:ss.SSS")
        properties = [f"-Dregion.id={region}", f"-Dzone.id={zone}"]
        properties += [f"-Dorg.slf4j.simpleLogger.{one}" for one in log]
        with self.log_path.open("wb") as errors:
            self._process = await asyncio.create_subprocess_exec(
                "java",
                *JVM,
                *properties,
                "-cp",
                class_path,
                "SdkDriver",
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                limit=LINE_BYTES_MAX,
            )
        assert self._process.stdout is not None
        reading = asyncio.ensure_future(self._read(self._process.stdout))
        try:
            yield self
        finally:
            if self._process.returncode is None:
                self._process.kill()
            await self._process.wait()
            await reading


def _ids(service: dict[str, Any]) -> frozenset[str]:
    return frozenset(one["instanceId"] for one in service["instances"] or ())


HURRIED = {
    "instance-registry.heartbeat-interval": 1_000,
    "instance-registry.instance-ttl": 6_000,
    "websocket-session.health-check.dynamic-scheduled-thread.run-interval": 250,
    # The SDK reconnects to a random node, even a dead one. With three nodes, its default of five attempts would all hit
    # the dead node once in 243 times.
    "websocket-session.reconnect-times.rate-limiter.default-rate-limit": 60,
}
"""The fastest settings that the SDK accepts. Its defaults are, in order, 5 s, 20 s, 1 s, and 5 reconnects per 20 s."""
FAILED_HEARTBEAT = "org.mydotey.artemis.client.registry.InstanceRegistry - send heartbeat failed."
EXPECTED_ALARMS = (
    "org.mydotey.scf.source.stringproperty.propertiesfile.PropertiesFileConfigurationSource - file not found",
    # Logged at startup, when the SDK treats its first heartbeat as overdue.
    "org.mydotey.artemis.client.registry.InstanceRegistry - heartbeat interval time is more than",
    # Logged on a slow machine, when the SDK tries to use a connection that it is still opening.
    "org.mydotey.artemis.client.websocket.WebSocketSessionContext - WebSocketSession is not available now",
)
