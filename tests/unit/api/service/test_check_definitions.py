"""Validation of health checks, and the targets they resolve to. Nothing here opens a connection."""

from base64 import b64encode

import msgspec
import pytest

from artemis.api.common.checks.networks import CheckNetworks
from artemis.api.common.checks.targets import describe_target, resolve_target, validate_checks, without_credentials
from artemis.checks.definitions import CheckDefinition
from artemis.errors import InvalidInput
from artemis.model import Instance

NETWORKS = CheckNetworks(["10.0.0.0/8", "fd12::/16"])
INSTANCE = Instance(service_id="s", instance_id="i", ip="10.0.0.9", port=8080)


def http(url="/health", **fields):
    return CheckDefinition(type="http", url=url, **fields)


def tcp(**fields):
    return CheckDefinition(type="tcp", **fields)


def refusal(*definitions, instance=INSTANCE, networks=NETWORKS):
    with pytest.raises(InvalidInput) as raised:
        validate_checks(definitions, instance, networks)
    return raised.value


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("definition", "instance_fields", "described"),
    [
        (tcp(), {}, "10.0.0.9:8080"),
        (tcp(), {"ip": None, "port": 0, "url": "postgres://u:p@db.example:5432/x"}, "db.example:5432"),
        (tcp(address="[FD12:0::1]:5"), {}, "[fd12::1]:5"),
        (tcp(address="db.example.:5"), {}, "db.example.:5"),
        (tcp(address="LocalHost:5"), {}, "10.0.0.9:5"),
        (tcp(address="127.0.0.2:5"), {}, "10.0.0.9:5"),
        (tcp(address="[::1]:5"), {"port": 0}, "10.0.0.9:5"),
        (tcp(address="[::ffff:127.0.0.1]:5"), {}, "10.0.0.9:5"),
        (tcp(address=":5"), {}, "10.0.0.9:5"),
        (tcp(address="0.0.0.0:5"), {}, "10.0.0.9:5"),
        (http("http://[::]:81/"), {}, "http://10.0.0.9:81/"),
        (
            http(headers=(("Connection", "close"), ("Content-Length", "0"), ("A", "b\tc"))),
            {},
            "http://10.0.0.9:8080/health",
        ),
        (CheckDefinition(type="grpc", service="a.B"), {}, "10.0.0.9:8080/a.B"),
        (http(), {}, "http://10.0.0.9:8080/health"),
        (http(), {"protocol": "HTTPS"}, "https://10.0.0.9:8080/health"),
        (http("//10.1.1.1/x"), {}, "http://10.0.0.9:8080//10.1.1.1/x"),
        (http("HTTPS://web.example"), {}, "https://web.example:443/"),
        (http("http://localhost:81/a b/é#top"), {}, "http://10.0.0.9:81/a%20b/%C3%A9"),
        (http(None), {"health_check_url": "http://10.0.0.7/up"}, "http://10.0.0.7:80/up"),
        (http(None), {"health_check_url": "/up\r\nX: y"}, "http://10.0.0.9:8080/up%0D%0AX:%20y"),
        (CheckDefinition(type="ttl", ttl_ms=5_000), {}, ""),
    ],
)
def test_targets(definition, instance_fields, described):
    instance = INSTANCE.replace(**instance_fields)
    validate_checks([definition], instance, NETWORKS)
    assert describe_target(definition, instance) == described


