"""What a new operator meets between ``artemis tls init`` and the first checked service, without real nodes."""

from __future__ import annotations

import asyncio
import base64
import json
import re
import shlex
import socket
import threading
from contextlib import contextmanager
from types import SimpleNamespace

import click
import httpx
import pytest
import trustme

from artemis.api.config import sources
from artemis.api.config.table import ConfigError
from artemis.api.programs.cli import tools
from artemis.api.programs.cli.commands import config as config_command
from artemis.api.programs.cli.commands import status as status_command
from artemis.api.programs.mirror.connections import artemis_client
from artemis.api.server.plain_http import TLS_REQUIRED
from artemis.client import ArtemisClient, AsyncArtemisClient, InvalidInput, Refused, RetryPolicy, Unavailable
from artemis.consensus.tls.connection import TlsConnection
from jepsen_lite.waiting import until
from tests.support.access import SERVICES, Site
from tests.support.client_tls import both_clients, server_side, trusting
from tests.support.fake_cluster import FakeCluster
from tests.support.paths import ROOT
from tests.support.sample_programs import RUST
from tests.support.socket_cluster import serving

CONFIGS = ROOT / "configs"


@pytest.fixture
def artemis(capsys):
    def run(line):
        code = tools.main(shlex.split(line))
        out, err = capsys.readouterr()
        return SimpleNamespace(code=code, out=out, err=err)

    return run


# Settings


def settings_in(path, appended=""):
    with path.open("a") as file:
        file.write(appended)
    return {key: each.value for key, each in sources.read({}, {}, str(path)).items()}


def test_tls_init_takes_the_networks_of_checks(artemis, tmp_path):
    done = artemis(
        f"tls init {tmp_path} a.b=127.0.0.1:8443 --check-networks '10.0.0.0/8, ::1' --check-networks 127.0.0.0/8"
    )
    assert (done.code, "check_networks" in done.out, "artemis token create" in done.out) == (0, False, True)
    assert settings_in(tmp_path / "a.b" / "member.toml")["check_networks"] == ("10.0.0.0/8", "::1/128", "127.0.0.0/8")


def test_tls_init_writes_nothing_for_a_wrong_network(artemis, tmp_path):
    done = artemis(f"tls init {tmp_path} n1=127.0.0.1:8443 --check-networks 10.0.0.1/8")
    assert (done.code, "--check-networks" in done.err, list(tmp_path.iterdir())) == (2, True, [])


@pytest.mark.parametrize("origin", ["tls init", "convert-config", "member.toml", "development.toml"])
def test_a_setting_can_be_appended_to_every_file_that_artemis_provides(artemis, tmp_path, origin):
    path = tmp_path / "n1" / "member.toml"
    path.parent.mkdir()
    if origin == "tls init":
        assert "check_networks" in artemis(f"tls init {tmp_path} n1=127.0.0.1:8443 n2=127.0.0.2:8443").out
        assert "\n# check_networks = " in path.read_text()
    elif origin == "convert-config":
        (tmp_path / "old.toml").write_text(RUST)
        assert artemis(f"convert-config {tmp_path / 'old.toml'} {path}").code == 0
    else:
        path.write_text((CONFIGS / origin).read_text())
    before = settings_in(path)
    assert len(before["peers"]) > 1
    assert settings_in(path, 'probe_listen = "127.0.0.1:9100"\n') == {**before, "probe_listen": "127.0.0.1:9100"}


TABLES = {
    "peers": 'n1 = "127.0.0.1:9080"',
    "rate_limits": "register = 5",
    "consul_node_meta": 'rack = "a"',
    "reads": 'default = "stale"',
    "tls": 'members = "off"',
}


@pytest.mark.sample(2)
@pytest.mark.parametrize("table", TABLES)
@pytest.mark.parametrize(
    "line", ['check_networks = "127.0.0.0/8"', 'probe_listen = "127.0.0.1:9100"', 'access = "enforce"', "readers = 2"]
)
def test_a_setting_below_any_table_is_reported_with_the_place_where_it_belongs(tmp_path, table, line):
    path = tmp_path / "member.toml"
    assert settings_in(path, f"[{table}]  # a comment\n{TABLES[table]}\n")
    told = rf"{line.split()[0]} is below the line \[{table}\].* above the line \[{table}"
    with pytest.raises(ConfigError, match=told):
        settings_in(path, line)


