"""Tokens: how a client shows one, how they are made and deleted, and what ends with them."""

from __future__ import annotations

import asyncio
import json
from base64 import b64encode
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import httpx
import pytest
from starlette.types import Message, Receive, Scope, Send

from artemis.access.tokens import DeleteToken
from artemis.api.http.auth import authorize
from artemis.api.server.request_age import ELAPSED
from artemis.api.service import operations
from artemis.api.service.access import authenticator, guard
from artemis.api.service.access.auth import OWN_FILE, own_token
from artemis.api.service.access.authenticator import DAY_MS
from jepsen_lite.waiting import until_async
from tests.support.access import REGISTER, SERVICES, STRANGER, Site, bearer
from tests.support.http import ADMIN, NOW_MS, Api, camel_instance
from tests.support.loopback import LoopbackCluster
from tests.support.sockets import play


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("authorization", "Bearer {}"),
        ("Authorization", "bearer  {}"),
        ("authorization", "{}"),
        ("x-consul-token", "{}"),
    ],
)
def test_a_token_is_accepted_in_several_headers(name: str, value: str) -> None:
    site = Site()
    secret = site.token("read")
    for _ in range(2):  # the second time it is known
        assert site.ask(SERVICES, {}, **{name: value.format(secret)}).status_code == 200
    answer = site.ask(SERVICES, {}, **{name: value.format(secret + "x")})
    assert answer.status_code == 401
    assert answer.headers["www-authenticate"].startswith("Bearer")
    assert answer.json()["message"].startswith(authenticator.UNKNOWN_TOKEN)


def test_a_token_is_accepted_as_a_password_and_nowhere_in_the_url() -> None:
    site = Site()
    secret = site.token("read")
    basic = b64encode(f"anybody:{secret}".encode()).decode()
    assert site.ask(SERVICES, {}, authorization=f"Basic {basic}").status_code == 200
    assert site.ask(SERVICES, {}, authorization="Basic ?").status_code == 401
    assert site.ask(f"{SERVICES}?token={secret}", {}).status_code == 401


def test_a_certificate_is_accepted_instead_of_a_secret() -> None:
    site = Site()
    site.token("admin", token_id="n1")
    wanted = {"id": "orders", "right": "register", "services": ["ord"], "certificate": True}
    made = site.ask("/api/tokens/create", wanted, **bearer("secret-of-n1")).json()
    assert made["id"] == "orders"
    assert "token" not in made
    assert site.ask(SERVICES, {}).status_code == site.ask(SERVICES, {}, **bearer("")).status_code == 401
    site.certificate = ["n1", "orders"]
    answer = site.ask(REGISTER, {"instances": [camel_instance("orders"), camel_instance("pay")]}).json()
    assert [each["instance"]["serviceId"] for each in answer["failedInstances"]] == ["pay"]
    assert site.ask("/api/tokens", method="GET").status_code == 403  # a certificate cannot replace a token's secret
    assert site.ask("/api/tokens", method="GET", **bearer("secret-of-n1")).status_code == 200


def test_a_long_poll_ends_with_its_token() -> None:
    site = Site()
    secret = site.token("read")

    async def story() -> None:
        transport = httpx.ASGITransport(app=site.app, client=(STRANGER, 5))
        async with httpx.AsyncClient(transport=transport, base_url=site.url, headers=bearer(secret)) as client:
            polling = asyncio.ensure_future(client.get("/api/watch?since=now&wait=20000"))
            await until_async(lambda: site.app.state.deps.layer.feed.subscriptions > 0)
            await site.node.propose(DeleteToken("read"), timeout_ms=1_000)
            site.app.drain()
            assert (await polling).status_code == 401

    play(story)


