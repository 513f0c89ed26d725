"""Tokens can be updated and rotated without their clients noticing."""

import asyncio
from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from artemis import snapshot
from artemis.access.tokens import ExtendedToken, PutExtendedToken, UseTokens
from artemis.api.service.access.admin.tokens import FORMER_SECRETS_MAX
from artemis.api.service.access.authenticator import DAY_MS
from artemis.api.service.context import CallContext, Deadline
from tests.support.identity import Company
from tests.support.replica import frozen_bytes

HOUR_MS = 3_600_000
FIELDS = ("services", "exact_services", "read_services", "read_keys", "write_keys", "locks")


@pytest.fixture
def site():
    return Company()


@pytest.fixture(scope="module")
def shared():
    return Company()


def rotate(site, **fields):
    return site.admin("tokens/rotate", {"id": "shop", **fields}).json()["token"]


@pytest.mark.parametrize("field", FIELDS)
@pytest.mark.parametrize("values", [[], ["b", "c"]])
def test_an_update_changes_only_what_it_names(shared, field, values):
    secret = shared.create("shop", "operate", days=9, **{each: ["a"] for each in FIELDS})
    before = shared.listed("shop")
    response = shared.admin("tokens/update", {"id": "shop", field: values, "force": True}).json()
    assert (response["before"], response["after"]) == (before, shared.listed("shop"))
    assert {field: []} | response["after"] == before | {field: values, "updated_by": {"token": "admin"}}
    assert shared.call(secret, "whoami").json()["tokens"] == [response["after"]]
    assert before["created_by"] == {"token": "admin"}


def test_an_update_applies_to_the_same_secret(site):
    secret = site.create("shop", "register", services=["shop-"], days=1)
    assert [site.registers(secret, name) for name in ("shop-a", "cart-a")] == [True, False]
    site.admin("tokens/update", {"id": "shop", "services": ["Cart-"], "unset": ["days"], "force": True})
    site.now_ms += 2 * DAY_MS
    assert [site.registers(secret, name) for name in ("shop-a", "cart-a")] == [False, True]


@pytest.mark.parametrize(
    ("change", "status", "cause"),
    [
        ({}, 400, "must name a field"),
        ({"id": "Shop", "days": 1}, 404, "there is no token Shop"),
        ({"right": "admin"}, 400, "services: only the register and operate"),
        ({"services": []}, 400, "read_services: a token reads all services that it may change"),
        ({"claims": [{"name": "a", "value": "b"}]}, 409, "is not for JWTs"),
        ({"certificate": True}, 400, "unknown field"),
    ],
)
def test_a_contradictory_update_changes_nothing(shared, change, status, cause):
    shared.create("shop", "register", services=["shop-"], read_services=["db"])
    before = shared.listed("shop")
    response = shared.admin("tokens/update", {"id": "shop", **change})
    assert (response.status_code, shared.listed("shop")) == (status, before)
    assert cause in response.json()["message"]


@pytest.mark.parametrize("path", ["keys/get?key=a", "keys?partial=true", "keys/history?prefix=a", "locks"])
@pytest.mark.parametrize(("prefixes", "status"), [(("b",), 503), (("a", "b"), 200)])
def test_a_read_that_learns_of_an_update_while_it_waits_does_not_use_the_former_prefixes(
    shared, monkeypatch, path, prefixes, status
):
    secret = shared.create("shop", read_keys=["a"], locks=["a"])
    updated = replace(shared.node.registry.tokens.get("shop"), read_keys=prefixes, locks=prefixes)
    monkeypatch.setattr(shared.node, "barrier", partial(shared.node.propose, PutExtendedToken(updated)))
    assert shared.call(secret, path).status_code == status


def test_concurrent_changes_are_all_kept(site, monkeypatch):
    site.create("shop", "register")
    tokens, propose = site.app.state.deps.layer.tokens, site.node.propose

    async def slow(*args, **kwargs):
        await asyncio.sleep(0)
        return await propose(*args, **kwargs)

    async def race():
        call = CallContext(Deadline(1_000))
        updates = [tokens.update(call, "shop", {field: ("x",)}) for field in ("locks", "services")]
        return (await asyncio.gather(tokens.rotate(call, "shop", 0), *updates))[0][0]

    monkeypatch.setattr(site.node, "propose", slow)
    (token,) = site.call(asyncio.run(race()), "whoami").json()["tokens"]
    assert (token["locks"], token["services"]) == (["x"], ["x"])


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 4), st.integers(0, 2)), min_size=1, max_size=5))
@settings(max_examples=15, deadline=None)
def test_a_secret_works_until_the_first_overlap_ends_that_began_after_it(shared, rotations):
    overlap_ends = {shared.create("shop"): []}
    for overlap_h, wait_h in rotations:
        for ends in overlap_ends.values():
            ends.append(shared.now_ms + overlap_h * HOUR_MS)
        overlap_ends[rotate(shared, overlap_ms=overlap_h * HOUR_MS)] = []
        shared.now_ms += wait_h * HOUR_MS
        for secret, ends in overlap_ends.items():
            assert shared.status(secret) == (200 if all(shared.now_ms < end for end in ends) else 401)


def test_a_session_passes_to_the_new_secret_and_the_old_one_lasts_a_day(site):
    old = site.create("shop", locks=["shop/"])
    session = {"id": site.call(old, "sessions/create", {"ttl_ms": 10_000}).json()["session"]["id"]}
    new = rotate(site)
    site.now_ms += DAY_MS - 1
    assert [site.call(each, "sessions/renew", session).status_code for each in (old, new)] == [200, 200]
    site.now_ms += 1
    assert [site.call(each, "sessions/renew", session).status_code for each in (old, new)] == [401, 200]
    assert "was rotated" in site.call(old, "whoami").text
    assert not [secret for secret in (old, new) if secret in str(site.lines)]