@pytest.mark.parametrize(
    ("text", "told"),
    [
        (
            '[reads]\ndefault = "stale"\n[peers]\nzone = "a"',
            r"zone is below the line \[peers\].*above the line \[reads\]",
        ),
        ('[peers]\ncheck.networks = "10.0.0.0/8"', "check_networks is below"),
        ('[peers]\ncheck_network = "10.0.0.0/8"', "above the line .*did you mean check_networks"),
        ('access = "warn"\naccess = "enforce"\n', "line 2.*change the earlier line"),
    ],
)
def test_other_mistakes_of_appending_are_explained(tmp_path, text, told):
    with pytest.raises(ConfigError, match=told):
        settings_in(tmp_path / "member.toml", text)


def test_entries_of_a_table_may_have_the_names_of_settings(tmp_path):
    text = 'peers.listen = "127.0.0.1:1"\n[consul_node_meta]\nzone = "a"\nregion = "eu"\nreaders = "many"'
    found = settings_in(tmp_path / "member.toml", text)
    assert (list(found["peers"]), list(found["consul_node_meta"])) == (["listen"], ["zone", "region", "readers"])
    assert "access" in settings_in(tmp_path / "dotted.toml", 'consul_node_meta.access = "enforce"')["consul_node_meta"]


# Several servers


@pytest.fixture
def reloads(monkeypatch):
    """Five members: b rejects the token, c its new certificate, and e has never started. lb leads to a."""
    members = [{"node_id": name, "url": f"http://{name}:1"} for name in "abcd"] + [{"node_id": "e", "url": ""}]

    def handle(request):
        name = request.url.host.replace("lb", "a")
        if name == "b":
            return httpx.Response(401, json={"message": "the token is unknown"})
        if request.url.path == "/api/status/report":
            found = {"node_id": name, "term": 1, "committed_index": 1, "members": members}
        else:
            error = "is expired" if name == "c" else None
            found = {"changed": ["access"], "waiting": ["zone"], "certificates": False, "error": error}
        headers = {"x-artemis-node": name}
        return httpx.Response(200, json={"response_status": {"status": "success"}, **found}, headers=headers)

    def connect(urls, _budget_s=None, attempts=1):
        return ArtemisClient(urls, transport=httpx.MockTransport(handle), policy=RetryPolicy(attempts_max=attempts))

    monkeypatch.setattr(config_command, "connect", connect)
    monkeypatch.setattr("artemis.api.programs.cli.commands.status.connect", connect)


@pytest.mark.usefixtures("reloads")
def test_a_reload_names_the_members_that_it_skips_and_reaches_them_with_all(artemis):
    done = artemis("config reload --server lb:1,d:1")
    assert (done.code, "Not reloaded: b at http://b:1, c at http://c:1. To" in done.err) == (0, True)
    assert "Not reloaded" not in artemis("config reload --server a:1,b:1,c:1,d:1").err
    done = artemis("config reload --server lb:1 --all --json")
    assert [node["url"] for node in json.loads(done.out)["nodes"]] == [f"http://{n}:1" for n in ("lb", "b", "c", "d")]
    assert (done.code, "Not reloaded" in done.err) == (4, False)
    assert (artemis("config reload --server b:1 --all").code, artemis("config reload --server b:1").code) == (4, 4)


