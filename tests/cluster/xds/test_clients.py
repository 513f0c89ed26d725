"""Envoy and gRPC in four languages follow the routing table over xDS. Their calls are counted at the backends."""

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import ssl
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from jepsen_lite.cluster import HOST, Cluster, free_ports
from jepsen_lite.regions import link
from jepsen_lite.registry import REGION
from jepsen_lite.waiting import eventually, until
from tests.cluster.calls import checked
from tests.cluster.xds.scenario import XDS_BOOTSTRAP, SeverableXdsCluster, metric, start_cluster
from tests.support import programs, recipe_tokens
from tests.support.grpc_callers import LANGUAGES
from tests.support.identity import Provider
from tests.support.standard_cluster import StandardCluster, java_options, with_ca_file
from tests.support.xds import certificate_pem, key_pem

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ENVOY_RUNTIME = """
layered_runtime:
  layers: [{name: remote, rtds_layer: {name: remote, rtds_config: {ads: {}, initial_fetch_timeout: 1s}}}]
"""
ENVOY_CERTIFICATE = """\
            tls_certificates:
              - {certificate_chain: {filename: FOLDER/cert.pem}, private_key: {filename: FOLDER/key.pem}}
"""

with_languages = pytest.mark.parametrize(
    "languages", [pytest.param(["go"], id="go"), pytest.param(LANGUAGES, id="all", marks=pytest.mark.repetition)]
)


@with_languages
@pytest.mark.needs(address="::1")
def test_callers_follow_deploys_drains_canaries_and_failover(scenario, monkeypatch, languages):
    exporter = Cluster(scenario.directory / "eu", size=1, arguments=["--region=eu"])
    scenario.stack.enter_context(checked(exporter))
    cluster = start_cluster(scenario, monkeypatch, size=1)
    link(exporter, cluster, REGION)
    bootstrap = scenario.start_all_callers(cluster, ENVOY_RUNTIME, languages)

    # The service appears after its callers, whose calls fail at once until then.
    until(lambda: {name for name, _ in scenario.failures()}, equals={*languages, "envoy"})
    scenario.deploy("a1")
    scenario.deploy("a2")
    scenario.expect(a1=1, a2=1)
    failures = scenario.failures()
    until(lambda: "v3.Runtime', which is not served" in scenario.artemis("status"), equals=True)

    # A rolling deploy.
    for old, new, kept in (("a1", "b1", "a2"), ("a2", "b2", "b1")):
        scenario.deploy(new, "--group stable")
        scenario.artemis(f"unregister orders {old}")
        scenario.expect(**{new: 1, kept: 1})
        scenario.backends[old].stop(10).wait()

    scenario.artemis("pull-out orders b1 --reason test --by ann")
    scenario.expect(b2=1)
    scenario.artemis("bring-back orders b1 --reason test --by ann")
    scenario.expect(b1=1, b2=1)

    scenario.deploy("next", "--group next", host="[::1]")
    scenario.artemis("canary set orders next 10 --reason test --by ann")
    scenario.expect(b1=45, b2=45, next=10)
    scenario.artemis("canary set orders next 0 --reason test --by ann")
    scenario.expect(b1=1, b2=1)

    # Instances for which gRPC would reject the whole service, beside one with a weight in another zone.
    stable = "--group stable --metadata weight="
    scenario.artemis(f"register orders named --url grpc://localhost:{scenario.ports['a1']} {stable}1")
    scenario.artemis(f"register orders weightless --url grpc://{HOST}:{scenario.ports['a1']} {stable}0")
    scenario.artemis(f"register orders twin --url grpc://{HOST}:{scenario.ports['b2']} {stable}1 --zone b")
    scenario.deploy("heavy", f"{stable}7 --zone c")
    scenario.expect(b1=1, b2=2, heavy=7)
    assert metric(cluster, "n1", 'artemis_view_left_out_instances_total{reason="host-name",view="xds"}') == 1
    for name in ("named", "weightless", "twin", "heavy", "next"):
        scenario.artemis(f"unregister orders {name}")

    # The other region is a lower priority at first, and gets calls only in a failover or by its own name.
    far = scenario.start_backend("far")
    scenario.artemis(f"register orders far --url grpc://{far} --server {exporter.addresses['n1'].url}")
    scenario.artemis("failover set orders --to eu --min-up 2 --reason test --by ann")
    named = []
    for language in languages:
        target = "orders.service.eu" if language == "java" else "ORDERS@eu"
        named += scenario.start_grpc_callers(bootstrap, target, "-eu", [language])
    scenario.expect(named, far=1)
    scenario.stop_callers(named)
    scenario.expect(b1=1, b2=1)
    scenario.artemis("pull-out orders b1 --reason test --by ann")
    scenario.expect(b2=1, far=1)
    scenario.artemis("failover unset orders --reason test --by ann")
    scenario.artemis("bring-back orders b1 --reason test --by ann")
    scenario.expect(b1=1, b2=1)

    scenario.artemis("primary enable orders")
    named = scenario.start_grpc_callers(bootstrap, "primary.orders", "-primary", languages)
    for primary in ("b1", "b2"):
        scenario.artemis(f"primary move orders --to {primary}")
        scenario.expect(named, **{primary: 1})
    assert scenario.failures() == failures

    # Envoy learns further clusters, and is not disturbed by one that has the name of a static cluster.
    for service in ("artemis", "stock"):
        scenario.artemis(f"register {service} s1 --url http://{far}")
    until(lambda: f"stock::{far}::" in scenario.envoy_admin("clusters"), "Envoy knows the new cluster")
    assert set(re.findall(r"update_rejected: (\d+)", scenario.envoy_admin("stats"))) == {"0"}
    assert metric(cluster, "n1", "artemis_xds_rejections_total") == 0


