"""A token that is deleted, replaced or expires ends every call that lasts, and gets no data that is written later.

The calls run on a real server. The periodic sweep of the ``Guard`` is too slow for these tests, so it cannot help.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import httpx
import orjson
import pytest
from msgspec.structs import replace
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed

from artemis.access.tokens import DeleteToken, PrefixToken, PutPrefixToken, PutToken, Token
from artemis.api.config.settings import AccessSettings, HttpSettings
from artemis.api.http.routing import SocketRoute, walk
from artemis.api.service import operations
from artemis.api.service.access import guard
from artemis.api.service.access.authenticator import digest_of
from artemis.api.service.coordination import operations as coordination
from artemis.api.service.regions.service import EXPORT_PREFIX
from jepsen_lite.waiting import until_async
from tests.support.http import NOW_MS, Api, camel_instance
from tests.support.loopback import LoopbackCluster
from tests.support.sockets import ALL_CHANGES, CHANGES, HEARTBEAT, played, serving

SETTINGS = HttpSettings(consul=True, region_id="lab", access=AccessSettings(mode="enforce"))
EXPIRY_MS = NOW_MS + 50
"""The clock of the node stands still until a test moves it."""
TOKENS = {
    "user": PrefixToken("user", digest_of(b"user"), "register", ends_at_ms=EXPIRY_MS, read_keys=("",), locks=("",)),
    "east": Token(f"{EXPORT_PREFIX}east", digest_of(b"east"), "export", ends_at_ms=EXPIRY_MS),
}
USERS = ("admin", "user")
LATER = "written-later"
"""The name of what is written while the calls wait."""
POLICY_VIOLATION = 1008
ACQUIRE = "/api/locks/acquire"

SOCKETS = [
    (operations.WATCH, "/api/watch?since=now", None),
    (operations.JAVA_CHANGES, CHANGES, {"serviceId": LATER}),
    (operations.JAVA_ALL_CHANGES, ALL_CHANGES, None),
    (operations.RUST_CHANGES, "/ws", {"type": "subscribe", "service_id": LATER}),
    (operations.JAVA_HEARTBEAT, HEARTBEAT, None),
]
"""The operation, the path, and the message that subscribes."""
POLLS = [
    (operations.WATCH, "/api/watch?since={revision}"),
    (operations.READ_EXPORT, "/api/export?cursor={cursor}"),
    (operations.CONSUL_READ, f"/v1/health/service/{LATER}?index={{index}}"),
    (operations.CONSUL_READ, f"/v1/catalog/service/{LATER}?index={{index}}"),
    (operations.CONSUL_READ, "/v1/catalog/services?index={services_index}"),
    (operations.CONSUL_READ_KEYS, f"/v1/kv/{LATER}?index=1"),
    (operations.CONSUL_READ_SESSIONS, "/v1/session/list?index={revision}"),
    (coordination.WATCH_KEYS, "/api/keys/watch?since={revision}"),
    (coordination.WATCH_SESSION, "/api/sessions/watch?id={session}&since={revision}"),
    (coordination.ACQUIRE_LOCK, ACQUIRE),
]


class Calls:
    """One call of each kind, all waiting for a change. ``ends`` has a task for each, which says how it has ended."""

    def __init__(self):
        self.node = LoopbackCluster("n1")["n1"]
        self.node.cluster.cluster_id = "cluster-1"  # exports need one
        self.now_ms = NOW_MS
        self.ends = {}

    async def open(self, stack):
        for token in (*TOKENS.values(), Token("admin", digest_of(b"admin"), "admin")):
            await self.store(token)
        port = (await stack.enter_async_context(serving(self.node, SETTINGS, lambda: self.now_ms))).port
        client = httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=None, verify=False, trust_env=False)
        self.http = await stack.enter_async_context(client)
        await self.post("admin", "/api/registry/register.json", instances=[camel_instance("before")])
        created = [await self.post(user, "/api/sessions/create", name=LATER) for user in USERS]
        holder, waiter = [each.json()["session"]["id"] for each in created]
        self.held = {"name": LATER, "session": holder}
        self.waiting = {"name": LATER, "session": waiter}
        await self.post("admin", ACQUIRE, **self.held)
        await self.post("user", ACQUIRE, **self.waiting)
        place = {
            "session": waiter,
            "revision": self.node.registry.revision,
            "cursor": (await self.get("/api/export?cursor=now&wait=0")).raise_for_status().json()["cursor"],
            "index": (await self.get(f"/v1/health/service/{LATER}")).headers["x-consul-index"],
            "services_index": (await self.get("/v1/catalog/services")).headers["x-consul-index"],
        }
        for _, path, subscription in SOCKETS:
            socket = await stack.enter_async_context(
                connect(f"ws://127.0.0.1:{port}{path}", additional_headers=bearer("user"), proxy=None)
            )
            if subscription is not None:
                await socket.send(orjson.dumps(subscription).decode())
                await socket.recv()
            if path == HEARTBEAT:
                self.heartbeats = socket
            self.ends[path] = asyncio.ensure_future(self._listen(socket))
        self.proposals = len(self.node.proposed)
        for _, url in POLLS:
            self.ends[url] = asyncio.ensure_future(self._poll(url.format(**place)))
        events = await stack.enter_async_context(
            self.http.stream("GET", "/ui/live", headers={"cookie": "artemis-token=user"})
        )
        lines = events.aiter_lines()
        while not (await anext(lines)).startswith("data:"):
            pass
        self.ends["/ui/live"] = asyncio.ensure_future(self._follow(lines))

    async def get(self, url):
        return await self.http.get(url, headers=bearer("east" if url.startswith("/api/export") else "user"))

    async def post(self, secret, path, **body):
        return await self.http.post(path, json=body, headers=bearer(secret))

    async def store(self, token):
        command = PutPrefixToken(token) if isinstance(token, PrefixToken) else PutToken(token)
        await self.node.propose(command, timeout_ms=1_000)

    async def write(self):
        """Make the change that each call waits for."""
        await self.post("admin", "/api/registry/register.json", instances=[camel_instance(LATER)])
        await self.post("admin", "/api/keys/put", key=LATER, value="")
        await self.post("admin", "/api/sessions/create")
        await self.post("admin", "/api/locks/release", **self.held)
        # The heartbeat socket only responds. It repeats the names of unknown instances.
        with suppress(ConnectionClosed):
            await self.heartbeats.send(orjson.dumps({"instances": [camel_instance(LATER, "unknown")]}).decode())

    async def lose(self, how):
        for token in TOKENS.values():
            if how == "expired":
                self.now_ms = EXPIRY_MS
            elif how == "replaced":
                await self.store(replace(token, digest=digest_of(b"new")))
            else:
                await self.node.propose(DeleteToken(token.id), timeout_ms=1_000)

    async def results(self):
        return {name: await end for name, end in self.ends.items()}

    async def _listen(self, socket):
        try:
            while LATER not in await socket.recv():
                pass
        except ConnectionClosed as closed:
            return "denied" if closed.rcvd and closed.rcvd.code == POLICY_VIOLATION else repr(closed)
        return "data"

    async def _poll(self, url):
        response = await (self.post("user", url, wait_ms=20_000, **self.waiting) if url == ACQUIRE else self.get(url))
        # The claim was stored before the wait, so the client must not be told that nothing has happened.
        is_denied = response.status_code == 401 or (response.status_code == 403 and "ACL not found" in response.text)
        if is_denied and (url != ACQUIRE or response.headers["x-artemis-outcome"] == "unknown"):
            return "denied"
        return "data" if response.is_success and LATER in response.text else response.text

    async def _follow(self, lines):
        async for line in lines:
            if line == "event: changed":
                return "data"
            if line == "event: denied":
                return "denied" if [each async for each in lines] == ["data:", ""] else "more"
        return "ended"


def bearer(secret):
    return {"authorization": f"Bearer {secret}"}


@asynccontextmanager
async def waiting_calls(monkeypatch, *, monitored=True):
    """``monitored`` False: the guard never tells a call, as if its sweep had not reached that call yet."""
    monitor, grants = guard.Guard.monitor, set()

    def count(self, grant, on_revoked):
        grants.add(grant)
        if monitored:
            monitor(self, grant, on_revoked)

    monkeypatch.setattr(guard, "SWEEP_MS", 3_600_000)
    monkeypatch.setattr(guard.Guard, "monitor", count)
    calls = Calls()
    async with AsyncExitStack() as stack:
        await calls.open(stack)
        await until_async(lambda: len(grants) >= len(calls.ends) + 3)  # three reads have found the cursors
        assert not [name for name, end in calls.ends.items() if end.done()]
        await until_async(lambda: len(calls.node.proposed) > calls.proposals)  # the acquisition waits
        yield calls


def test_there_is_a_call_for_every_operation_that_lasts():
    routes = [route for _, route in walk(Api(LoopbackCluster("n1")["n1"], SETTINGS).app.routes)]
    assert {each.operation for each in routes if isinstance(each, SocketRoute)} == {each[0] for each in SOCKETS}
    polled = {each.operation for each in routes if each.operation.waits and not isinstance(each, SocketRoute)}
    assert polled == {each[0] for each in POLLS}


@pytest.mark.slow
@played
async def test_every_call_gets_data_while_its_token_is_valid(monkeypatch):
    async with waiting_calls(monkeypatch) as calls:
        await calls.node.propose(DeleteToken("another"), timeout_ms=1_000)
        await calls.write()
        assert await calls.results() == dict.fromkeys(calls.ends, "data")


@pytest.mark.parametrize("how", ["deleted", "replaced", "expired"])
@played
async def test_every_idle_call_ends_with_its_token(monkeypatch, how):
    async with waiting_calls(monkeypatch) as calls:
        await calls.lose(how)
        assert await calls.results() == dict.fromkeys(calls.ends, "denied")
        assert (await calls.http.get("/ui/live", headers={"cookie": "artemis-token=user"})).status_code == 401


@pytest.mark.slow
@pytest.mark.parametrize("how", ["deleted", "replaced", "expired"])
@played
async def test_no_call_gets_a_later_change_even_before_the_guard_has_ended_it(monkeypatch, how):
    async with waiting_calls(monkeypatch, monitored=False) as calls:
        await calls.lose(how)
        await calls.write()
        assert await calls.results() == dict.fromkeys(calls.ends, "denied")
