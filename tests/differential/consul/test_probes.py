"""Artemis and a real Consul agent probe the same generated and real servers, and must reach the same verdicts.

For a longer run, set ``PROBE_SEEDS`` to the number of batches of generated servers.
"""

import contextlib
import json
import os
import socket
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.waiting import eventually
from tests.differential.consul import servers
from tests.differential.consul.generated_targets import Case, generated_cases
from tests.differential.harness import allowed
from tests.support.check_servers import grpc_health_server
from tests.support.check_tls import authorities, python_server
from tests.support.programs import nginx_command, running

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """Both trust only a CA that is not a root."""
    directory = tmp_path_factory.mktemp("probes")
    ca_file = directory / "issuing.pem"
    authorities().issuing.cert_pem.write_to_path(ca_file)
    with contextlib.ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("SSL_CERT_FILE", str(ca_file))
            consul = stack.enter_context(servers.consul(directory))
        yield consul, stack.enter_context(servers.artemis(directory, f"--check-ca-file={ca_file}"))


def verdicts(server, cases):
    """Register the checks, and return the status and output of each once it has been probed."""
    ids = [f"case-{number}" for number in range(len(cases))]
    for name, case in zip(ids, cases, strict=True):
        check = {"CheckID": name, "Interval": "3s", "Timeout": "20s", **case.check}
        response = server.call("PUT", "agent/service/register", body={"Name": name, "Address": HOST, "Check": check})
        assert response.status == 200, (case, response)

    def probed():
        checks = server.call("GET", "agent/checks").body
        found = [(checks[name]["Status"], checks[name]["Output"]) for name in ids]
        assert ("critical", "") not in found, "that is the state of a check before its first result"
        return found

    try:
        return eventually(probed, "every check has been probed")
    finally:
        for name in ids:
            server.call("PUT", f"agent/service/deregister/{name}")


def agreed_statuses(pair, cases, attempts=3):
    """Cases with different verdicts are probed again, because a probe may time out on a busy machine."""
    with ThreadPoolExecutor() as threads:
        theirs, ours = threads.map(verdicts, pair, [cases] * 2)
    differences = {}
    for number, (case, consul, artemis) in enumerate(zip(cases, theirs, ours, strict=True)):
        is_lenient = case.lenient_status is not None and allowed("consul", "malformed-responses")
        if artemis[0] != (case.lenient_status if is_lenient else consul[0]):
            differences[number] = f"{case}\n  Consul: {consul[0]}: {consul[1][:200]!r}\n  Artemis: {artemis}"
    if allowed("consul", "check-passwords"):
        assert not [output for _, output in ours if "@" in output]
    statuses = [status for status, _ in ours]
    if differences:
        assert attempts > 1, "\n".join(differences.values())
        again = agreed_statuses(pair, [cases[number] for number in differences], attempts - 1)
        for number, status in zip(differences, again, strict=True):
            statuses[number] = status
    return statuses


def assert_both_reach(pair, expected):
    """``expected``: pairs of a status and a check."""
    cases = [Case(status, check) for status, check in expected]
    assert list(zip(agreed_statuses(pair, cases), (case.check for case in cases), strict=True)) == expected


@pytest.mark.parametrize("seed", range(int(os.environ.get("PROBE_SEEDS", "1"))))
def test_generated_servers(pair, seed):
    with generated_cases(seed, 120) as cases:
        counts = Counter(agreed_statuses(pair, cases))
    assert min(counts["passing"], counts["critical"]) > 25, counts


def test_the_cause_of_a_tls_failure_reaches_consul_clients(pair):
    with python_server(authorities().server_context("expired")) as server:
        cases = [Case("expired", {"HTTP": f"https://localhost:{server.server_port}/"})]
        for each in pair:
            ((status, output),) = verdicts(each, cases)
            assert (status, "certificate has expired" in output) == ("critical", True), output


def test_python_and_grpcio_servers(pair):
    with (
        python_server() as plain,
        python_server(authorities().server_context("name-only")) as secure,
        grpc_health_server() as (grpc_port, set_status),
        grpc_health_server(authorities().certificates["name-only"]) as (tls_port, _),
        grpc_health_server(with_health=False) as (bare_port, _),
        socket.socket() as closed,
    ):
        closed.bind((HOST, 0))
        nobody = f"{HOST}:{closed.getsockname()[1]}"
        set_status("up", "SERVING")
        set_status("down", "NOT_SERVING")
        expected = [
            ("passing", {"HTTP": f"http://localhost:{plain.server_port}/chunked"}),
            ("passing", {"HTTP": f"https://localhost:{secure.server_port}/until-close"}),
            ("critical", {"HTTP": f"https://{HOST}:{secure.server_port}/"}),
            ("critical", {"HTTP": f"https://localhost:{plain.server_port}/"}),
            ("critical", {"HTTP": f"http://localhost:{plain.server_port}/503"}),
            ("passing", {"TCP": f"localhost:{plain.server_port}"}),
            ("passing", {"GRPC": f"{HOST}:{grpc_port}"}),
            ("passing", {"GRPC": f"{HOST}:{grpc_port}/up"}),
            ("critical", {"GRPC": f"{HOST}:{grpc_port}/down"}),
            ("critical", {"GRPC": f"{HOST}:{grpc_port}/unknown"}),
            ("critical", {"GRPC": f"{HOST}:{bare_port}"}),
            ("passing", {"GRPC": f"localhost:{tls_port}", "GRPCUseTLS": True}),
            ("critical", {"GRPC": f"{HOST}:{tls_port}", "GRPCUseTLS": True}),
            ("critical", {"HTTP": f"http://{nobody}/"}),
            ("critical", {"TCP": nobody}),
            ("critical", {"GRPC": nobody}),
        ]
        assert_both_reach(pair, expected)