@pytest.mark.repetition(of="contract/xds/test_xds.py::test_a_node_that_is_not_ready_closes_its_port_and_sends_nothing")
@with_languages
def test_no_call_fails_when_members_die_or_lose_their_quorum(scenario, monkeypatch, languages):
    cluster = start_cluster(scenario, monkeypatch)
    scenario.deploy("a")
    scenario.deploy("b")
    all_members = scenario.artemis("xds-bootstrap")
    scenario.start_all_callers(cluster, languages=languages)
    scenario.expect(a=1, b=1)

    # Each caller loses the member that it uses at least once, and must learn of a change from another.
    for node in cluster.ids:
        cluster.kill(node)
        scenario.artemis("pull-out orders a --reason test --by ann --timeout 30s")
        scenario.expect(b=1)
        scenario.artemis("bring-back orders a --reason test --by ann --timeout 30s")
        scenario.expect(a=1, b=1)
        cluster.heal()

    cluster.kill("n1", "n2")

    def state_age_ms():
        report = json.loads(cluster.text("n3", "/api/status/report", 10))
        return report.get("state_age_ms", 0)

    until(lambda: state_age_ms() > 10_000, equals=True)
    refused = metric(cluster, "n3", 'artemis_xds_refused_total{code="UNAVAILABLE"}')
    # New callers skip the dead members in their file, and the last one serves them what it has.
    late = scenario.start_grpc_callers(all_members, suffix="-late", languages=languages)
    scenario.expect(a=1, b=1)
    assert scenario.failures() == []
    scenario.stop_callers(late)
    until(lambda: state_age_ms() > 45_000, equals=True, seconds=90)
    assert metric(cluster, "n3", 'artemis_xds_refused_total{code="UNAVAILABLE"}') == refused, (
        "clients were sent away in vain"
    )
    scenario.expect(a=1, b=1)

    cluster.heal()
    scenario.artemis("pull-out orders b --reason test --by ann --timeout 30s")
    scenario.expect(a=1)
    assert scenario.failures() == []


@pytest.mark.repetition
@pytest.mark.parametrize("can_ask_others", [True, pytest.param(False, marks=pytest.mark.repetition)])
def test_callers_leave_a_member_that_is_cut_off(scenario, monkeypatch, can_ask_others):
    cluster = start_cluster(scenario, monkeypatch, SeverableXdsCluster)
    if not can_ask_others:
        scenario.environment |= {
            "GRPC_EXPERIMENTAL_ENABLE_NEW_PICK_FIRST": "true",
            "GRPC_PF_USE_HAPPY_EYEBALLS": "true",
        }
    scenario.deploy("a")
    scenario.deploy("b")
    cluster.kill("n2", "n3")  # so that all callers choose n1
    scenario.start_all_callers(cluster)
    scenario.expect(a=1, b=1)
    if not can_ask_others:
        silent = scenario.stack.enter_context(socket.create_server((HOST, 0)))
        for node in ("n2", "n3"):
            cluster.restart(node, f"--advertise=http://{HOST}:{silent.getsockname()[1]}/{node}")
    cluster.heal()
    until(lambda: metric(cluster, "n1", "artemis_xds_streams"), equals=len(scenario.callers))

    cluster.links.isolate("n1")
    scenario.artemis(f"pull-out orders a --reason test --by ann --timeout 30s --server {cluster.addresses['n2'].url}")
    until(lambda: metric(cluster, "n1", "artemis_xds_streams"), equals=0, seconds=150)
    # Node reconnects after up to 2 s, so on a busy machine it can return to n1, which sends it away again 30 s later.
    scenario.expect(b=1, seconds=300)
    assert scenario.failures() == []


