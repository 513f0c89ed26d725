"""A shortcut never changes a result.

Clients repeat their requests on open connections while conditions change. Responses, leases and request counts must be
the same as with ``fast_path = false``. Time is virtual.
"""

import asyncio
import re

from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from artemis.access.tokens import DeleteToken, PutToken, Token
from artemis.api.config.settings import AccessSettings
from artemis.api.service.access.authenticator import USES_S, digest_of
from artemis.model import key_of
from tests.support.examples import examples
from tests.support.open_connections import LOOKUP, Server, get, heartbeat
from tests.support.replica import instance, register, unregister
from tests.support.virtual_time import run

TOKEN = Token("app", digest_of(b"secret"), "register")
BEARER = b"authorization: Bearer secret\r\n"
INSTANCES = [instance("orders", name) for name in "ab"]
SLOW_MS = 3_000
REQUESTS = {
    "heartbeat": heartbeat("a", headers=BEARER),
    "two instances": heartbeat("a", "b", headers=BEARER),
    "no token": heartbeat("a"),
    "named timeout": heartbeat("a", headers=BEARER + b"x-artemis-timeout-ms: 1800\r\n"),
    "timeout in the query": heartbeat("b", headers=BEARER).replace(b".json", b".json?timeout-ms=5000"),
    "epoch": heartbeat("a", headers=BEARER, expectedEpoch=1),
    "other path": heartbeat("a", headers=BEARER).replace(b"/artemis", b"").replace(b".json", b""),
    "register": heartbeat("b", headers=BEARER).replace(b"heartbeat", b"register"),
    "lookup": LOOKUP.replace(b"host:", BEARER + b"host:"),
    "stale lookup": get("/api/discovery/service?serviceId=orders&consistency=stale", BEARER),
    "Consul's health": get("/v1/health/service/orders", BEARER),
    "Eureka's list": get("/eureka/apps", BEARER),
    "Eureka's delta": get("/eureka/apps/delta", BEARER),
    "Eureka's heartbeat": get("/eureka/apps/orders/a", BEARER).replace(b"GET", b"PUT"),
}
EVENTS = (
    *("nothing", "slow", "slow without allowance", "leader lost", "cut off", "outcome lost", "lagging", "not ready"),
    *("access off", "access warn", "access enforce", "token deleted", "token limited", "token expired", "draining"),
    *("unregistered", "registered again", "shorter lease", "leases expired", "snapshot"),
    *("healed",) * 5,
)


async def happen(server, event):
    node, cluster = server.node, server.cluster

    async def commit(command):
        """Write at another node, so that a lagging one does not know."""
        if cluster.leader_id is not None:
            await cluster["n2"].propose(command, timeout_ms=1_000)
        # A request during which the node learns of a revocation may be served or refused.
        if isinstance(command, PutToken | DeleteToken):
            node.catch_up()

    match event:
        case "slow" | "slow without allowance":
            node.delay_ms = SLOW_MS
            node.allowance_ms = 2 * SLOW_MS if event == "slow" else 0
        case "leader lost":
            cluster.leader_id = None
        case "cut off":
            node.cut_off = True
        case "outcome lost":
            node.loses_answers = 1
        case "lagging":
            node.follows = False
        case "not ready":
            node.ready = False
        case "access off" | "access warn" | "access enforce":
            server.app.use(replace(server.settings, access=AccessSettings(mode=event.split()[1])))
        case "token deleted":
            await commit(DeleteToken(TOKEN.id))
        case "token limited":
            await commit(PutToken(replace(TOKEN, services=("billing",))))
        case "token expired":
            server.now_ms += 2_000
        case "draining":
            server.app.drain()
        case "unregistered":
            await commit(unregister(INSTANCES[0]))
        case "registered again":
            await commit(unregister(*INSTANCES))
            await commit(register(*INSTANCES))
        case "shorter lease":
            await commit(register(*INSTANCES, ttl_ms=5_000))
        case "leases expired":
            cluster.advance(60_000)
        case "snapshot":
            node.install_snapshot(cluster["n2"])
        case "healed":
            cluster.leader_id = "n2"
            node.cut_off = False
            node.ready = node.follows = True
            node.delay_ms = node.allowance_ms = 0
            await commit(PutToken(replace(TOKEN, ends_at_ms=server.now_ms + 1_000)))
            await commit(register(*INSTANCES))


async def transcript(names, events, access, rate_limit, *, fast_path):
    server = Server(
        fast_path=fast_path,
        access=AccessSettings(mode=access),
        rate_limits={"heartbeat": rate_limit},
        consul=True,
        region_id="lab",
    )
    await happen(server, "healed")
    connections = [await server.connect(REQUESTS[name]) for name in names]
    seen = []
    for event in events:
        await happen(server, event)
        for name, connection in zip(names, connections, strict=True):
            server.cluster.advance(100)
            await server.send(connection, REQUESTS[name], idle_s=0.5)
            await asyncio.sleep(3 * server.node.delay_ms / 1000)  # a heartbeat can take two commits
            # Errors name the time that was left, which the two paths round differently.
            response = re.sub(rb"\d+ ms|content-length: \d+", b"", connection.transport.written)
            assert response.startswith(b"HTTP/1.1 ")
            records = [server.cluster["n2"].registry.find(key_of(each)) for each in INSTANCES]
            seen.append((event, name, response, [record and record.deadline_ms for record in records]))
    for family in server.metrics.restricted_registry(["artemis_http_requests_total"]).collect():
        seen += family.samples
    await server.close()
    await asyncio.sleep(USES_S + SLOW_MS / 1000)  # until the use of the token is stored
    return seen


@settings(max_examples=examples(30))
@given(
    names=st.lists(st.sampled_from(list(REQUESTS)), min_size=1, max_size=3),
    events=st.lists(st.sampled_from(EVENTS), min_size=8, max_size=30),
    access=st.sampled_from(["off", "enforce"]),
    rate_limit=st.sampled_from([1_000, 4, 12]),
)
@example(names=["heartbeat", "named timeout"], events=["slow", "healed"], access="off", rate_limit=1_000)
@example(
    names=["Eureka's heartbeat"],
    events=["nothing", "cut off", "healed", "unregistered"],
    access="enforce",
    rate_limit=4,
)
@example(names=["heartbeat"], events=["token expired"], access="enforce", rate_limit=1_000)
@example(names=["heartbeat"], events=["lagging", "registered again", "nothing"], access="off", rate_limit=3)
def test_the_fast_path_changes_no_result(names, events, access, rate_limit):
    fast = run(transcript(names, events, access, rate_limit, fast_path=True))
    ordinary = run(transcript(names, events, access, rate_limit, fast_path=False))
    assert fast == ordinary