@pytest.mark.parametrize("is_reset", [False, True])
def test_a_reload_omits_a_warning_that_a_later_node_has_outdated(artemis, monkeypatch, is_reset):
    def handle(request):
        found = {"changed": ["protection"] * is_reset, "waiting": [], "certificates": False, "error": None}
        if request.url.host == "a":
            found |= {"changed": [], "warning": "too late. it stays", "staying": [["protection", "it stays"]]}
        return httpx.Response(200, json={"response_status": {"status": "success"}, **found})

    def connect(urls, attempts):
        return ArtemisClient(urls, transport=httpx.MockTransport(handle), policy=RetryPolicy(attempts_max=attempts))

    monkeypatch.setattr("artemis.api.programs.cli.commands.config.connect", connect)
    monkeypatch.setattr("artemis.api.programs.cli.commands.config.fetch_reports", lambda _: ({}, {}))
    expected = "too late" if is_reset else "too late. it stays"
    assert artemis("config reload --server a:1,b:1").err == f"warning: http://a:1: {expected}\n"


@pytest.mark.usefixtures("reloads")
def test_a_reload_goes_to_each_server_and_reports_each(artemis, monkeypatch):
    monkeypatch.setenv("ARTEMIS_SERVERS", "a:1,b:1,c:1")
    done = artemis("config reload")
    assert [line[:45] for line in done.out.splitlines()] == [
        "http://a:1: applied: access",
        "http://a:1: need a restart: zone",
        "http://b:1: failed: the token is unknown. Pas",
        "http://c:1: applied: access",
        "http://c:1: need a restart: zone",
        "http://c:1: failed: the previous certificates",
    ]
    assert (done.code, "failed on 2 of 3 nodes" in done.err) == (4, True)
    nodes = json.loads(artemis("config reload --json").out)["nodes"]
    assert [(node["url"][7], "failure" in node) for node in nodes] == [("a", False), ("b", True), ("c", False)]
    assert artemis("config reload --server a:1,d:1").code == 0
    assert artemis("config reload --server a:1").out == "applied: access\nneed a restart: zone\n"


def test_listeners_lists_the_clients_of_each_server(artemis, monkeypatch):
    def handle(request):
        if request.url.host == "b":
            raise httpx.ConnectError("refused")
        row = {"address": f"client-of-{request.url.host}", "behind": 0}
        found = {"response_status": {"status": "success"}, "count": 1, "listeners": [row], "truncated": False}
        return httpx.Response(200, json=found)

    def connect(urls, attempts):
        return ArtemisClient(urls, transport=httpx.MockTransport(handle), policy=RetryPolicy(attempts_max=attempts))

    monkeypatch.setattr("artemis.api.programs.cli.commands.listeners.connect", connect)
    done = artemis("listeners --server a:1,b:1,c:1")
    assert [line.split() for line in done.out.splitlines()] == [
        ["ADDRESS", "SERVICES", "BEHIND", "NODE"],
        ["client-of-a", "all", "0", "http://a:1"],
        ["client-of-c", "all", "0", "http://c:1"],
    ]
    assert (done.code, "The clients of http://b:1 are missing" in done.err) == (0, True)
    assert artemis("listeners --server b:1,b:2").code == 3


@pytest.mark.parametrize(
    ("peers", "code", "told"),
    [
        ({"healthy_peers": ["n2", "n3"]}, 0, "healthy: 3 of 3 members are ready"),
        ({"healthy_peers": ["n2"]}, 1, "n3 is not healthy as n1 sees it"),
    ],
)
def test_the_token_of_one_node_shows_the_cluster_as_that_node_sees_it(artemis, monkeypatch, peers, code, told):
    report = {"node_id": "n1", "leader_id": "n2", "ready": True, "reasons": [], "findings": [], **peers}
    report |= dict.fromkeys(("term", "committed_index", "applied_index", "revision", "services", "instances"), 1)
    report["members"] = [{"node_id": name, "url": f"http://{name}:1"} for name in ("n1", "n2", "n3")]

    def fetch_reports(urls):
        urls = list(urls)
        errors = {url: Refused("http-401", "the token is unknown") for url in urls if url != "http://n1:1"}
        return {"n1": report} if "http://n1:1" in urls else {}, errors

    monkeypatch.setattr(status_command, "fetch_reports", fetch_reports)
    for servers in ("n1:1", "n3:1,n2:1,n1:1"):
        done = artemis(f"status --server {servers}")
        assert (done.code, told in done.out) == (code, True), done.out


