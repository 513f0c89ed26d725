"""Runs the pods of the chart as real processes, with the variables, arguments and Secrets of their specification.

It stands in for scheduler, kubelet and cluster DNS; the real StatefulSet controller creates and deletes the pods. Each
pod gets a loopback address in place of 0.0.0.0, and a directory in place of each volume. A mount namespace gives it an
/etc/hosts with the names of the cluster, and no other name service.
"""

import base64
import random
import re
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import httpx

from jepsen_lite.process import NodeProcess
from tests.kubernetes.workloads import NODE
from tests.support.image import image_environment

BIN = Path(sys.executable).parent
UNSHARE = ("unshare", "--user", "--map-root-user", "--mount")
WITH_NAMES = 'mount --bind "$0/hosts" /etc/hosts && mount --bind "$0/nsswitch.conf" /etc/nsswitch.conf && exec "$@"'
SETTLE_S = 180
LONG_AGO = "2020-01-01T00:00:00Z"
"""Reported as the time at which a pod became ready. The controller then skips ``minReadySeconds``."""


def is_supported():
    return subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode == 0


def expand(text, variables):
    """Replace $(NAME) and $$ as Kubernetes does."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda match: variables.get(match[1], match[0]) if match[1] else "$", text)


def environment_of(container, fields):
    """Return the variables of a container. ``fields`` has the values of the downward API."""
    variables = {}
    for each in container.get("env", ()):
        is_literal = "value" in each
        value = expand(each["value"], variables) if is_literal else fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
        variables[each["name"]] = value
    return image_environment() | variables


@dataclass
class Container:
    ip: str
    process: NodeProcess
    paths: dict[str, Path]
    is_ready: bool = False


class Kubelet:
    def __init__(self, namespace, directory):
        self.namespace = namespace
        self.plane = namespace.plane
        self.directory = directory
        self.containers = {}
        self.stopped = []
        self.on_stopped = lambda: None
        """Called when pods have stopped, and before the controller can replace them."""
        self._network = f"127.{random.randrange(1, 255)}.{random.randrange(255)}"
        self._hosts = count(1)
        self.http = httpx.Client(verify=False, timeout=10, trust_env=False)
        (directory / "nsswitch.conf").write_text("hosts: files\npasswd: files\ngroup: files\n")
        (directory / "hosts").write_text("")

    def close(self):
        for container in self.containers.values():
            container.process.strike()
            container.process.reap()
        self.http.close()

    def settle(self, replicas, unready=frozenset()):
        """Act until the StatefulSet has this many pods of its current template, and all but ``unready`` are ready."""
        deadline = time.monotonic() + SETTLE_S
        while True:
            found = self.plane.get(self.namespace.name, "statefulsets/artemis")
            pods = self.step()
            revision = found.get("status", {}).get("updateRevision")
            current = [pod for pod in pods if pod["metadata"]["labels"]["controller-revision-hash"] == revision]
            is_observed = found.get("status", {}).get("observedGeneration") == found["metadata"]["generation"]
            is_ready = {name for name, each in self.containers.items() if not each.is_ready} == unready
            if is_observed and is_ready and len(current) == len(pods) == replicas:
                return
            logs = "\n".join(f"{name}:\n{each.process.log_tail(8)}" for name, each in self.containers.items())
            assert time.monotonic() < deadline, logs
            time.sleep(0.2)

    def step(self):
        """Stop the pods that are deleted, start new ones, and report readiness. Return the pods that remain."""
        pods = self.namespace.items("pods")
        if deleted := [name for name, pod in pods.items() if "deletionTimestamp" in pod["metadata"]]:
            for name in deleted:
                process = self.containers.pop(name).process
                if process.state == "running":
                    assert process.terminate(pods[name]["spec"]["terminationGracePeriodSeconds"]) == 0
                process.reap()
                del pods[name]
            self.stopped += deleted
            self.on_stopped()
            for name in deleted:
                self.plane.delete(self.namespace.name, f"pods/{name}")
        for name, pod in pods.items():
            if name not in self.containers:
                binding = {"metadata": {"name": name}, "target": {"kind": "Node", "name": NODE}}
                self.plane.create(self.namespace.name, f"pods/{name}/binding", binding)
                self.start(name, pod["spec"])
            container = self.containers[name]
            if (is_ready := self.probe(name)) != container.is_ready:
                container.is_ready = is_ready
                # Without podIP: Kubernetes would put it into a slice, and allows no loopback address there.
                self.namespace.set_status(name, is_ready, LONG_AGO)
        return list(pods.values())

    def probe(self, name):
        with suppress(httpx.TransportError):
            return self.http.get(f"http://{self.containers[name].ip}:8081/readyz").is_success
        return False

    def start(self, name, spec, replace=None):
        """Start a pod at a new address. ``replace`` maps arguments to others."""
        (container,) = spec["containers"]
        ip = f"{self._network}.{next(self._hosts)}"
        volumes = {volume["name"]: volume for volume in spec.get("volumes", ())}
        paths = {
            mount["mountPath"]: self._mount(name, volumes[mount["name"]])
            for mount in container["volumeMounts"]
            if mount["name"] in volumes
        }
        fields = {"metadata.name": name, "metadata.namespace": self.namespace.name, "status.podIP": ip}
        variables = environment_of(container, fields)
        del variables["PATH"]
        program, *arguments = [*container.get("command", ["artemis-node"]), *container.get("args", ())]
        arguments = [(replace or {}).get(each, expand(each, variables)) for each in arguments]
        command = self._command(program, arguments, ip, paths)
        environment = {key: _localized(value, ip, paths) for key, value in variables.items()}
        process = NodeProcess(name, command, self.directory / f"{name}.log", environment)
        self.containers[name] = Container(ip, process, paths)
        self._write_hosts()
        process.start(self.plane.reaper)

    def exec(self, name, program, *arguments):
        """Like ``kubectl exec``. Returns the standard output."""
        container = self.containers[name]
        environment = container.process.environment | {"ARTEMIS_SERVERS": f"http://{container.ip}:8080"}
        command = self._command(program, [*arguments, "--timeout=60s"], container.ip, container.paths)
        done = subprocess.run(
            command,
            env=environment | {"PATH": "/usr/bin:/bin"},
            capture_output=True,
            text=True,
            timeout=SETTLE_S,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def wipe(self, claim):
        shutil.rmtree(self.directory / claim)

    def _command(self, program, arguments, ip, paths):
        arguments = [_localized(each, ip, paths) for each in arguments]
        return [*UNSHARE, "sh", "-c", WITH_NAMES, str(self.directory), str(BIN / program), *arguments]

    def _mount(self, pod, volume):
        claim = volume.get("persistentVolumeClaim", {}).get("claimName")
        path = self.directory / (claim or f"{pod}-{volume['name']}")
        path.mkdir(exist_ok=True)
        if secret := volume.get("secret"):
            data = self.plane.get(self.namespace.name, f"secrets/{secret['secretName']}")["data"]
            for item in secret.get("items") or [{"key": key, "path": key} for key in data]:
                (path / item["path"]).touch(0o600)
                (path / item["path"]).write_bytes(base64.b64decode(data[item["key"]]))
        return path

    def _write_hosts(self):
        members = {name: each.ip for name, each in self.containers.items() if re.fullmatch(r"artemis-\d", name)}
        lines = [
            f"{ip} {name}.artemis-members {name}.artemis-members.{self.namespace}.svc" for name, ip in members.items()
        ]
        lines += [f"{ip} artemis.{self.namespace}.svc" for ip in members.values()]
        with (self.directory / "hosts").open("r+") as hosts:  # never truncated, because running processes read it
            hosts.write("\n".join(lines).ljust(4095) + "\n")


def _localized(text, ip, paths):
    """Translate a variable or argument from the container to this machine."""
    for mount, path in paths.items():
        text = re.sub(f"(^|=){mount}/", rf"\g<1>{path}/", text)
    return text.replace("0.0.0.0:", f"{ip}:")
