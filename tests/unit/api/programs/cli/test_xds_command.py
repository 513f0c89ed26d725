"""``artemis xds-bootstrap`` for members with various settings. ``tests/cluster/xds`` has the real clients."""

import codecs
import json
import socket
from collections import Counter
from functools import partial
from itertools import permutations
from types import SimpleNamespace

import httpx
import pytest

from artemis.api.programs.cli import tools
from artemis.api.programs.cli.xds import servers
from artemis.api.protocols.xds.messages import SERVICE_CONFIG_KEY, TOKEN_KEY

IPV4 = ("10.0.0.1", "10.0.0.2", "10.0.0.3")
OPEN = {
    "xds_listen": "0.0.0.0:8502",
    "xds_tls_listen": "",
    "xds_plain_listen": "",
    "tls_cert_file": "",
    "tls_client_certificates": "ignored",
    "access": "off",
}
TLS = OPEN | {"tls_cert_file": "cert.pem", "access": "enforce"}
CERTIFICATES = TLS | {"tls_client_certificates": "accepted"}
ALL_PORTS = CERTIFICATES | {"xds_tls_listen": "0.0.0.0:8503", "xds_plain_listen": "0.0.0.0:8504"}
RETRIES = {
    "maxAttempts": 3,
    "initialBackoff": ".1s",
    "maxBackoff": "1s",
    "backoffMultiplier": 2,
    "retryableStatusCodes": ["unavailable", 8],
}


@pytest.fixture
def bootstrap(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "token").write_bytes(codecs.BOM_UTF8 + b"secret\r\n")

    def run(options="", settings=OPEN, hosts=IPV4, down=None, without_xds=()):
        def respond(request):
            if request.url.host == down:
                raise httpx.ConnectError("connection refused")
            own = {"xds_listen": ""} if request.url.host in without_xds else {}
            return httpx.Response(200, json={"properties": settings | own})

        members = [{"node_id": host, "url": f"http://{host}:8080"} for host in hosts]
        transport = httpx.MockTransport(respond)
        monkeypatch.setattr(servers, "read", lambda _: {"members": members})
        monkeypatch.setattr(servers, "http", lambda: httpx.Client(transport=transport))
        code = tools.main(["xds-bootstrap", *options.split()])
        output = capsys.readouterr()
        file = json.loads(output.out or "{}")
        uris = [each["server_uri"] for each in file.get("xds_servers", ())]
        return SimpleNamespace(code=code, file=file, uris=uris, stdout=output.out, stderr=output.err)

    return run


@pytest.mark.parametrize(("scheme", "hosts"), [("ipv4", IPV4), ("ipv6", ("[fd00::1]", "[fd00::2]"))])
def test_the_first_entry_lists_all_members(bootstrap, scheme, hosts):
    done = bootstrap("--id a", hosts=hosts)
    first, *members = done.uris
    assert sorted(members) == [f"{host}:8502" for host in hosts]
    assert first == f"{scheme}:{','.join(members)}"
    as_go_reads_it = {key.lower(): value for key, value in done.file["xds_servers"][0].items()}
    assert as_go_reads_it["server_uri"] == f"dns:///{members[0]}"
    for_node = bootstrap("--id a --language node", hosts=hosts)
    assert (for_node.uris, for_node.stderr) == ([first], "")


@pytest.mark.parametrize(
    "case",
    [
        {"options": "--language go"},
        {"options": "--language java"},
        {"settings": TLS},
        {"hosts": ("10.0.0.1", "10.0.0.2", "n3.example")},
        {"hosts": ("10.0.0.1", "10.0.0.2", "[fd00::3]")},
    ],
)
def test_a_caller_that_cannot_use_a_list_is_told_what_to_use(bootstrap, case):
    done = bootstrap(**case)
    assert len(done.uris) == 3
    assert "Use --address" in done.stderr


@pytest.mark.parametrize("options", ["", "--language go --retries 2 --caller-token-file token"])
def test_a_host_gets_the_same_file_each_time(bootstrap, options):
    """Members may report each other in any order."""
    (file,) = {bootstrap(options, hosts=hosts).stdout for hosts in permutations(IPV4)}
    assert file == bootstrap(f"{options} --id {socket.gethostname()}").stdout


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["web-{}", "ip-10-0-{}-17.ec2.internal"])
def test_hosts_spread_evenly_over_the_members(bootstrap, monkeypatch, pattern):
    firsts = Counter()
    for number in range(240):
        monkeypatch.setattr(socket, "gethostname", partial(pattern.format, number))
        firsts[bootstrap().uris[1]] += 1
    assert all(60 <= firsts[f"{host}:8502"] <= 100 for host in IPV4), firsts


@pytest.mark.parametrize(("caller_id", "order"), [("a", [3, 1, 2]), ("billing", [1, 2, 3]), ("web-1", [2, 3, 1])])
def test_an_id_gives_the_order_of_0_6_0_on_any_host(bootstrap, caller_id, order):
    """Another order would change the deployed files, and restart their callers."""
    assert bootstrap(f"--id {caller_id} --language go").uris == [f"10.0.0.{number}:8502" for number in order]