NGINX = """
ssl_certificate server.pem; ssl_certificate_key server.pem;
server { listen HOST:%(http)d default_server; listen HOST:%(https)d ssl default_server; ssl_reject_handshake on;
         return 404; }
server {
    listen HOST:%(http)d; listen HOST:%(https)d ssl; server_name localhost shop.test;
    location = /health { return 301 /health/; }
    location = /health/ { return 200; }
    location = /busy { return 429; }
    location = /private { auth_basic closed; auth_basic_user_file users; alias users; }
}
server { listen HOST:%(mutual)d ssl; ssl_verify_client on; ssl_client_certificate server.pem; return 200; }
server { listen HOST:%(grpc)d; http2 on; keepalive_requests 1; location / { grpc_pass HOST:%(upstream)d; } }
"""


@pytest.mark.needs("nginx")
def test_nginx(pair, tmp_path):
    """With ``keepalive_requests 1``, a GOAWAY precedes every gRPC response."""
    http, https, mutual, grpc = free_ports(4)
    authorities().certificates["name-only"].private_key_and_cert_chain_pem.write_to_path(tmp_path / "server.pem")
    (tmp_path / "users").write_text("ann:{PLAIN}p@ss\n")
    with grpc_health_server() as (upstream, set_status):
        set_status("down", "NOT_SERVING")
        ports = {"http": http, "https": https, "mutual": mutual, "grpc": grpc, "upstream": upstream}
        expected = [
            ("passing", {"HTTP": f"http://localhost:{http}/health/"}),
            ("passing", {"HTTP": f"http://localhost:{http}/health"}),
            ("passing", {"HTTP": f"https://localhost:{https}/health"}),
            ("passing", {"HTTP": f"http://{HOST}:{http}/health/", "Header": {"Host": ["shop.test"]}}),
            ("passing", {"HTTP": f"http://localhost:{http}/health/", "Header": {"Connection": ["keep-alive"]}}),
            ("critical", {"HTTP": f"http://{HOST}:{http}/health/"}),
            ("critical", {"HTTP": f"https://{HOST}:{https}/health/", "TLSSkipVerify": True}),
            ("critical", {"HTTP": f"http://localhost:{https}/health/"}),
            ("warning", {"HTTP": f"http://localhost:{http}/busy"}),
            ("passing", {"HTTP": f"http://ann:p%40ss@localhost:{http}/private"}),
            ("critical", {"HTTP": f"http://ann:wrong@localhost:{http}/private"}),
            ("critical", {"HTTP": f"https://localhost:{mutual}/"}),
            ("passing", {"GRPC": f"localhost:{grpc}"}),
            ("critical", {"GRPC": f"localhost:{grpc}/down"}),
        ]
        with running(tmp_path, *nginx_command(tmp_path, (NGINX % ports).replace("HOST", HOST))):
            eventually(lambda: socket.create_connection((HOST, grpc)).close(), "nginx listens")
            assert_both_reach(pair, expected)


def envoy_settings(port, upstream):
    """A gRPC proxy that drains each connection at its first request."""

    def address(number):
        return {"address": {"socket_address": {"address": HOST, "port_value": number}}}

    def typed(name, kind, **fields):
        return {"name": name, "typed_config": {"@type": f"type.googleapis.com/envoy.extensions.{kind}", **fields}}

    host = {"name": "all", "domains": ["*"], "routes": [{"match": {"prefix": "/"}, "route": {"cluster": "grpc"}}]}
    manager = typed(
        "manager",
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix="grpc",
        common_http_protocol_options={"max_requests_per_connection": 1},
        route_config={"virtual_hosts": [host]},
        http_filters=[typed("router", "filters.http.router.v3.Router")],
    )
    endpoints = {"cluster_name": "grpc", "endpoints": [{"lb_endpoints": [{"endpoint": address(upstream)}]}]}
    cluster = {"name": "grpc", "http2_protocol_options": {}, "load_assignment": endpoints}
    listener = {**address(port), "filter_chains": [{"filters": [manager]}]}
    return {"static_resources": {"listeners": [listener], "clusters": [cluster]}}


@pytest.mark.needs("envoy")
def test_envoy(pair, tmp_path):
    (port,), file = free_ports(1), tmp_path / "envoy.json"
    with grpc_health_server() as (upstream, set_status):
        set_status("down", "NOT_SERVING")
        file.write_text(json.dumps(envoy_settings(port, upstream)))
        with running(tmp_path, "envoy", "-c", str(file), "--concurrency", "1", "--disable-hot-restart"):
            eventually(lambda: socket.create_connection((HOST, port)).close(), "Envoy listens")
            checks = [("passing", {"GRPC": f"{HOST}:{port}"}), ("critical", {"GRPC": f"{HOST}:{port}/down"})]
            assert_both_reach(pair, checks)