@pytest.mark.parametrize(
    ("definition", "field"),
    [
        (CheckDefinition(type="script"), "type"),
        (CheckDefinition(type="ttl"), "ttl_ms"),
        (CheckDefinition(type="ttl", ttl_ms=5_000, interval_ms=1_000), "interval_ms"),
        (tcp(ttl_ms=5_000), "ttl_ms"),
        (tcp(url="/health"), "url"),
        (tcp(service="a"), "service"),
        (tcp(name=""), "name"),
        (tcp(name="a\nb"), "name"),
        (tcp(name="\ud800"), "name"),
        (tcp(interval_ms=999), "interval_ms"),
        (tcp(interval_ms=3_600_001), "interval_ms"),
        (tcp(timeout_ms=99), "timeout_ms"),
        (tcp(timeout_ms=60_001), "timeout_ms"),
        (tcp(failures=0), "failures"),
        (tcp(passes=101), "passes"),
        (tcp(initial="failing"), "initial"),
        (tcp(remove_after_ms=59_999), "remove_after_ms"),
        (tcp(remove_after_ms=2**64), "remove_after_ms"),
        (tcp(address="10.0.0.9"), "address"),
        (tcp(address="10.0.0.9:0"), "address"),
        (tcp(address="10.0.0.9:65536"), "address"),
        (tcp(address="fd12::1:80"), "address"),
        (tcp(address="10.1:80"), "address"),
        (tcp(address="11.0.0.1:80"), "address"),
        (tcp(tls_server_name="db.example"), "tls_server_name"),
        (tcp(tls=True, tls_server_name="a b"), "tls_server_name"),
        (http(None), "url"),
        (http("health"), "url"),
        (http("ftp://10.0.0.9/"), "url"),
        (http("http://"), "url"),
        (http("http://10.0.0.9:x/"), "url"),
        (http("http://169.254.169.254/"), "url"),
        (http("/a\r\nb"), "url"),
        (http(tls=True), "tls"),
        (http(method="POST"), "method"),
        (http(headers=(("a", "b"),) * 17), "headers"),
        (http(headers=(("", "b"),)), "headers"),
        (http(headers=(("Content-length", "1"),)), "headers"),
        (http(headers=(("Host", "a"), ("host", "b"))), "headers"),
    ],
)
def test_an_invalid_check_names_its_field(definition, field):
    assert refusal(tcp(), definition).field == f"checks[1].{field}"


def test_bounds_of_an_instance():
    validate_checks([tcp()] * 4, INSTANCE, NETWORKS)
    assert refusal(*[tcp()] * 5).field == "checks"
    validate_checks([http("/" + "a" * 2_100)], INSTANCE, NETWORKS)
    assert "4096 bytes" in refusal(*[http("/" + "a" * 2_100)] * 2).rule
    assert refusal(tcp(name="a"), http(name="a")).field == "checks[1].name"


@pytest.mark.parametrize("definition", [tcp(), http(), tcp(address="localhost:5"), http("http://127.0.0.1/")])
def test_a_check_at_the_instance_needs_its_host(definition):
    assert "no usable ip" in refusal(definition, instance=INSTANCE.replace(ip=None)).rule


@pytest.mark.parametrize("definition", [tcp(), http()])
def test_a_check_at_the_instance_needs_its_port(definition):
    assert "no port" in refusal(definition, instance=INSTANCE.replace(port=0)).rule


def test_only_ttl_checks_work_without_check_networks():
    validate_checks([CheckDefinition(type="ttl", ttl_ms=5_000)], INSTANCE, CheckNetworks([]))
    assert "check_networks is not set" in refusal(tcp(address="db.example:5"), networks=CheckNetworks([])).rule


def test_secrets_are_sent_but_never_shown():
    definition = http("http://10.0.0.9?key=secret", headers=(("Authorization", "secret"),))
    target = resolve_target(definition, INSTANCE)
    assert (target.path, target.headers) == ("/?key=secret", definition.headers)
    errors = [
        refusal(http(None), instance=INSTANCE.replace(health_check_url="http://user:secret@10.0.0.9/")),
        refusal(without_credentials(http("http://user:secret/@10.0.0.9/"))),
        refusal(http("10.0.0.9/?key=secret")),
        refusal(http("http://11.0.0.9/?key=secret")),
        refusal(http(headers=(("Authorization", "secret\r\nA: b"),))),
        refusal(http(headers=(("Authorization: secret", ""),))),
    ]
    assert "secret" not in f"{target} {target!r} {definition!r} {errors}"


@pytest.mark.parametrize(
    ("credentials", "sent"),
    [
        ("user:secret", b"user:secret"),
        ("user", b"user:"),
        (":a:b@c", b":a:b@c"),
        ("a%40b:%2F%FFü", b"a@b:/\xff\xc3\xbc"),
    ],
)
def test_credentials_in_a_url_become_a_header(credentials, sent):
    url, header = f"https://{credentials}@10.0.0.9/a@b?c", ("Authorization", f"Basic {b64encode(sent).decode()}")
    assert without_credentials(http(url)) == http("https://10.0.0.9/a@b?c", headers=(header,))
    own = (("authorization", "Bearer x"),)
    assert without_credentials(http(url, headers=own)) == http("https://10.0.0.9/a@b?c", headers=own)


def test_stored_order_and_defaults():
    stored = ["tcp", None, None, "GET", [], None, False, "", None, False, 10_000, 2_000, 2, 1, "starting", None, None]
    stored += [True, None]
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(tcp())) == stored