def test_a_member_that_does_not_respond_comes_last_until_it_is_back(bootstrap):
    before = bootstrap("--language go")
    first, *others = before.uris
    during = bootstrap("--language go", down=first.removesuffix(":8502"))
    assert during.uris == [*others, first]
    assert "cannot be read" in during.stderr
    assert "is assumed to serve xDS on port 8502" in during.stderr
    assert bootstrap("--language go").stdout == before.stdout


def test_members_without_xds_are_left_out(bootstrap):
    done = bootstrap("--language go", without_xds=["10.0.0.1"])
    assert sorted(done.uris) == ["10.0.0.2:8502", "10.0.0.3:8502"]
    assert "10.0.0.1 is left out" in done.stderr
    done = bootstrap(without_xds=IPV4)
    assert (done.code, done.stdout, "set xds_listen" in done.stderr) == (1, "", True)


@pytest.mark.parametrize(
    ("settings", "options", "port", "kind"),
    [
        (ALL_PORTS, "--cert-file c --key-file k", 8502, "tls"),
        (ALL_PORTS, "--caller-token-file token", 8503, "tls"),
        (ALL_PORTS, "--language java", 8503, "tls"),
        (ALL_PORTS, "--language node", 8504, "insecure"),
        (TLS, "--language java", 8502, "tls"),
        (CERTIFICATES, "", 8502, "tls"),
        (CERTIFICATES, "--language node --address 127.0.0.1:9", 9, "insecure"),
    ],
)
def test_a_caller_gets_the_most_secure_port_that_it_can_use(bootstrap, settings, options, port, kind):
    (entry,) = bootstrap(options, settings, IPV4[:1]).file["xds_servers"]
    assert entry["server_uri"].endswith(f":{port}")
    assert [each["type"] for each in entry["channel_creds"]] == [kind]


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("--language java", "set xds_tls_listen"),
        ("--caller-token-file token", "set xds_tls_listen"),
        ("--language node", "set xds_plain_listen"),
        ("--language node --ca-file ca", "cannot use TLS"),
        ("--language java --cert-file c --key-file k", "cannot present a certificate"),
        ("--caller-token-file missing", "No such file"),
        ("--retries 5", "not in the range"),
    ],
)
def test_a_file_that_cannot_work_is_not_printed(bootstrap, options, reason):
    done = bootstrap(options, CERTIFICATES)
    assert (done.code > 0, done.file) == (True, {})
    assert reason in done.stderr


def test_what_has_no_effect_is_named(bootstrap, tmp_path):
    retries = RETRIES | {"backoffMultiplier": 1.5, "retryableStatusCodes": ["UNAVAILABLE", "ABORTED"]}
    config = {"methodConfig": [{"name": [{"service": "S"}], "retryPolicy": retries, "waitForReady": True}]}
    (tmp_path / "config").write_text(json.dumps(config, indent=2), "utf-8-sig", newline="\r\n")
    done = bootstrap("--service-config config --call-timeout 1500ms --caller-token-file token", OPEN)
    metadata = done.file["node"]["metadata"]
    assert metadata[TOKEN_KEY] == "secret"
    assert json.loads(metadata[SERVICE_CONFIG_KEY])["methodConfig"][1] == {"name": [{}], "timeout": "1.500s"}
    for part in ("waitForReady", "backoffMultiplier", "ABORTED", "token without TLS"):
        assert part in done.stderr


@pytest.mark.parametrize(
    ("method_config", "reason"),
    [
        ({"name": [{}], "timeout": "5"}, "timeout"),
        ({"name": [{}], "timout": "5s"}, "unknown field `timout`"),
        ({"name": [{"method": "M"}]}, "requires its service"),
        ({"name": [{}], "retryPolicy": RETRIES | {"initialBackoff": "0s"}}, "above 0"),
        ({"name": [{"service": str(number)} for number in range(201)]}, "may name 200"),
        ({"name": [{}, {"service": ""}]}, "two entries for all methods"),
    ],
)
def test_an_invalid_service_config_is_refused(bootstrap, tmp_path, method_config, reason):
    (tmp_path / "config").write_text(json.dumps({"methodConfig": [method_config]}))
    done = bootstrap("--service-config config --retries 1")
    assert done.code == 2
    assert reason in done.stderr


def test_options_override_the_default_entry_of_a_config_in_the_spelling_of_go_or_node(bootstrap, tmp_path):
    retries = {key[0].upper() + key[1:]: value for key, value in RETRIES.items()}
    entry = {"name": [{}], "retryPolicy": retries, "timeout": {"seconds": 1, "nanos": 5}}
    (tmp_path / "config").write_text(json.dumps({"methodConfig": [entry]}))

    def entries(options):
        metadata = bootstrap(f"--service-config config {options}").file["node"]["metadata"]
        return json.loads(metadata[SERVICE_CONFIG_KEY])["methodConfig"]

    assert entries("--call-timeout 5s") == [{"name": [{}], "retryPolicy": RETRIES, "timeout": "5.000s"}]
    assert entries("--retries 0") == [{"name": [{}], "timeout": entry["timeout"]}]


def test_a_private_ca_that_the_caller_lacks_is_pointed_out(bootstrap):
    assert "without --ca-file" in bootstrap("--cacert ca", TLS).stderr
    assert "without --ca-file" not in bootstrap("--cacert ca --ca-file ca", TLS).stderr
    assert "without --ca-file" not in bootstrap("", TLS).stderr
