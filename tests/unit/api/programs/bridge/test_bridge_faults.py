"""Responses of an old registry that are malformed, huge or endless, and the command line of the bridge."""

import asyncio
import gzip
import json
import tracemalloc

import httpx
import pytest

from artemis.api.programs.bridge import connections, eureka, java
from artemis.api.programs.bridge import http as http_module
from artemis.api.programs.bridge.adapter import SourceError
from artemis.api.programs.bridge.http import Http
from artemis.api.programs.cli import tools
from artemis.api.programs.mirror import connections as mirror_connections
from artemis.client.testing import registry
from jepsen_lite.waiting import until_async
from tests.support.bridge import bridged
from tests.support.consuls import MockConsul
from tests.support.old_registries import MockEureka, MockJava

MEGABYTE = 1024 * 1024
SUCCESS = json.dumps(MockJava.SUCCESS)[1:-1].encode()


async def endless(chunk, pause_s=0.0):
    while True:
        yield chunk
        await asyncio.sleep(pause_s)


def compressed(content):
    return httpx.Response(200, headers={"content-encoding": "gzip"}, stream=httpx.ByteStream(content))


def listing(instances):
    """The same text as a listing of either kind."""
    services = b'[{"name": "A", "instance": [%b], "instances": [%b]}]' % (instances, instances)
    return b'{"applications": {"application": %b}, "services": %b, %b}' % (services, services, SUCCESS)


MALFORMED = [
    *(b"", b"{}", b"null", b"[]", b"<applications/>", b'{"applications": null, "services": null, %b}' % SUCCESS),
    b'{"applications": {"application": 7}, "services": 7}',
    b'{"responseStatus": {"status": "fail", "errorCode": "service-unavailable"}, "services": []}',
    listing(b"{}")[:-20],
    listing(b"[" * 100_000),
    listing(b"[" * 100_000 + b"]" * 100_000),
]


@pytest.mark.slow
@bridged(MockEureka, MockJava)
async def test_a_bad_listing_changes_nothing(world):
    responses = [httpx.Response(200, content=each) for each in MALFORMED]
    responses += [httpx.Response(status, headers={"location": "/"}) for status in (204, 302, 401, 404, 500)]
    responses += [compressed(b"not gzip"), compressed(gzip.compress(listing(b""))[:-4])]
    world.old.start("web", "old", 1)
    await world.start("web", "new", 2)
    bridge = world.bridge()
    await bridge._new_tenure(bridge.registry).read()

    for response in responses:

        async def fault(request, response=response):
            return response if request.url.path.endswith(("/apps", "services.json")) else None

        world.old.fault = fault
        with pytest.raises(SourceError, match=r"^http://old"):
            await bridge._adapter.fetch()

    world.old.fault = None
    running = world.run()
    await world.agree({"web/old": 1, "web/new": 2})
    before = await world.revision(), world.old.writes()
    world.old.fault = lambda _: asyncio.sleep(0, httpx.Response(200, content=b"{}"))
    await until_async(lambda: not running.status.is_ready)
    await world.polls(3)
    assert (await world.revision(), world.old.writes()) == before


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (lambda: httpx.Response(200, content=endless(b" " * 65_536)), "exceeds 1048576 bytes"),
        (lambda: httpx.Response(200, content=endless(b" ", 0.01)), "no complete response within"),
        (lambda: compressed(gzip.compress(b" " * 16 * MEGABYTE, 1)), "exceeds 1048576 bytes"),
        (lambda: httpx.Response(200, headers={"content-encoding": "x"}, content=endless(b"a")), "content encoding"),
    ],
)
def test_a_huge_or_endless_response_costs_bounded_time_and_memory(response, message):
    made = response()
    http = Http(["http://old"], transport=httpx.MockTransport(lambda _: made), verify=False)
    timeout_s = 0.05 if "within" in message else 60
    tracemalloc.start()
    try:
        with pytest.raises(SourceError, match=message):
            asyncio.run(http.request("GET", "/apps", bytes_max=MEGABYTE, timeout_s=timeout_s))
        assert tracemalloc.get_traced_memory()[1] < 6 * MEGABYTE
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@bridged(MockEureka, MockJava)
async def test_very_many_tiny_values_are_refused_and_a_few_are_skipped(world):
    async def fetch(instances):
        async def fault(request):
            is_listing = request.url.path.endswith(("/apps", "services.json"))
            return httpx.Response(200, content=listing(instances)) if is_listing else None

        world.old.fault = fault
        return await world.bridge()._adapter.fetch()

    found = await fetch(
        b'{}, 7, null, "a", [], {"metadata": {"a": {}}}, {"port": "\xff"}, {"a": "%b"}' % (b"x" * 300_000)
    )
    assert (len(found.skipped), found.originals) == (8, {})
    with pytest.raises(SourceError, match=f"more than {http_module.VALUES_MAX} values"):
        await fetch(b"0," * http_module.VALUES_MAX + b"0")
    with pytest.MonkeyPatch.context() as patch:
        for module in eureka, java:
            patch.setattr(module, "INSTANCES_MAX", 2)
        with pytest.raises(SourceError, match="more than 2 instances"):
            await fetch(b"{}, {}, {}")


