"""Node, commands and client work with the lowest version of each dependency that ``pyproject.toml`` allows."""

import http.client
import json
import sys
import tomllib

import dns.exception
import dns.message
import dns.query
import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from jepsen_lite.cluster import Cluster, free_ports
from jepsen_lite.waiting import until
from tests.releases import reads
from tests.releases.installation import Installation
from tests.releases.writes import Writer, instance
from tests.support import xds
from tests.support.sample_programs import JAVA_PROPERTIES, TWO_WORKERS
from tools.releases import ROOT, uv

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

PYPROJECT = ROOT / "pyproject.toml"


def install_lowest(directory, *extras):
    uv("venv", "--python", sys.executable, directory)
    install = ("pip", "install", "--python", directory)
    uv(*install, "--resolution=lowest-direct", *(f"--extra={extra}" for extra in extras), "--requirement", PYPROJECT)
    uv(*install, "--no-deps", ROOT)
    return Installation(directory / "bin")


@pytest.fixture(scope="module")
def lowest(tmp_path_factory):
    return install_lowest(tmp_path_factory.mktemp("lowest"), "server")


@pytest.fixture(scope="module")
def dns_port():
    return free_ports(1)[0]


@pytest.fixture(scope="module")
def node(lowest, dns_port, tmp_path_factory):
    flags = (f"--dns-listen=127.0.0.1:{dns_port}", "--readers=1")
    with lowest.node(tmp_path_factory.mktemp("node"), free_ports(2), *flags) as node:
        Writer(node).changes("orders", 1)
        yield node
    assert "Traceback" not in node.log_path.read_text()


@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="the oldest packages have no wheels for newer Pythons")
def test_each_lower_bound_can_be_installed(lowest):
    """A bound that another package overrules would never be tested."""
    project = tomllib.loads(PYPROJECT.read_text("utf-8"))["project"]
    bounds = {}
    for requirement in map(Requirement, project["dependencies"] + project["optional-dependencies"]["server"]):
        (bound,) = (each.version for each in requirement.specifier if each.operator in (">=", "=="))
        bounds[requirement.name] = Version(bound)
    code = "import sys, importlib.metadata as m; print(*map(m.version, sys.argv[1:]))"
    versions = lowest.run("python", "-c", code, *bounds).stdout.split()
    assert dict(zip(bounds, map(Version, versions), strict=True)) == bounds


def test_the_kubernetes_sync_loads_with_only_its_extra(tmp_path):
    """It imports a few modules of the server, which deptry checks only against the server's extra."""
    done = install_lowest(tmp_path, "kubernetes").run("artemis-kubernetes", "--help")
    assert done.returncode == 0, done.stderr


def test_the_registry_for_tests_works_with_only_its_extra(tmp_path):
    """That extra lacks ISA-L, which the server imports."""
    code = """
import importlib.util
from artemis.client import Instance
from artemis.client.testing import registry
assert importlib.util.find_spec("isal") is None
with registry() as memory, memory.client() as client:
    client.register_all([Instance(service_id="orders", instance_id=str(n), url="http://10.0.0.1/") for n in range(50)])
    assert len(client.lookup("orders").instances) == 50
"""
    done = install_lowest(tmp_path, "testing").run("python", "-c", code)
    assert done.returncode == 0, done.stderr


def test_xds_listen_names_its_extra(lowest):
    done = lowest.run("artemis-node", "--xds-listen=127.0.0.1:8502")
    assert (done.returncode, 'requires the extra xds: pip install ".[server,xds]"' in done.stderr) == (2, True)


@pytest.mark.repetition
def test_xds_works(tmp_path):
    installation = install_lowest(tmp_path / "environment", "server", "xds")
    (port,) = free_ports(1)
    with installation.node(tmp_path / "node", free_ports(2), f"--xds-listen=127.0.0.1:{port}") as node:
        Writer(node).register(instance("orders", "only"))
        assert len(xds.first_weights(f"127.0.0.1:{port}", "orders")) == 1
    assert "Traceback" not in node.log_path.read_text()


@pytest.mark.repetition
def test_every_read_works(node):
    pages, linked = reads.read_console(node)
    responses = reads.read_registry(node) | reads.read_status(node) | reads.read_openapi_routes(node) | pages | linked
    assert {label: response.text for label, response in responses.items() if response.is_server_error} == {}
    assert node.http.get("/metrics").is_success
    assert len(reads.open_sockets(node)) > 20


@pytest.mark.repetition
def test_the_client_and_the_commands_work(lowest, node, tmp_path):
    (tmp_path / "java.properties").write_text(JAVA_PROPERTIES)
    for command in (
        ("python", "-c", TWO_WORKERS, node.url),
        ("artemis", "describe", "orders"),
        ("artemis", "apply", "-f", str(ROOT / "configs" / "apply" / "payments.yaml")),
        ("artemis", "export", "--service=orders-payments"),
        ("artemis", "export", "--service=orders-payments", "--format=yaml"),
        ("artemis", "snapshot", "save", "backup"),
        ("artemis", "snapshot", "restore", "backup", "--data-dir=restored"),
        ("artemis", "tls", "init", "certificates", "n1=127.0.0.1:8443"),
        ("artemis", "convert-config", "java.properties", "node.toml", "--access", "enforce"),
    ):
        done = lowest.run(*command, cwd=tmp_path, **node.cli_environment)
        assert done.returncode == 0, done.stderr


@pytest.mark.repetition
def test_a_request_that_offers_http2_is_served(node):
    """Java's ``HttpClient`` and ``curl --http2`` send these headers."""
    offer = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": "AAMAAABkAAQAoAAAAAIAAAAA"}
    body = json.dumps({"instances": [instance("upgrade", "h2c")]})
    connection = http.client.HTTPConnection(node.url.removeprefix("http://"), timeout=30)
    try:
        for method, path, sent in (("POST", "registry/register", body), ("GET", "discovery/services", None)):
            connection.request(method, f"/api/{path}.json", sent, offer | {"Content-Type": "application/json"})
            response = connection.getresponse()
            assert response.status == 200
            text = response.read()
        assert b'"h2c"' in text
    finally:
        connection.close()


@pytest.mark.repetition
def test_dns_works(node, dns_port):
    query = dns.message.make_query("orders.service.artemis.", "SRV")

    def is_answered():
        try:
            return dns.query.udp(query, "127.0.0.1", port=dns_port, timeout=1).answer
        except dns.exception.Timeout:
            return False

    until(is_answered, "a DNS response")


def test_a_cluster_works_with_tls(lowest, tmp_path):
    """Entering the cluster waits for a quorum, and creates a token."""
    with Cluster(tmp_path, command=[str(lowest.bin / "artemis-node")], secure=True) as cluster:
        assert cluster.leader() in cluster.ids
