"""No turn of the event loop grows with the registry. Calls of functions are counted, no time is measured."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

import httpx
import pytest

from artemis.api.common.errors import Rejected
from artemis.api.service.traffic.edit_limits import check_cost
from artemis.traffic.edits import DeleteLogical, Edit, Manage, PutGroup, PutLink, PutLogical, PutRule, PutTags
from artemis.traffic.model import Author, GroupKey
from tests.support.http import Api
from tests.support.loopback import LoopbackCluster
from tests.support.replica import Replica, instance, register

SMALL, LARGE = 2_500, 7_500
"""Numbers of instances. Both exceed what a handler processes in one event-loop iteration."""


def filled(count: int, service_of: Callable[[int], str], metadata: dict[str, str] | None = None) -> Api:
    cluster = LoopbackCluster()
    instances = [
        instance(service_of(number), f"i{number}", ip="10.0.0.1", metadata=metadata) for number in range(count)
    ]
    asyncio.run(cluster["n1"].propose(register(*instances), timeout_ms=1_000))
    return Api(cluster["n1"])


def longest_turn(api: Api, path: str, monkeypatch: pytest.MonkeyPatch) -> int:
    """The most calls between two turns of the event loop while it answers."""
    calls = longest = 0
    run = asyncio.events.Handle._run

    def count(_frame: FrameType, event: str, _argument: Any) -> None:
        nonlocal calls
        calls += event in ("call", "c_call")

    def counted(handle: asyncio.Handle) -> None:
        nonlocal calls, longest
        calls = 0
        sys.setprofile(count)
        try:
            run(handle)
        finally:
            sys.setprofile(None)
        longest = max(longest, calls)

    with monkeypatch.context() as patch:
        patch.setattr(asyncio.events.Handle, "_run", counted)
        assert api.get(path).status_code == 200
    return longest


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("service_of", ["s{}x".format, "big".format], ids=["many-services", "one-service"])
@pytest.mark.slow
def test_the_longest_turn_does_not_depend_on_the_size_of_the_registry(
    service_of: Callable[[int], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    small, large = filled(SMALL, service_of), filled(LARGE, service_of)
    name = service_of(7)
    for api in (small, large):
        api.get("/ui/members")  # warm up, so that one-time setup is not counted
        canary = {"serviceId": name, "appId": "a", "canaryIps": ["i7"], "operatorId": "a", "token": "t"}
        assert (
            "fail" not in api.post("/api/management/canary/update-canary-ips.json", {**canary, "operation": "o"}).text
        )
    grown = {}
    for path in (
        "/api/management/services.json?limit=8",
        "/api/services",
        "/api/services?text=zzz",
        "/api/services?trouble=true",
        "/api/instances",
        "/api/instances?text=zzz",
        f"/api/why?service={name}&instance=zzz",
        f"/api/why?service={name}&instance=i7",
        "/api/why?ip=10.0.0.1",
        "/api/why?ip=10.0.0.2",
        f"/api/history?service={name}",
        "/api/services?sort=health",
        "/api/instances?sort=-version",
        "/ui/?",
        "/ui/machines",
        "/ui/find?sort=address&tag=zzz",
        f"/ui/pull-out?service={name}&zone=other",
        f"/ui/service?id={name}",
        f"/ui/instance?service={name}&instance=i7",
        f"/ui/canary?service={name}&group=default&percent=100",
    ):
        before, after = longest_turn(small, path, monkeypatch), longest_turn(large, path, monkeypatch)
        if after > 2 * before + 2 * SMALL:
            grown[path] = before, after
    assert not grown


@pytest.mark.slow
@pytest.mark.parametrize("service_of", ["s{}x".format, "big".format], ids=["many-services", "one-service"])
@pytest.mark.parametrize("path", ["/eureka/apps", "/eureka/apps/delta", "/api/discovery/prometheus"])
def test_large_instances_do_not_share_a_turn(
    path: str, service_of: Callable[[int], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    metadata = {f"k{number}": "v" * 50 for number in range(500)}
    one, many = (longest_turn(filled(count, service_of, metadata), path, monkeypatch) for count in (1, 8))
    assert many < 2 * one


@pytest.mark.slow
@pytest.mark.parametrize("service_of", ["s{}x".format, "big".format], ids=["many-services", "one-service"])
def test_few_leases_are_written_in_a_turn(service_of: Callable[[int], str], monkeypatch: pytest.MonkeyPatch) -> None:
    path = "/api/management/services.json"
    few, many = (longest_turn(filled(count, service_of), path, monkeypatch) for count in (100, 1_000))
    assert many < 3 * few


def test_pages_of_large_instances_are_short_and_miss_none() -> None:
    api = filled(8, "big".format, {"a": "v" * 60_000})
    first = api.get("/api/instances").json()
    second = api.get(f"/api/instances?after={first['next']}").json()
    assert [row["instance_id"] for row in first["instances"] + second["instances"]] == [f"i{n}" for n in range(8)]


@pytest.mark.parametrize(
    ("zones", "operations", "reason", "code"),
    [
        (1_000, 1, 200, "success"),
        (1, 20, 200, "success"),
        (1_000, 1, 9_000, "bad-request"),
        (1, 1_000, 1, "bad-request"),
    ],
)
def test_a_small_request_cannot_make_nodes_write_much(zones: int, operations: int, reason: int, code: str) -> None:
    node = LoopbackCluster()["n1"]
    names = [f"o{number}" for number in range(operations)]
    keys = [{"regionId": "lab", "serviceId": "a", "zoneId": f"z{number}"} for number in range(zones)]
    body = {"reason": "r" * reason, "zoneOperationsList": [{"zoneKey": key, "operations": names} for key in keys]}
    answer = Api(node).post("/api/management/zone/operate-zone-operations.json", body).json()
    assert (answer["responseStatus"]["errorCode"], bool(node.proposed)) == (code, code == "success")


def test_a_watch_gets_large_instances_in_small_batches() -> None:
    cluster = LoopbackCluster()
    for number in range(8):
        cluster.advance(1)
        large = instance("big", f"i{number}", metadata={"a": "v" * 60_000})
        asyncio.run(cluster["n1"].propose(register(large), timeout_ms=1_000))
    assert Api(cluster["n1"]).get("/api/watch?since=0").json()["revision"] == 2


def test_a_page_shows_the_beginning_of_long_metadata() -> None:
    page = (
        filled(1, "big".format, {f"k{number}": "" for number in range(101)})
        .get("/ui/instance?service=big&instance=i0")
        .text
    )
    assert ("<dt>k99<" in page, "<dt>k100<" in page, "the JSON has all" in page) == (True, False, True)


def test_a_group_counts_once_for_each_rule_that_uses_it() -> None:
    replica, group = Replica(), GroupKey("a", "lab", "z", "g")
    links = [PutLink(str(number), group, 1) for number in range(100)]
    rules = [PutRule("a", link.rule, None, "active", "s") for link in links]
    replica.propose(Manage((PutGroup(group, "1", None, "active"), *rules), Author()))
    tags = PutTags(group, {"a": "x" * 30_000})
    check_cost(Manage((tags,), Author()), replica.registry.traffic)
    with pytest.raises(Rejected):
        check_cost(Manage((tags, *links), Author()), replica.registry.traffic)
    replica.propose(Manage(tuple(links), Author()))
    with pytest.raises(Rejected):
        check_cost(Manage((tags,), Author()), replica.registry.traffic)


@pytest.mark.slow
def test_what_a_pull_out_of_a_machine_makes_again_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    def logical(service: str, number: int) -> PutLogical:
        return PutLogical(instance(service, str(number), ip=f"host-{number}"), None)

    def check(edit: Edit) -> None:
        check_cost(Manage((edit,), Author()), replica.registry.traffic)

    replica = Replica()
    replica.propose(Manage(tuple(logical("ab"[number % 2], number) for number in range(6_000)), Author()))
    check(logical("a", 6_000))
    with pytest.raises(Rejected, match="same addresses"):
        check(logical("a", 1))  # a machine of b
    replica.propose(Manage((logical("a", 1),), Author()))
    for edit in (logical("b", 6_000), PutRule("b", "r", None, "active", "s")):
        with pytest.raises(Rejected, match="same addresses"):
            check(edit)
    monkeypatch.setattr("artemis.api.service.traffic.edit_limits.LOGICAL_MAX", 6_001)
    with pytest.raises(Rejected, match="room for 6001"):
        check(logical("c", 6_000))
    check(DeleteLogical("a", "1"))


def test_concurrent_changes_do_not_pass_the_bound_together() -> None:
    node = LoopbackCluster()["n1"]
    zone = {"regionId": "lab", "serviceId": "a", "zoneId": "z"}
    bodies = [{"reason": "r" * 800_000, "zoneOperationsList": [{"zoneKey": zone, "operations": [n]}]} for n in "abc"]

    async def send() -> None:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(Api(node).app)) as client:
            url = "http://localhost/api/management/zone/operate-zone-operations.json"
            await asyncio.gather(*(client.post(url, json=body) for body in bodies))

    asyncio.run(send())
    assert len(node.proposed) == 1