@with_languages
def test_callers_outlive_the_xds_process(scenario, monkeypatch, languages):
    cluster = start_cluster(scenario, monkeypatch, size=1, arguments=["--readers=1"])
    scenario.deploy("a")
    scenario.start_all_callers(cluster, languages=languages)
    scenario.expect(a=1)
    (pid,) = re.findall(r"xds started as process (\d+)", cluster.nodes["n1"].log_path.read_text())
    os.kill(int(pid), signal.SIGKILL)
    scenario.deploy("b")
    scenario.expect(a=1, b=1)
    assert metric(cluster, "n1", 'artemis_child_process_failures_total{process="xds"}') == 1
    until(lambda: "the xds process was restarted, because it has exited" in scenario.artemis("status"), equals=True)
    assert scenario.failures() == []


@with_languages
def test_a_secure_cluster_serves_only_those_with_a_valid_certificate_and_token(scenario, monkeypatch, languages):
    folder = scenario.directory / "cluster"
    scenario.artemis(f"tls init {folder} n1={HOST}:8443")
    for name in ("billing", "edge", "former"):
        scenario.artemis(f"tls issue {folder} {name}")
    scenario.artemis(f"tls revoke {folder} former")
    http_port, xds_port, tls_port, plain_port = free_ports(4)
    flags = {
        "listen": f"{HOST}:{http_port}",
        "xds-listen": f"{HOST}:{xds_port}",
        "xds-tls-listen": f"{HOST}:{tls_port}",
        "xds-plain-listen": f"{HOST}:{plain_port}",
        "data-dir": folder / "data",
        "access": "enforce",
        "tls-client-certificates": "accepted",
        "tls-crl-file": folder / "crl.pem",
        **{f"tls-{name}-file": folder / "n1" / f"{name}.pem" for name in ("cert", "key", "ca")},
    }
    program = str(Path(sys.executable).with_name("artemis-node"))
    node = scenario.run("node", [program, *(f"--{name}={value}" for name, value in flags.items())])
    monkeypatch.setenv("ARTEMIS_SERVERS", f"https://{HOST}:{http_port}")
    monkeypatch.setenv("ARTEMIS_CACERT", str(folder / "ca.pem"))
    monkeypatch.setenv("ARTEMIS_TOKEN_FILE", str(folder / "data" / "admin-token"))
    eventually(lambda: scenario.artemis("token create billing --right read --certificate"), "the node serves")
    token = json.loads(scenario.artemis("token create proxy --right read --json"))["token"]
    scenario.deploy("a")
    until(lambda: served_certificate(xds_port, folder / "edge"), "the xDS port is open")

    def bootstrap(name):
        files = f"--cert-file {folder / name / 'cert.pem'} --key-file {folder / name / 'key.pem'}" if name else ""
        return scenario.artemis(f"xds-bootstrap --address {HOST}:{xds_port} --ca-file {folder / 'ca.pem'} {files}")

    def with_credentials(config):
        """Envoy's certificate names no token, so it is the one in the metadata that admits it."""
        certificate = ENVOY_CERTIFICATE.replace("FOLDER", str(folder / "edge"))
        config = config.replace("common_tls_context:\n", f"common_tls_context:\n{certificate}")
        return with_ca_file(config, folder / "ca.pem").replace("TOKEN", token).replace("xds.example", HOST)

    def expect_refusal(name, reason):
        """Expect that a new caller is refused, in each language that supports client certificates."""
        refused = scenario.start_grpc_callers(bootstrap(name), suffix=f"-{name}", languages=["python", "go"])
        until(lambda: {caller for caller, line in scenario.failures() if re.search(reason, line)}, equals=set(refused))
        scenario.stop_callers(refused)

    scenario.start_grpc_callers(bootstrap("billing"), languages=["python", "go"])
    (folder / "token").write_text(json.loads(scenario.artemis("token create shop --right read --json"))["token"])
    if "java" in languages:
        scenario.environment["JAVA_TOOL_OPTIONS"] += " " + " ".join(java_options(folder / "ca.pem"))
    for language in languages:
        command = f"xds-bootstrap --language {language}"
        if language in ("python", "go"):
            command += f" --ca-file {folder / 'ca.pem'}"
        else:
            anonymous = scenario.artemis(f"{command} --id {language}")
            refused = scenario.start_grpc_callers(anonymous, suffix="-anonymous", languages=[language])
            finding = f"the xDS client '{language}' at {HOST} was refused with UNAUTHENTICATED"
            until(lambda finding=finding: finding in scenario.artemis("status"), equals=True)
            scenario.stop_callers(refused)
        with_token = scenario.artemis(f"{command} --caller-token-file {folder / 'token'}")
        scenario.start_grpc_callers(with_token, suffix="-token", languages=[language])
    scenario.start_envoy(SimpleNamespace(xds_port=xds_port), 9, with_credentials)
    scenario.expect(a=1)
    expect_refusal("", "(?i)unavailable")
    expect_refusal("edge", "requires the read permission")
    expect_refusal("former", "the client certificate is revoked")

    # A pod sends its JWT, whose signing key the node has yet to fetch.
    with Provider() as provider:
        scenario.artemis(f"issuer add k8s --url {provider.url} --audience artemis")
        scenario.artemis("token create pods --issuer k8s --claim sub=pod --right read")
        scenario.environment["GRPC_EXPERIMENTAL_XDS_BOOTSTRAP_CALL_CREDS"] = "true"
        provider.publish("k2")
        (folder / "jwt").write_text(provider.issue(key="k2", exp=int(time.time()) + 600, padding="x" * 11_000))
        with_jwt = scenario.artemis(f"xds-bootstrap --ca-file {folder / 'ca.pem'} --jwt-file {folder / 'jwt'}")
        pods = scenario.start_grpc_callers(with_jwt, suffix="-jwt", languages=["python", "go"])
        scenario.expect(a=1)
        scenario.stop_callers(pods)

    # HTTP refuses a weak key in the handshake, but grpcio's TLS library does not.
    (folder / "weak").mkdir()
    authority = x509.load_pem_x509_certificate((folder / "ca.pem").read_bytes())
    authority_key = serialization.load_pem_private_key((folder / "ca-key.pem").read_bytes(), None)
    key = rsa.generate_private_key(65537, 1024)
    (folder / "weak" / "key.pem").write_bytes(key_pem(key))
    (folder / "weak" / "cert.pem").write_bytes(certificate_pem("billing", key, authority.subject, authority_key))
    expect_refusal("weak", "RSA key of 1024 bits")

    # Failed handshakes, which anybody can cause, are not logged.
    with socket.create_connection((HOST, xds_port), 10) as plain, contextlib.suppress(ssl.SSLError):
        ssl.create_default_context().wrap_socket(plain, server_hostname="other.example")

    # The node gets a new certificate.
    scenario.artemis(f"tls issue {folder} n1 {HOST}")
    scenario.artemis("config reload")
    renewed = ssl.PEM_cert_to_DER_cert((folder / "n1" / "cert.pem").read_text())
    until(lambda: served_certificate(xds_port, folder / "edge"), equals=renewed)
    scenario.deploy("b")
    scenario.expect(a=1, b=1)

    # Callers that lose their permission keep what they know, and learn nothing more.
    scenario.artemis("token delete billing")
    scenario.artemis("token delete shop")
    scenario.artemis("pull-out orders a --reason test --by ann")
    scenario.expect(["envoy"], b=1)
    scenario.expect(scenario.callers.keys() - {"envoy"}, a=1, b=1)
    assert scenario.failures() == []
    assert not re.search("Traceback|has rejected a response|other.example", node.log_path.read_text())