@pytest.fixture
def command(monkeypatch, capsys):
    """Runs ``artemis bridge`` between a registry in memory and ``command.old``, for its exit code and output."""

    def run(*arguments):
        code = tools.main(["bridge", *arguments])
        return code, "".join(capsys.readouterr())

    run.old = MockEureka()
    monkeypatch.setattr(eureka.EurekaAdapter, "refresh_s", 0.0, raising=False)
    with registry() as memory:
        monkeypatch.setattr(mirror_connections, "AsyncArtemisClient", lambda *_, **__: memory.async_client())
        monkeypatch.setattr(connections, "Http", lambda urls, **options: Http(urls, transport=run.old, **options))
        yield run


def test_dry_run_fails_instead_of_agreeing_while_consul_hides_everything(command):
    command.old = MockConsul()
    assert command("consul", "http://old", "--dry-run") == (0, "Both sides agree.\n")
    command.old.has_token = False
    code, output = command("consul", "http://old", "--dry-run")
    assert (code, "agree" in output, "may not read all services" in output) == (1, False, True)


@pytest.mark.slow
def test_check_says_what_still_registers_and_exits_with_0_when_nothing_does(command):
    command.old.start("web", "a\x1b")
    command.old.start("other", "b")
    arguments = "eureka", "http://old/eureka", "--service", "W*"
    code, output = command(*arguments, "--check")
    assert (code, output.splitlines()[0]) == (1, r"registers at the old registry: web/a\x1b 127.0.0.1:80")
    assert json.loads(command(*arguments, "--check", "--json")[1])["instances"][0]["service_id"] == "web"
    assert command(*arguments, "--dry-run") == (0, "in: register web a\\x1b http://localhost:80/ up\n")
    command.old.stop("web", "a\x1b")
    assert command(*arguments, "--check") == (
        0,
        "The selected services have moved. 1 others still need the old registry, such as other.\n",
    )
    assert json.loads(command(*arguments, "--check", "--json")[1])["can_switch_off"] is False
    command.old.stop("other", "b")
    assert "Switch it off" in command(*arguments, "--check")[1]
    command.old.go_down()
    assert command(*arguments, "--check")[0] == 3


@pytest.mark.slow
def test_credentials_are_sent_and_never_shown(command, tmp_path):
    sent = []

    async def refuse(request):
        sent.append(request.headers["authorization"])
        return httpx.Response(401)

    command.old.fault, secret = refuse, tmp_path / "secret"
    secret.write_text("pass-word-of-twenty-chars\n")
    for arguments in (
        ["http://ann:pass-word-of-twenty-chars@old/eureka"],
        ["http://old/eureka", "--old-user", "ann", "--old-password-file", str(secret)],
        ["http://old/eureka", "--old-token-file", str(secret)],
    ):
        code, output = command("eureka", *arguments, "--check")
        assert (code, "HTTP 401" in output, "pass-word" in output) == (3, True, False)
    basic = "Basic YW5uOnBhc3Mtd29yZC1vZi10d2VudHktY2hhcnM="
    assert sent == [basic, basic, "Bearer pass-word-of-twenty-chars"]


def test_a_password_file_that_cannot_be_decoded_is_named(command, tmp_path):
    path = tmp_path / "password"
    path.write_text("paßwort\n", "latin-1")
    code, output = command("eureka", "http://old", "--old-user", "ann", "--old-password-file", str(path))
    assert (code, f"{path}: line 1 is not valid UTF-8" in output) == (2, True), output


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("old:8761", "each URL must be http://"),
        (",", "must name a node"),
        ("http://a:b@old,http://a:c@peer", "one user and password"),
        ("http://old --check --clean", "only one of"),
        ("http://old --name A", "lower-case"),
        ("http://old --ttl 1s", "3s to 1d"),
        ("http://old --probe-listen 80", "--probe-listen must be HOST:PORT"),
        ("http://old --old-key k", "requires --old-cert"),
        ("http://old --old-user ann", "requires --old-password-file"),
        ("http://old --old-token-file missing", "cannot read"),
        ("https://old --old-cacert missing", "TLS of the old registry"),
    ],
)
def test_a_bad_option_is_named(command, arguments, message):
    code, output = command("eureka", *arguments.split())
    assert (code, message in output, command.old.requests) == (2, True, []), output
