"""The files for systemd, containers and Kubernetes: each starts members that fit together."""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import threading
import time
import tomllib
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from artemis.api.config.settings import Config
from artemis.api.config.sources import load
from jepsen_lite.cluster import free_ports
from tests.support.image import health_check, image_environment, instructions
from tests.support.paths import ROOT
from tools import manifests

CONFIGS = ROOT / "configs"
KUBERNETES = "1.31"
IMAGE_USER = 10001
DEADLINE_S = 60


def documents(name: str) -> list[Any]:
    return list(yaml.safe_load_all((CONFIGS / name).read_text("utf-8")))


def assert_they_find_each_other(members: list[Config], hosts: list[str]) -> None:
    """``hosts``: the names by which the members are reached, in the same order."""
    assert len({config.advertise for config in members}) == len(members) == 3
    for config, host in zip(members, hosts, strict=True):
        assert config.raft_listen is not None
        assert config.peers == members[0].peers
        assert config.peers[config.node_id] == f"{host}:{config.raft_listen.port}"
        assert config.data_dir.is_relative_to("/data")


@pytest.mark.parametrize("hold", ["", "0.10.0"])
def test_the_members_of_the_compose_file_find_each_other(hold) -> None:
    (project,) = documents("compose.yml")
    services = project["services"]
    for service in services.values():
        variables = service["environment"].items()
        service["environment"] = {name: value.replace("${ARTEMIS_UPGRADE_HOLD:-}", hold) for name, value in variables}
    members = [load({}, {**image_environment(), **service["environment"]}) for service in services.values()]
    assert_they_find_each_other(members, list(services))
    for config, (name, service) in zip(members, services.items(), strict=True):
        assert service["ports"] == [f"127.0.0.1:{config.advertise.address.port}:{config.listen.port}"]
        assert service["volumes"] == [f"{name}:/data"]
        assert config.upgrade_hold == hold


@pytest.mark.parametrize("name", ["services.yaml", "members.yaml"])
def test_kubernetes_knows_every_field(name: str) -> None:
    for document in documents(f"kubernetes/{name}"):
        kubernetes_validate.validate(document, KUBERNETES, strict=True)


def test_the_members_in_kubernetes_find_each_other() -> None:
    (members,), (_, _, headless) = documents("kubernetes/members.yaml"), documents("kubernetes/services.yaml")
    spec = members["spec"]["template"]["spec"]
    (container,) = spec["containers"]
    names = [f"{members['metadata']['name']}-{number}" for number in range(members["spec"]["replicas"])]
    configs = []
    for pod in names:
        given = {"metadata.name": pod, "metadata.namespace": "artemis"}
        environ = image_environment() | {"ARTEMIS_ACCESS": "enforce"}
        for each in container["env"]:
            value = each["value"] if "value" in each else given[each["valueFrom"]["fieldRef"]["fieldPath"]]
            environ[each["name"]] = re.sub(r"\$\((\w+)\)", r"{\1}", value).format_map(environ)
        configs.append(load({}, environ))
    service = headless["metadata"]["name"]
    assert members["spec"]["serviceName"] == service
    assert headless["spec"]["publishNotReadyAddresses"] is True
    assert_they_find_each_other(configs, [f"{pod}.{service}" for pod in names])
    (config, *_) = configs
    assert config.http.probe_listen is not None
    assert config.raft_listen is not None
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    assert ports == {
        "http": config.listen.port,
        "probes": config.http.probe_listen.port,
        "raft": config.raft_listen.port,
    }
    assert spec["terminationGracePeriodSeconds"] > config.shutdown_timeout_s + 5
    assert spec["securityContext"]["runAsUser"] == IMAGE_USER


def test_the_chart_and_the_manifests_have_the_version_of_the_package() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    (chart,), (kustomization,) = documents("helm/artemis/Chart.yaml"), documents("kubernetes/kustomization.yaml")
    assert {chart["version"], chart["appVersion"], kustomization["images"][0]["newTag"]} == {version}


def test_the_copy_of_the_default_values_is_current() -> None:
    assert (manifests.CHART / "defaults.json").read_text("utf-8") == manifests.defaults(), "make manifests"


def test_any_uid_with_group_0_may_write_the_data_of_the_image() -> None:
    (step,) = (rest.split() for name, rest in instructions() if name == "RUN" and rest.endswith(" /data"))
    options = dict(each.split("=") for each in step if "=" in each)
    assert (options["--owner"], options["--group"]) == (str(IMAGE_USER), "0")
    assert int(options["--mode"], 8) & 0o772 == 0o770


@pytest.mark.sample(1)
@pytest.mark.parametrize(("status", "exit_code"), [(200, 0), (503, 1)])
def test_the_health_check_ignores_proxy_variables(status: int, exit_code: int) -> None:
    class Probes(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response_only(status if self.path == "/livez" else 404)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Probes) as server:
        server.timeout = DEADLINE_S
        (serving := threading.Thread(target=server.handle_request)).start()
        proxy = f"http://127.0.0.1:{free_ports(1)[0]}"
        environ = {"ARTEMIS_PROBE_LISTEN": f"0.0.0.0:{server.server_port}", "http_proxy": proxy, "HTTP_PROXY": proxy}
        done = subprocess.run([sys.executable, *health_check()[1:]], env=environ, capture_output=True, check=False)
        serving.join()
    assert (done.returncode, done.stderr) == (exit_code, b"")