# Tokens

FROM_FILES = ["{}\n", "{}\r\n", "  {} \n\n", "\ufeff{}\r\n", "\ufeff {}"]


@pytest.mark.parametrize("form", [*FROM_FILES, "\ufeff{}\r\n".encode().decode("cp1252")])
def test_both_python_clients_take_a_token_as_it_is_read_from_a_file(form):
    sent = []

    def handle(request):
        sent.append(request.headers["authorization"])
        return httpx.Response(403)

    async def look_up():
        async with AsyncArtemisClient(["http://n1"], **options) as client:
            await client.lookup("orders")

    options = {"token": form.format("secret"), "transport": httpx.MockTransport(handle)}
    with ArtemisClient(["http://n1"], **options) as client, pytest.raises(Refused):
        client.lookup("orders")
    with pytest.raises(Refused):
        asyncio.run(look_up())
    assert sent == ["Bearer secret"] * 2


@pytest.mark.parametrize("token", ["", "\n", "two\nlines", "two words"])
def test_what_is_no_token_is_still_refused(token):
    with pytest.raises(InvalidInput, match="token"):
        ArtemisClient(["http://n1"], token=token)


@pytest.mark.parametrize("form", FROM_FILES[-2:])
def test_the_commands_take_such_a_token_from_a_file_or_the_environment(artemis, monkeypatch, tmp_path, form):
    async def sync():
        async with artemis_client([address], None, token_file=file, cacert=None, cert=None, key=None) as client:
            await client.lookup("orders")

    cluster = FakeCluster()
    sent = set()
    cluster.handle = lambda request: sent.add(request.headers["authorization"]) or httpx.Response(403, content=b" ")
    (tmp_path / "token").write_bytes(form.format("secret").encode())
    monkeypatch.setenv("ARTEMIS_TOKEN", form.format("secret"))
    with serving(cluster) as address:
        for file in (None, tmp_path / "token"):
            assert (
                artemis(f"services --timeout 2m --server {address} {f'--token-file {file}' if file else ''}").code == 4
            )
            with pytest.raises(Refused):
                asyncio.run(sync())
    assert sent == {"Bearer secret"}


def test_an_invalid_token_in_the_environment_is_a_usage_error(artemis, monkeypatch):
    monkeypatch.setenv("ARTEMIS_TOKEN", "two words")
    with serving(FakeCluster()) as address:
        done = artemis(f"services --server {address}")
        assert done.code == 2
        assert "ARTEMIS_TOKEN: has spaces" in done.err
        with pytest.raises(click.UsageError, match=r"^ARTEMIS_TOKEN: has spaces"):
            artemis_client([address], None, token_file=None, cacert=None, cert=None, key=None)


def test_the_bridge_and_the_sync_ignore_a_blank_token(monkeypatch):
    monkeypatch.setenv("ARTEMIS_TOKEN", " \n")
    client = artemis_client(["127.0.0.1:1"], None, token_file=None, cacert=None, cert=None, key=None)
    asyncio.run(client.close())


@pytest.mark.parametrize("form", FROM_FILES)
def test_a_node_takes_such_a_token_from_other_clients(form):
    site = Site()
    password = form.format(site.token("read")).encode()
    basic = base64.b64encode(b"user:" + password).decode()
    assert site.ask(SERVICES, {}, authorization=f"Basic {basic}").status_code == 200
    assert site.ask(SERVICES, {}, authorization="Bearer secret-of-rea").status_code == 401


# TLS


@pytest.fixture(scope="module")
def authority():
    return trustme.CA()


@contextmanager
def running(protocol):
    """Serve an asyncio protocol on loopback, and yield its ``HOST:PORT``."""
    loop = asyncio.new_event_loop()
    transports = []

    def connect():
        served = protocol()
        made = served.connection_made
        served.connection_made = lambda transport: (transports.append(transport), made(transport))
        return served

    server = loop.run_until_complete(loop.create_server(connect, "127.0.0.1", 0, family=socket.AF_INET))
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        server.close()
        for _ in range(5):  # a connection that was just accepted takes some iterations to appear, and to close
            for transport in transports:
                transport.abort()
            loop.run_until_complete(asyncio.sleep(0))
        loop.close()