def served_certificate(port, folder):
    """The certificate of the xDS server in DER, or None while its port is closed."""
    context = ssl.create_default_context(cafile=folder / "ca.pem")
    context.load_cert_chain(folder / "cert.pem", folder / "key.pem")
    context.set_alpn_protocols(["h2"])
    with contextlib.suppress(OSError), socket.create_connection((HOST, port), 10) as plain:
        with context.wrap_socket(plain, server_hostname=HOST) as connection:
            return connection.getpeercert(binary_form=True)


def test_the_server_and_the_caller_of_the_manual(scenario, monkeypatch):
    flags = [f"--xds-listen={HOST}:{free_ports(1)[0]}"]
    cluster = scenario.stack.enter_context(
        checked(StandardCluster(scenario.directory / "here", size=1, arguments=flags))
    )
    cluster.log_in(monkeypatch)
    monkeypatch.chdir(scenario.directory)
    Path("orders.token").write_text(
        cluster.token("artemis token create orders --right register --exact-service orders")
    )
    shutil.copy(cluster.reader_token_file, "caller.token")
    server, caller = map(cluster.adapt, programs.snippets("gRPC"))
    command = cluster.adapt(recipe_tokens.command_line("integrations.md", XDS_BOOTSTRAP))
    bootstrap = scenario.artemis(command.removeprefix("artemis ").removesuffix(" > xds.json"))
    calling = scenario.run("caller", [sys.executable, "-c", caller], bootstrap)
    serving = scenario.run("server", [sys.executable, "-c", server])
    until(lambda: calling.state == "dead", "the caller has ended")
    assert (calling.exit_code, calling.log_path.read_text().splitlines()[-1]) == (0, "hello, ann")
    os.kill(serving.pid, signal.SIGTERM)
    until(lambda: serving.state == "dead", "the server has ended")
    assert serving.exit_code == 0
    assert "orders-" not in cluster.text("n1", "/api/discovery/prometheus", 10)