@pytest.mark.needs(address="::1")
@pytest.mark.parametrize(
    ("host", "response", "exit_code"),
    [("[::]", b"HTTP/1.1 200 OK\r\n\r\n", 0), ("[::1]", b"HTTP/1.1 200 OK\r\n\r\n", 0), ("[::1]", b"", 1)],
)
def test_the_health_check_works_with_ipv6_and_imports_little(host: str, response: bytes, exit_code: int) -> None:
    with socket.create_server(("::1", 0), family=socket.AF_INET6) as server:
        server.settimeout(DEADLINE_S)
        environ = {"ARTEMIS_PROBE_LISTEN": f"{host}:{server.getsockname()[1]}"}
        command = [sys.executable, "-X", "importtime", *health_check()[1:]]
        with subprocess.Popen(command, env=environ, stderr=subprocess.PIPE, text=True) as check:
            with server.accept()[0] as connection:
                assert connection.recv(1024).startswith(b"GET /livez HTTP/1.1\r\n")
                connection.sendall(response)
            imported = set(check.communicate()[1].split())
    assert check.returncode == exit_code
    assert imported & {"socket", "site", "http", "re", "encodings.idna"} == {"socket"}


@pytest.mark.needs("systemd-analyze")
def test_systemd_knows_every_setting_of_the_unit(tmp_path: Path) -> None:
    text = (CONFIGS / "artemis.service").read_text("utf-8")
    unit = tmp_path / "artemis.service"
    (tmp_path / "bin").symlink_to(Path(sys.executable).parent)  # whose own path may have spaces
    unit.write_text(text.replace("/opt/artemis/bin/", f"{tmp_path}/bin/"), encoding="utf-8")
    found = subprocess.run(["systemd-analyze", "verify", "--man=no", unit], capture_output=True, text=True, check=False)
    assert (found.returncode, found.stderr) == (0, "")


def test_the_unit_turns_off_the_rate_limit_of_journald() -> None:
    settings = dict(re.findall(r"(?m)^(\w+)=(.*)$", (CONFIGS / "artemis.service").read_text("utf-8")))
    assert settings["LogRateLimitIntervalSec"] == "0"
    # For versions that ignore the 0. journald multiplies the burst by log2(free bytes) - 16, in 32 bits.
    assert 10**8 <= int(settings["LogRateLimitBurst"]) < 2**32 // (50 - 16)


@pytest.mark.slow
def test_the_steps_of_the_dockerfile_make_a_node_that_passes_its_health_check(
    tmp_path: Path, package_index: dict[str, str]
) -> None:
    """Without Docker: the paths of the image lie in a folder, and the base image is this environment's Python."""
    ignored = (ROOT / ".dockerignore").read_text("utf-8").replace("**/", "").split()
    shutil.copytree(ROOT, tmp_path / "source", symlinks=True, ignore=shutil.ignore_patterns(*ignored))

    def inside(text: str) -> str:
        return re.sub(r"(?<![\w./])/(?=(source|opt|data)\b)", f"{tmp_path}/", text)

    steps = instructions()
    environ = {**os.environ, **package_index, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    directory = tmp_path
    for name, rest in steps:
        if name == "WORKDIR":
            directory = Path(inside(rest))
        elif name == "RUN":
            step = inside(rest if os.geteuid() == 0 else re.sub(r"--(owner|group)=\S+", "", rest))
            if "compileall" in step:  # leave this machine's standard library alone
                step = f"PYTHONPYCACHEPREFIX=../bytecode {step}"
            done = subprocess.run(
                step, shell=True, cwd=directory, env=environ, capture_output=True, text=True, check=False
            )
            if "error sending request" in done.stderr or "dns error" in done.stderr:
                pytest.skip("no package index is reachable")
            assert done.returncode == 0, done.stderr
    assert any((tmp_path / "bytecode").rglob("asyncio/base_events.*.pyc"))
    assert ("USER", f"{IMAGE_USER}:{IMAGE_USER}") in steps

    listen, probes = free_ports(2)
    environ = {key: inside(value).replace("$PATH", os.environ["PATH"]) for key, value in image_environment().items()}
    environ |= {"ARTEMIS_ADVERTISE": "http://localhost:8080", "ARTEMIS_ACCESS": "enforce"}
    (start,) = (json.loads(rest) for name, rest in steps if name == "ENTRYPOINT")
    environ |= {"ARTEMIS_LISTEN": f"127.0.0.1:{listen}", "ARTEMIS_PROBE_LISTEN": f"127.0.0.1:{probes}"}
    program = shutil.which(start[0], path=environ["PATH"])
    assert program is not None
    assert program.startswith(str(tmp_path))
    sync = Path(program).with_name("artemis-kubernetes")
    assert subprocess.run([sync, "--version"], env=environ, capture_output=True, check=False).returncode == 0
    with subprocess.Popen([program], env=environ, cwd=tmp_path / "data", stderr=subprocess.DEVNULL) as node:
        try:
            deadline = time.monotonic() + DEADLINE_S
            while subprocess.run(health_check(), env=environ, capture_output=True, check=False).returncode != 0:
                assert node.poll() is None
                assert time.monotonic() < deadline
        finally:
            node.kill()