def test_a_token_ends_at_its_time_or_when_it_is_deleted() -> None:
    site = Site()
    passing, deleted = bearer(site.token("read", token_id="passing", days=1)), bearer(site.token("read"))
    assert site.ask(SERVICES, {}, **passing).status_code == site.ask(SERVICES, {}, **deleted).status_code == 200
    site.now_ms += DAY_MS
    assert (
        site.ask(SERVICES, {}, **passing)
        .json()["message"]
        .startswith("token passing has expired. This requires the read permission. Give this client a token")
    )
    asyncio.run(site.node.propose(DeleteToken("read"), timeout_ms=1_000))
    assert site.ask(SERVICES, {}, **deleted).status_code == 401


@pytest.mark.parametrize("path", ["/api/discovery/prometheus", "/eureka/apps", "/api/tokens"])
def test_a_denial_advises_no_admin_token_and_no_option_of_a_command(path: str) -> None:
    site = Site()
    for headers in {}, bearer("unknown"):
        response = site.ask(path, method="GET", **headers)
        assert response.status_code == 401
        assert "Give this client a token with that permission" in response.text
        assert not any(advice in response.text for advice in ("admin-token", "admin token", "--"))


@pytest.mark.parametrize(("days", "reason"), [(None, authenticator.UNKNOWN_TOKEN), (1, "token read has expired")])
def test_a_socket_ends_with_its_token(monkeypatch: pytest.MonkeyPatch, days: int | None, reason: str) -> None:
    monkeypatch.setattr(guard, "SWEEP_MS", 10)
    site = Site()
    headers = [(b"authorization", f"Bearer {site.token('read', days=days)}".encode())]
    failed: list[tuple[int, str]] = []

    class Raw:
        """The connection below ASGI."""

        def begin(self, part: Coroutine[Any, Any, None]) -> asyncio.Future[None]:
            return asyncio.ensure_future(part)

        def fail(self, code: int, reason: str) -> None:
            failed.append((code, reason))
            ended.set()

    async def story() -> None:
        begun = False

        async def receive() -> Message:
            nonlocal begun
            if not begun:
                begun = True
                return {"type": "websocket.connect"}
            await ended.wait()
            return {"type": "websocket.disconnect", "code": 1008}

        async def send(_message: Message) -> None:
            """Discard the message."""

        scope = {"type": "websocket", "path": "/ws", "headers": headers, "query_string": b"", "client": (STRANGER, 5)}
        serving = asyncio.ensure_future(site.app({**scope, "extensions": {"artemis.socket": Raw()}}, receive, send))
        await until_async(lambda: begun)
        for _ in range(20):
            await asyncio.sleep(0)
        assert not failed
        if days is None:
            await site.node.propose(DeleteToken("read"), timeout_ms=1_000)
        else:
            site.now_ms += days * DAY_MS
        await asyncio.wait_for(serving, 20)

    ended = asyncio.Event()
    asyncio.run(story())
    assert failed == [(1008, reason)]


def test_tokens_are_made_with_that_of_the_node_shown_once_and_deleted(tmp_path: Path) -> None:
    own = own_token(tmp_path, "n1")
    file = tmp_path / OWN_FILE
    assert file.stat().st_mode & 0o077 == 0
    site, admin = Site(own=own), bearer(file.read_text().strip())
    wanted = {"id": "ci", "right": "register", "services": ["Shop-"], "days": 2}
    assert site.ask("/api/tokens/create", wanted).status_code == 401
    made = site.ask("/api/tokens/create", wanted, **admin).json()
    assert made["token"].startswith("artemis_")
    body = {"instances": [camel_instance("shop-cart")]}
    assert site.ask(REGISTER, body, **bearer(made["token"])).json()["responseStatus"]["status"] == "success"
    listed = site.ask("/artemis/api/tokens", method="GET", **admin)
    assert made["token"] not in listed.text
    (token,) = listed.json()["tokens"]
    assert token == {
        "id": "ci", "certificate": False, "right": "register", "services": ["shop-"], "endsAt": NOW_MS + 2 * DAY_MS,
        "usedAt": None, "createdAt": NOW_MS, "createdBy": {"token": "n1:admin-token", "subject": None},
    }  # fmt: skip
    assert site.ask("/api/tokens/delete", {"id": "ci"}, **admin).status_code == 200
    assert site.ask(REGISTER, body, **bearer(made["token"])).status_code == 401


