"""A real Kubernetes control plane on loopback, for tests and benchmarks. ``.ci/install`` installs its programs.

There is no kubelet, so no container starts. The addresses of pods and Services are data: nothing connects to them.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import ssl
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import httpx
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.process import NodeProcess
from jepsen_lite.reaper import Reaper

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "helm")
CONTROLLERS = (
    "endpointslice-controller",
    "garbage-collector-controller",
    "persistentvolumeclaim-protection-controller",
    "serviceaccount-controller",
    "statefulset-controller",
)
READY_S = 180.0

_GROUPS = {
    "endpointslices": "/apis/discovery.k8s.io/v1",
    "deployments": "/apis/apps/v1",
    "statefulsets": "/apis/apps/v1",
    "poddisruptionbudgets": "/apis/policy/v1",
    "selfsubjectrulesreviews": "/apis/authorization.k8s.io/v1",
}

Json = dict[str, Any]


def missing_programs() -> list[str]:
    return [name for name in PROGRAMS if shutil.which(name) is None]


def path_of(namespace: str | None, resource: str) -> str:
    """Return the API path of a resource such as ``pods`` or ``pods/web-0/status``."""
    group = _GROUPS.get(resource.partition("/")[0], "/api/v1")
    return f"{group}/namespaces/{namespace}/{resource}" if namespace else f"{group}/{resource}"


class ControlPlane:
    """etcd, the API server and the controller manager. Use it in a ``with`` statement."""

    def __init__(self, directory: Path, service_range: str = "198.51.100.0/24") -> None:
        self.directory = directory
        etcd_port, peer_port, api_port = free_ports(3)
        self.url = f"https://{HOST}:{api_port}"
        self._token = secrets.token_hex(16)
        self._certificate = directory / "certs" / "apiserver.crt"
        self.kubeconfig = self.kubeconfig_for("admin", self._token)
        etcd, peer = f"http://{HOST}:{etcd_port}", f"http://{HOST}:{peer_port}"
        self._etcd = self._process(
            "etcd",
            f"--data-dir={directory / 'etcd'}",
            f"--listen-client-urls={etcd}",
            f"--advertise-client-urls={etcd}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster=default={peer}",
        )
        self.api_server = self._process(
            "kube-apiserver",
            f"--etcd-servers={etcd}",
            f"--bind-address={HOST}",
            f"--secure-port={api_port}",
            f"--advertise-address={HOST}",
            "--endpoint-reconciler-type=none",
            f"--cert-dir={self._certificate.parent}",
            f"--token-auth-file={directory / 'tokens.csv'}",
            "--authorization-mode=RBAC",
            f"--service-account-issuer={self.url}",
            f"--service-account-key-file={directory / 'accounts.key'}",
            f"--service-account-signing-key-file={directory / 'accounts.key'}",
            f"--service-cluster-ip-range={service_range}",
        )
        self.controllers = self._process(
            "kube-controller-manager",
            f"--kubeconfig={self.kubeconfig}",
            "--secure-port=0",
            "--leader-elect=false",
            f"--controllers={','.join(CONTROLLERS)}",
        )
        self._http: httpx.Client | None = None

    def _process(self, program: str, *flags: str) -> NodeProcess:
        return NodeProcess(program, [program, *flags], self.directory / f"{program}.log", {})

    def __enter__(self) -> ControlPlane:
        key = rsa.generate_private_key(65_537, 2048).private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        )
        (self.directory / "accounts.key").write_bytes(key)
        (self.directory / "tokens.csv").write_text(f"{self._token},admin,1,system:masters\n", encoding="utf-8")
        self.reaper = Reaper()
        try:
            self._etcd.start(self.reaper)
            self.start_api_server()
            self.controllers.start(self.reaper)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for process in (self.controllers, self.api_server, self._etcd):
            process.strike()
            process.reap()
        self.reaper.close()
        if self._http is not None:
            self._http.close()

    def start_api_server(self) -> None:
        """Start the API server, or start it again after it was killed, and wait until it is ready."""
        self.api_server.start(self.reaper)
        self.api_server.wait_until(self._is_ready, "is ready", READY_S)

    def restart_controllers(self) -> None:
        """Restart the controller manager, to skip its backoff of up to a minute after an outage of the API server."""
        self.controllers.strike()
        self.controllers.reap()
        self.controllers.start(self.reaper)

    def _is_ready(self) -> bool:
        try:
            return self.http.get("/readyz").is_success
        except (OSError, httpx.TransportError):  # the server writes its certificate when it starts
            return False

    @property
    def http(self) -> httpx.Client:
        """A client with all permissions."""
        if self._http is None:
            self._http = httpx.Client(
                base_url=self.url,
                verify=ssl.create_default_context(cafile=self._certificate),
                headers={"authorization": f"Bearer {self._token}"},
                timeout=60,
                trust_env=False,
            )
        return self._http

    def kubeconfig_for(self, user: str, token: str) -> Path:
        """Write a kubeconfig with this token."""
        cluster = {"server": self.url, "certificate-authority": str(self._certificate)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": user, "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": user}}],
            "current-context": "test",
        }
        path = self.directory / f"{user}.kubeconfig"
        path.touch(0o600)
        path.write_text(json.dumps(config), encoding="utf-8")
        return path

    def run(self, *command: str | Path) -> subprocess.CompletedProcess[str]:
        """Run ``helm`` or ``kubectl`` against this control plane, without the configuration of the user."""
        home = str(self.directory)
        environment = {"PATH": os.environ["PATH"], "HOME": home, "KUBECONFIG": str(self.kubeconfig)}
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=READY_S, check=False)

    def get(self, namespace: str | None, resource: str, **query: str) -> Json:
        return _content(self.http.get(path_of(namespace, resource), params=query))

    def create(self, namespace: str | None, resource: str, body: Mapping[str, object]) -> Json:
        return _content(self.http.post(path_of(namespace, resource), json=body))

    def patch(self, namespace: str | None, resource: str, body: Mapping[str, object]) -> Json:
        headers = {"content-type": "application/merge-patch+json"}
        return _content(self.http.patch(path_of(namespace, resource), content=json.dumps(body), headers=headers))

    def delete(self, namespace: str | None, resource: str, *, at_once: bool = True) -> Json:
        """Delete an object. Unless ``at_once``, a pod on a node stays terminating."""
        query = {"gracePeriodSeconds": 0} if at_once else {}
        return _content(self.http.delete(path_of(namespace, resource), params=query))

    def create_namespace(self, name: str, labels: Mapping[str, str] | None = None) -> str:
        """Create a namespace, and wait for the service account without which it accepts no pods."""
        self.create(None, "namespaces", {"metadata": {"name": name, "labels": labels}})
        self.controllers.wait_until(lambda: self.get(name, "serviceaccounts")["items"], "creates an account", READY_S)
        return name


def _content(response: httpx.Response) -> Json:
    if response.is_error:
        raise RuntimeError(f"{response.request.method} {response.url.path}: {response.text}")
    content: Json = response.json()
    return content
