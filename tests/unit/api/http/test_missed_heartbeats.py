"""In every protocol, a request that fails names exactly the leases and TTL checks that it would have renewed."""

import orjson
import pytest
from msgspec.structs import replace

from artemis.access.tokens import PutToken, Token
from artemis.api.config.settings import AccessSettings
from artemis.api.service.access.authenticator import digest_of
from tests.support import eureka
from tests.support.open_connections import IDLE_S, LOOKUP, Server, heartbeat
from tests.support.virtual_time import run

TOKEN = b"authorization: Bearer secret\r\n"


def request(line, body=None):
    content = b"" if body is None else orjson.dumps(body)
    head = b"%b HTTP/1.1\r\nhost: a\r\n%bcontent-type: application/json\r\n" % (line.encode(), TOKEN)
    return b"%bcontent-length: %d\r\n\r\n%b" % (head, len(content), content)


KEY = {"region_id": "lab", "service_id": "orders", "instance_id": "b"}
CHECKS = [{"type": "ttl", "name": name, "ttl_ms": 30_000} for name in ("x", "y")]
INSTANCE = {**KEY, "zone_id": "zone1", "url": "http://a", "lease_ttl_ms": 30_000, "checks": CHECKS}
NATIVE = request("POST /api/registry/register", {"instances": [INSTANCE]})
EUREKA = request(f"POST {eureka.ORDERS}", {"instance": eureka.INSTANCE})
CONSUL = request("PUT /v1/agent/service/register", {"Name": "orders", "Port": 80, "Check": {"TTL": "30s"}})
NODE_CHECK = request("PUT /v1/agent/check/register", {"Name": "disk", "TTL": "30s"})
CASES = {
    "heartbeat": (NATIVE, heartbeat("b", headers=TOKEN), ["lease"]),
    "repeat": (heartbeat("a", headers=TOKEN), heartbeat("a", headers=TOKEN), ["lease"]),
    "unknown-instance": (NATIVE, heartbeat("c", headers=TOKEN), []),
    "tiny-timeout": (NATIVE, heartbeat("b", headers=TOKEN + b"x-artemis-timeout-ms: 10\r\n"), []),
    "registration": (NATIVE, NATIVE, ["lease", "check", "check"]),
    "report": (NATIVE, request("POST /api/checks/report", {**KEY, "name": "x", "verdict": "passing"}), ["check"]),
    "report-of-failure": (NATIVE, request("POST /api/checks/report", {**KEY, "verdict": "failing"}), []),
    "eureka": (EUREKA, request(f"PUT {eureka.ORDERS}/{eureka.ID}"), ["lease"]),
    "eureka-registration": (EUREKA, EUREKA, ["lease"]),
    "consul": (CONSUL, request("PUT /v1/agent/check/pass/service:orders"), ["check"]),
    "consul-short-id": (CONSUL, request("PUT /v1/agent/check/pass/orders"), ["check"]),
    "consul-failure": (CONSUL, request("PUT /v1/agent/check/fail/service:orders"), []),
    "consul-unknown": (CONSUL, request("PUT /v1/agent/check/pass/other"), []),
    "consul-registration": (CONSUL, CONSUL, ["check"]),
    "consul-node": (NODE_CHECK, request("PUT /v1/agent/check/pass/disk"), ["check"]),
}


@pytest.mark.sample(2)
@pytest.mark.parametrize("fault", ["uncommitted", "late", "forbidden"])
@pytest.mark.parametrize("case", CASES)
def test_a_failed_request_names_what_it_would_have_renewed(case, fault):
    first, second, expected = CASES[case]

    async def story():
        server = Server(consul=True)
        connection = await server.connect(LOOKUP, "a")
        assert (await server.send(connection, first)).startswith(b"HTTP/1.1 20")
        if fault == "forbidden":
            await server.commit(PutToken(Token("app", digest_of(b"secret"), "register", ("billing",))))
            server.app.use(replace(server.settings, access=AccessSettings(mode="enforce")))
        if fault == "late":
            server.config.age_tracker.rewind(server.config.age_tracker.now() - 60)
        else:
            server.node.cut_off = True
        await server.send(connection, second, IDLE_S)
        await server.close()
        pressure = server.app.resources.pressure
        failures = pressure.delayed if fault == "late" else pressure.failed
        return [kind for renewal in failures.renewals for kind, _ in renewal.subjects(server.node.registry)]

    assert run(story()) == ([] if fault == "forbidden" else expected)
