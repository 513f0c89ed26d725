"""Runs the pods of the chart as real processes, with the variables, arguments and Secrets of their specification.

It stands in for scheduler, kubelet, kube-proxy and cluster DNS; the real StatefulSet controller creates and deletes the
pods. Each pod gets a loopback address in place of 0.0.0.0, and a directory in place of each volume. A mount namespace
gives it an /etc/hosts with the names of the cluster, and no other name service.
"""

import base64
import math
import random
import re
import shlex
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
from tests.support.image import DOCKERFILE, image_environment

BIN = Path(sys.executable).parent
UNSHARE = ("unshare", "--user", "--map-root-user", "--mount")
WITH_NAMES = 'mount --bind "$0/hosts" /etc/hosts && mount --bind "$0/nsswitch.conf" /etc/nsswitch.conf && exec "$@"'
SETTLE_S = 180
PROXY_LAG_S = 1.0
"""How long a Service keeps sending connections to a pod that is being deleted."""
LONG_AGO = "2020-01-01T00:00:00Z"
"""Reported as the time at which a pod became ready. The controller then skips ``minReadySeconds``."""


def is_supported():
    return subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode == 0


def expand(text, variables):
    """Replace $(NAME) and $$ as Kubernetes does."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda match: variables.get(match[1], match[0]) if match[1] else "$", text)


def environment_of(container, fields, dockerfile=DOCKERFILE):
    """Return the variables of a container. ``fields`` has the values of the downward API."""
    variables = {}
    for each in container.get("env", ()):
        is_literal = "value" in each
        value = expand(each["value"], variables) if is_literal else fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
        variables[each["name"]] = value
    return image_environment(dockerfile) | variables


@dataclass
class Container:
    ip: str
    process: NodeProcess
    paths: dict[str, Path]
    spec: dict
    is_ready: bool = False
    leaves_service_at: float = math.inf


class Kubelet:
    def __init__(self, namespace, directory):
        self.namespace = namespace
        self.plane = namespace.plane
        self.directory = directory
        self.containers = {}
        self.stopped = []
        self.on_stopped = lambda: None
        """Called when pods have stopped, and before the controller can replace them."""
        self.programs = {}
        """The directory with the programs of an image. Other images have those of this environment."""
        self.runs_hooks = False
        """Whether preStop runs. It only matters to clients of ``endpoints``, and takes time."""
        self._started = []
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
                spec = pods.pop(name)["spec"]
                if name in self.containers:
                    self._stop(self.containers.pop(name), spec["terminationGracePeriodSeconds"])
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

    def endpoints(self):
        """Return the addresses to which the Service sends new connections. Any thread may call it."""
        return [each.ip for each in self._started if each.is_ready and time.monotonic() < each.leaves_service_at]

    def probe(self, name):
        container = self.containers[name]
        path = container.spec["readinessProbe"]["httpGet"]["path"]
        with suppress(httpx.TransportError):
            return self.http.get(f"http://{container.ip}:8081{path}").is_success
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
        release_programs = self.programs.get(container["image"])
        dockerfile = DOCKERFILE if release_programs is None else release_programs.with_name("source") / "Dockerfile"
        variables = environment_of(container, fields, dockerfile)
        del variables["PATH"]
        program, *arguments = [*container.get("command", ["artemis-node"]), *container.get("args", ())]
        arguments = [(replace or {}).get(each, expand(each, variables)) for each in arguments]
        command = self._command(container["image"], program, arguments, ip, paths)
        environment = {key: _localized(value, ip, paths) for key, value in variables.items()}
        process = NodeProcess(name, command, self.directory / f"{name}.log", environment)
        self.containers[name] = Container(ip, process, paths, container)
        self._started.append(self.containers[name])
        self._write_hosts()
        process.start(self.plane.reaper)

    def exec(self, name, *command):
        """Like ``kubectl exec``. Returns the standard output."""
        return self.shell(f"kubectl -n {self.namespace} exec {name} -- {shlex.join(command)}")

    def shell(self, line):
        """Run a pipeline of ``kubectl exec`` commands, and return its standard output."""

        def in_pod(match):
            container, (program, *arguments) = self.containers[match[2]], shlex.split(match[3])
            # In a real pod, the command's default of 127.0.0.1 is the pod.
            variables = {"ARTEMIS_SERVERS": f"http://{container.ip}:8080", **container.process.environment}
            arguments = ["--timeout=60s", *arguments] if program == "artemis" else arguments
            command = self._command(container.spec["image"], program, arguments, container.ip, container.paths)
            words = ["env", *(f"{key}={value}" for key, value in variables.items()), *command]
            return shlex.join(words) + (" " if match[1] else " </dev/null ")

        script = re.sub(r"kubectl -n \S+ exec (-i )?(\S+) -- ([^|<>]+)", in_pod, line)
        done = subprocess.run(
            ["bash", "-o", "pipefail", "-c", script],
            cwd=self.directory,
            env={"PATH": "/usr/bin:/bin"},
            capture_output=True,
            text=True,
            timeout=SETTLE_S,
            check=False,
        )
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout

    def wipe(self, claim):
        shutil.rmtree(self.directory / claim)

    def _stop(self, container, grace_s):
        container.leaves_service_at = time.monotonic() + PROXY_LAG_S
        if container.process.state == "running":
            if self.runs_hooks and (hook := container.spec.get("lifecycle", {}).get("preStop")):
                subprocess.run(hook["exec"]["command"], check=True, timeout=grace_s)
            exit_code = container.process.terminate(grace_s)
            assert exit_code == 0, f"{container.process.node_id}: {exit_code}\n{container.process.log_tail()}"
        container.process.reap()

    def _command(self, image, program, arguments, ip, paths):
        arguments = [_localized(each, ip, paths) for each in arguments]
        program = str(self.programs.get(image, BIN) / program) if program.startswith("artemis") else program
        return [*UNSHARE, "sh", "-c", WITH_NAMES, str(self.directory), program, *arguments]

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
            f"{ip} {name} {name}.artemis-members {name}.artemis-members.{self.namespace}.svc"
            for name, ip in members.items()
        ]
        lines += [f"{ip} artemis.{self.namespace}.svc" for ip in members.values()]
        with (self.directory / "hosts").open("r+") as hosts:  # never truncated, because running processes read it
            hosts.write("\n".join(lines).ljust(4095) + "\n")


def _localized(text, ip, paths):
    """Translate a variable or argument from the container to this machine."""
    for mount, path in paths.items():
        text = re.sub(f"(^|[=,]){mount}(?=/|$)", rf"\g<1>{path}", text)
    return text.replace("0.0.0.0:", f"{ip}:")