def test_nobody_makes_tokens_for_the_day_from_which_rights_are_enforced() -> None:
    for mode in ("off", "warn"):
        site = Site(mode)
        assert site.ask("/api/tokens/create", {"id": "mine", "right": "admin"}).status_code == 401
        assert len(site.node.registry.tokens) == 0
        assert site.ask(SERVICES, {}).status_code == 200


def test_the_last_use_of_tokens_is_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authenticator, "USES_S", 0.0)
    site = Site()
    secrets = [site.token("read", token_id=token_id) for token_id in ("one", "two", "unused")]

    async def story() -> None:
        headers = [(b"x-consul-token", secret.encode()) for secret in secrets[:2]]
        for header in headers * 2:
            authorize(
                site.app.state.deps.layer.guard, {"headers": [header], "client": (STRANGER, 5)}, operations.LOOKUP
            )
        await until_async(lambda: all(token.used_at_ms for token in site.node.registry.tokens if token.id != "unused"))

    play(story)
    assert {token.id: token.used_at_ms for token in site.node.registry.tokens} == {
        "one": NOW_MS, "two": NOW_MS, "unused": 0
    }  # fmt: skip


@pytest.mark.parametrize(
    ("body", "named"),
    [
        ({"right": "read"}, "id"),
        ({"id": "a b", "right": "read"}, "id"),
        ({"id": "a", "right": "write"}, "right"),
        ({"id": "a", "right": "read", "days": 0}, "days"),
        ({"id": "a", "right": "read", "services": ["a"]}, "services"),
        ({"id": "a", "right": "register", "services": [""]}, "services"),
        ({"id": "a", "right": "read", "service": "x"}, "service"),
    ],
)
def test_a_wrong_token_is_refused_by_name(body: dict[str, object], named: str) -> None:
    site = Site()
    answer = site.ask("/api/tokens/create", body, **bearer(site.token("admin")))
    assert answer.status_code == 400
    assert named in answer.json()["message"]
    assert len(site.node.registry.tokens) == 1


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("tokens/create", {"id": "a", "right": "admin"}),
        ("tokens/delete", {"id": "a"}),
        ("members/change", {"id": "n2", "change": "remove"}),
    ],
)
def test_what_an_administrator_sent_before_a_stall_has_no_effect(
    path: str, body: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = LoopbackCluster("n1", "n2", "n3")
    api = Api(cluster["n1"])
    app, members = api.app, cluster.members

    async def late(scope: Scope, receive: Receive, send: Send) -> None:
        await app({**scope, ELAPSED: lambda: 20.0}, receive, send)

    monkeypatch.setattr(api, "app", late)
    answer = api.post(f"/api/{path}", body, **ADMIN)
    assert (answer.status_code, answer.headers.get("x-artemis-outcome")) == (503, "not-applied")
    assert (cluster["n1"].proposed, cluster.members) == ([], members)


@pytest.mark.parametrize(("path", "body"), [("create", {"right": "read"}), ("delete", {})])
def test_of_concurrent_requests_only_one_creates_or_deletes_a_token(path, body) -> None:
    first, second = (Api(node) for node in LoopbackCluster("n1", "n2").nodes.values())
    if path == "delete":
        first.post("/api/tokens/create", {"id": "ci", "right": "read"}, **ADMIN)
    sent = {
        "content": json.dumps({"id": "ci", **body}).encode(),
        "headers": ADMIN | {"content-type": "application/json"},
    }

    async def both():
        return await asyncio.gather(*(api.sending("POST", f"/api/tokens/{path}", **sent) for api in (first, second)))

    results = {(response.status_code, response.json().get("existed")) for response in asyncio.run(both())}
    assert results == {(200, False), (409, None) if path == "create" else (200, True)}