def tls_port(context, plain_response=TLS_REQUIRED):
    """The TLS layer of a node. Without ``plain_response``, it closes a plain connection silently, as proxies do."""
    return running(lambda: TlsConnection(context, Silent(), lambda _: None, on_plain_http=lambda _: plain_response))


class Silent(asyncio.Protocol):
    pass


class PlainPort(asyncio.Protocol):
    """Responds to a handshake as HTTP servers do."""

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.transport.write(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
        self.transport.close()


def failure_of(register, address, **options):
    with pytest.raises(Unavailable) as caught:
        register(address, **options)
    assert "is the registry running" not in caught.value.message
    return caught.value


@both_clients
@pytest.mark.parametrize("plain_response", [TLS_REQUIRED, b""], ids=["current", "older"])
def test_plain_http_to_a_tls_port_names_tls_and_the_ca(register, authority, plain_response):
    with tls_port(server_side(authority), plain_response) as address:
        message = failure_of(register, f"http://{address}").message
    assert "TLS" in message
    assert "use https:// and pass the cluster's CA with --cacert, or verify= in Python" in message


@both_clients
def test_tls_to_a_plain_port_says_so(register, authority):
    with running(PlainPort) as address:
        error = failure_of(register, f"https://{address}", verify=trusting(authority))
    assert ("does not use TLS on this port; use http://" in error.message, error.definite) == (True, True)


@both_clients
def test_each_problem_with_a_certificate_names_its_remedy(register, authority):
    with tls_port(server_side(authority)) as address:
        assert "verify= in Python" in failure_of(register, f"https://{address}", verify=trusting(trustme.CA())).message
    with tls_port(server_side(authority, "other.test")) as address:
        message = failure_of(register, f"https://{address}", verify=trusting(authority)).message
        assert "use a host that the node's certificate names" in message


@pytest.mark.parametrize(
    ("text", "told"),
    [
        (
            "[SSL: TLSV13_ALERT_CERTIFICATE_REQUIRED] tlsv13 alert certificate required (_ssl.c:2578)",
            "requires a client",
        ),
        ("SSLError: [SSL: TLSV1_ALERT_UNKNOWN_CA] tlsv1 alert unknown ca (_ssl.c:2578)", "rejects the client"),
        ("[SSL: SSLV3_ALERT_CERTIFICATE_REVOKED] ssl/tls alert certificate revoked (_ssl.c:2578)", "revoked"),
    ],
)
def test_a_refused_client_certificate_names_the_option_and_changes_nothing(text, told):
    def handle(request):
        raise httpx.ReadError(text)

    options = {"transport": httpx.MockTransport(handle), "policy": RetryPolicy(attempts_max=1)}
    with ArtemisClient(["http://n1"], **options) as client, pytest.raises(Unavailable, match=told) as caught:
        client.request("/api/pull-out", body={})
    assert ("--cert" in caught.value.message, caught.value.definite) == (True, True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", ["status", "services", "token delete a", "config reload", "debug {}/d", "snapshot save {}/s", "wait a"]
)
def test_every_way_in_which_a_command_connects_explains_tls(artemis, authority, tmp_path, monkeypatch, command):
    monkeypatch.setattr(RetryPolicy, "backoff_s", lambda *_: 0.0)
    trustme.CA().cert_pem.write_to_path(tmp_path / "other.pem")
    line = command.format(tmp_path) + (" --timeout 1s" if command == "wait a" else "")
    with tls_port(server_side(authority)) as address:
        for options in ("", f"--cacert {tmp_path / 'other.pem'}"):

            def is_explained(options=options):
                done = artemis(f"{line} --server {address} {options}")
                return done.code == 3 and re.search("TLS.*--cacert", done.err) and "no node responds" not in done.err

            until(is_explained)  # on a busy machine, a command may time out before its handshake