@pytest.mark.slow
def test_no_secret_is_revived_and_their_number_is_bounded(site):
    expired = site.create("shop", days=1)
    site.now_ms += DAY_MS
    assert "days: is required" in site.admin("tokens/rotate", {"id": "shop"}).text
    secrets = [rotate(site, days=5) for _ in range(FORMER_SECRETS_MAX + 1)]
    assert site.admin("tokens/rotate", {"id": "shop"}).status_code == 409
    assert (site.status(expired), set(map(site.status, secrets))) == (401, {200})
    site.create("shop")
    assert set(map(site.status, secrets)) == {401}


def test_a_token_without_a_secret_cannot_get_one(shared):
    shared.create("machine", certificate=True)
    shared.grant("people")
    assert [shared.admin("tokens/rotate", {"id": name}).status_code for name in ("machine", "people")] == [409, 409]


@pytest.mark.parametrize(
    ("name", "is_covered"),
    [("pay", True), ("PAY", True), ("payroll", False), ("payE", False), ("pa", False), ("pay@x", False)],
)
def test_an_exact_service_covers_no_other_in_any_protocol(shared, name, is_covered):
    secret = shared.create("pay", "operate", exact_services=["Pay"])
    assert shared.registers(shared.admin_secret, name)
    assert shared.registers(secret, name) is is_covered
    eureka = {
        "app": "PAY",
        "instanceId": "e",
        "hostName": "h",
        "ipAddr": "10.0.0.1",
        "vipAddress": name,
        "dataCenterInfo": {"name": "MyOwn", "@class": "com.netflix.appinfo.MyDataCenterInfo"},
    }
    responses = [
        shared.call(
            secret, "pull-out", {"instance": {"service_id": name, "instance_id": "a"}, "by": "a", "reason": "b"}
        ),
        shared.call(secret, "/v1/agent/service/register", {"Name": name, "ID": name.encode().hex(), "Port": 1}, "PUT"),
        shared.call(secret, "/eureka/apps/PAY", {"instance": eureka}),
    ]
    assert [each.status_code for each in responses] == ([200, 200, 204] if is_covered else [403] * 3), [
        r.text for r in responses
    ]


def test_a_node_check_of_an_exact_service_hides_no_other(site):
    secret = site.create("pay", "register", exact_services=["pay", "_consul-nodes"])
    node = {"Node": "host", "Address": "10.0.0.1"}
    for name in ("pay", "payroll"):
        site.call(site.admin_secret, "/v1/catalog/register", {**node, "Service": {"Service": name, "Port": 1}}, "PUT")
    check = {"Name": "disk", "CheckID": "disk", "Status": "critical"}
    assert site.call(secret, "/v1/catalog/register", {**node, "Check": check}, "PUT").status_code == 200
    assert [len(site.admin(f"/v1/health/service/{name}?passing").json()) for name in ("pay", "payroll")] == [0, 1]


def test_only_a_token_in_use_that_expires_soon_is_a_finding(site):
    def findings():
        return [
            each["message"]
            for each in site.admin("status/report").json()["findings"]
            if each["code"] == "token-expiring"
        ]

    site.create("unused", days=1)
    site.status(site.create("distant", days=60))
    assert findings() == []
    site.create("payroll", days=1)
    asyncio.run(site.node.propose(UseTokens(("payroll",), site.now_ms), timeout_ms=1_000))
    (message,) = findings()
    assert message.startswith("token payroll is in use and expires at")
    (line,) = [each for each in site.admin("/metrics").text.splitlines() if each.startswith("artemis_token_expiry")]
    assert float(line.split()[1]) == (site.now_ms + DAY_MS) / 1000
    assert "payroll" not in site.ask("/readyz?verbose", method="GET").text
    site.now_ms += DAY_MS
    assert "was in use and expired" in findings()[0]
    site.admin("tokens/update", {"id": "payroll", "days": 30})
    assert findings() == []


def test_a_snapshot_keeps_tokens_and_issuers(site):
    site.token("read")
    older = ExtendedToken("older", b"x", "read", locks=("x",))  # has no field of the newest format
    asyncio.run(site.node.propose(PutExtendedToken(older), timeout_ms=1_000))
    site.create("shop", "register", exact_services=["pay"], read_services=["db"])
    site.grant("people")
    rotate(site)
    restored = snapshot.decode(frozen_bytes(site.node.registry))
    assert restored == site.node.registry
    assert restored.state_digest() == site.node.registry.state_digest()


KEY_NAMES = st.text("ab/", min_size=1, max_size=4)


@pytest.mark.slow
@given(
    st.sets(KEY_NAMES, min_size=1, max_size=12), st.lists(KEY_NAMES, min_size=1, max_size=4), st.sampled_from(["", "/"])
)
@settings(max_examples=25, deadline=None)
def test_a_partial_list_has_exactly_the_readable_keys(shared, keys, prefixes, separator):
    shared.admin("keys/delete", {"prefix": "", "force": True})
    for key in keys:
        assert shared.admin("keys/put", {"key": key, "value": ""}).status_code == 200
    secret = shared.create("team", read_keys=prefixes)
    assert shared.call(secret, "keys").status_code == 403
    readable = [key for key in keys if key.startswith(tuple(prefixes))]
    rows, after = [], ""
    for _ in keys:
        page = shared.call(secret, f"keys?partial=true&limit=1&separator={separator}&after={after}").json()
        rows += [entry["key"] for entry in page["entries"]] + page["prefixes"]
        if (after := page["next"]) is None:
            break
        assert after in readable
    assert rows == sorted({"".join(key.partition("/")[:2]) if separator else key for key in readable})
