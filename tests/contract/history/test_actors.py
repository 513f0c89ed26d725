"""Histories name the authenticated actor of each change, and can be filtered and read in pages."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from artemis import snapshot
from artemis.access.actor import Actor
from artemis.api.config.settings import AccessSettings
from artemis.api.programs.cli import tools
from artemis.api.service.access.principal import Principal
from artemis.api.service.history import search
from artemis.commands import decode_entry
from artemis.part import StateLimits
from artemis.traffic.edits import Begin, End, Manage, SetRetention
from artemis.traffic.model import Author, LogBounds, Target
from tests.support.console import Console, assert_command_exists
from tests.support.coordination import Caller, encoded
from tests.support.declared_writes import Node, is_acknowledged
from tests.support.http import NOW_MS, Api
from tests.support.loopback import EPOCH_MS, LoopbackCluster
from tests.support.replica import frozen_bytes, instance, register, unregister
from tests.support.sample_writes import WRITES
from tests.support.secured_api import Secured

ANN = Actor("shop,cart", "ann@corp.example")
BOB = Actor("bob")
FIELDS_OF_ANN = {"token": ANN.token, "subject": ANN.subject}


def propose(node, command, actor=None):
    asyncio.run(node.propose(command, timeout_ms=1_000, actor=actor))


def drain(name="i1", at_ms=NOW_MS, edit=Begin):
    return Manage((edit(Target("instance", "lab", "orders", name=name), "pull-out"),), Author("claimed", at_ms=at_ms))


def pages(caller, path, between=lambda: None, **query):
    found = caller.get(path, **query)
    yield found["events"]
    while "older" in found:
        between()
        found = caller.get(path, **query, before=found["older"])
        assert found["events"]
        yield found["events"]


@pytest.mark.slow
def test_every_write_names_its_actor_and_no_renewal_does(monkeypatch):
    node = Node(monkeypatch, AccessSettings(mode="enforce"))
    revision, log_rows = node.member.registry.revision, len(node.member.registry.traffic.log)
    entries = len(node.cluster.log)
    monkeypatch.setattr(Principal, "actor", ANN)
    for write in WRITES:
        response, line = node.send(write)
        assert is_acknowledged(response), write
        assert line is None or line.items() >= FIELDS_OF_ANN.items()
        words = ("heartbeat", "/renew", "checks/report", "check/pass", "check/warn", "check/fail", "check/update")
        is_renewal = any(word in write.path for word in words) or str(write) == "PUT /eureka/apps/SHOP/a"
        expected = None if is_renewal else ANN
        proposals = [each for data in node.cluster.log[entries:] for each in decode_entry(data).proposals]
        assert {each.actor for each in proposals} <= {expected}, write

        registry = snapshot.decode(frozen_bytes(node.member.registry))
        changes = registry.changes_since(revision, hidden=True)
        events = [
            # Elections and grants also follow from other changes, and are then the cluster's decisions.
            *(each for each in changes if each.type != "reload" and each.because not in ("elected", "deposed")),
            *(each for each in registry.sessions.events.since(revision) if each.type not in ("granted", "revoked")),
            *registry.keys.changes.since(revision),
            *(each for each in registry.tombstones.by_key.values() if each.revision > revision),
            *(row.by for row in registry.traffic.log.rows()[log_rows:]),
        ]
        assert [each for each in events if each.actor != expected] == [], write
        removals = {each.revision for each in changes if each.type != "reload" and each.removed}
        assert {each.revision for each in registry.tombstones.by_key.values() if each.revision > revision} <= removals


@pytest.mark.slow
def test_a_dry_run_is_not_audited_as_applied(monkeypatch):
    node = Node(monkeypatch)
    supported = set()
    for write in WRITES:
        if write.path.startswith("/api/") and ("by" in write.body or "set" in write.body):
            for dry_run, applied in ((True, "not-applied"), (False, "applied")):
                response, line = node.send(write._replace(body={**write.body, "dry_run": dry_run}))
                assert is_acknowledged(response), write
                assert (line["applied"], node.is_unchanged) == (applied, dry_run), write
            supported.add(write.path)
    assert len(supported) == 9


def test_a_claimed_name_is_only_a_note():
    secured = Secured()
    shop = secured.caller("shop", "operate")
    secured.admin.register("orders", "a", "b", region_id="lab")
    shop.post(
        "pull-out", instance={"region_id": "lab", "service_id": "orders", "instance_id": "a"}, by="admin", reason="disk"
    )
    (event,) = shop.get("history", actor="shop", collapse="true")["events"]
    assert (event["by"], event["actor"], event["instances"]) == ("admin", {"token": "shop"}, 1)
    assert {each["event"] for each in shop.get("history", actor="admin")["events"]} == {"registered"}
    assert {each["actor"]["token"] for each in shop.get("history", by="admin")["events"]} == {"admin", "shop"}
    assert shop.get("traffic")["out"][0]["orders"][0]["actor"] == {"token": "shop"}
    assert "by admin (token shop) at" in shop.get("why", service="orders", instance="a")["reasons"][0]["text"]


def test_the_move_of_a_primary_names_the_operator():
    secured = Secured()
    secured.admin.register("db", "a", "b")
    for name in "ab":
        secured.admin.campaign("db", name)
    secured.caller("ops", "admin").post("primaries/move", service_id="db")
    events = secured.admin.get("history", limit=2)["events"]
    assert [(each["event"], each["actor"]["token"]) for each in events] == [("deposed", "ops"), ("elected", "admin")]
    assert [each["type"] for each in secured.admin.get("locks/history", actor="ops")["events"]] == ["revoked"]


def random_history(rng, log_format):
    """A node whose sources have all dropped rows, with many events per millisecond and clocks that disagree."""
    cluster = LoopbackCluster("n1", limits=StateLimits(changes_max=25), log_format=log_format)
    node = cluster["n1"]
    propose(node, SetRetention(LogBounds(rows=20)))
    for _ in range(60):
        some = [instance(instance_id=f"i{number}") for number in rng.sample(range(40), 4)]
        at_ms = EPOCH_MS + cluster.clock_ms + rng.choice((0, 0, -2, 3, -100_000))
        name = some[0].instance_id
        command = rng.choice((register(*some), unregister(*some), drain(name, at_ms), drain(name, at_ms, End)))
        propose(node, command, rng.choice((ANN, BOB, None)))
        cluster.advance(rng.choice((0, 0, 0, 1)))
    return node, Caller(Api(node).app)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "log_format"), [(1, 9), (2, 9), (3, 8)])
@pytest.mark.parametrize("collapse", ["true", "false"])
def test_pages_and_filters_agree_with_the_whole_history(seed, log_format, collapse, monkeypatch):
    rng = Random(seed)
    _, caller = random_history(rng, log_format)
    whole = caller.get("history", limit=1000, collapse=collapse)["events"]
    assert [each["at"] for each in whole] == sorted((each["at"] for each in whole), reverse=True)
    monkeypatch.setattr(search, "MEDIUM_BATCH_SIZE", 4)
    at_ms = rng.choice(whole)["at"]
    of_ann = [each for each in whole if each.get("actor") == FIELDS_OF_ANN]
    for query, expected in (
        ({}, whole),
        ({"service": "ORDERS"}, whole),
        ({"until": at_ms}, [each for each in whole if each["at"] <= at_ms]),
        ({"since": at_ms}, [each for each in whole if each["at"] >= at_ms]),
        ({"actor": "cart"}, of_ann),
        ({"actor": ANN.subject}, of_ann),
        ({"actor": "claimed"}, []),
        ({"by": "claimed"}, [each for each in whole if each.get("by") == "claimed"]),
        ({"by": ANN.subject}, of_ann),
        ({"by": "claim"}, []),
    ):
        found = pages(caller, "history", limit=rng.randint(2, 9), collapse=collapse, **query)
        assert [event for page in found for event in page] == expected, query


def test_removals_keep_their_place_when_they_leave_the_change_log():
    node = LoopbackCluster("n1", limits=StateLimits(changes_max=20))["n1"]
    gone = [instance(instance_id=f"i{number}") for number in range(20)]
    propose(node, register(*gone))
    propose(node, unregister(*gone), BOB)
    others = iter(range(100))

    def register_others():
        propose(node, register(*(instance("other", f"i{next(others)}") for _ in range(7))))

    found = pages(Caller(Api(node).app), "history", register_others, limit=3)
    events = [(event["instance_id"], event["actor"]["token"]) for page in found for event in page]
    assert events == [(each.instance_id, "bob") for each in reversed(gone)]


@pytest.mark.slow
@pytest.mark.parametrize("count", [1_100, pytest.param(20_000, marks=pytest.mark.slow)])
def test_the_console_finds_a_drain_after_many_registrations(count):
    console = Console()
    propose(console.node, drain(), ANN)
    console.cluster.advance(2_000)
    propose(console.node, register(*(instance("other", f"i{number}") for number in range(count))), BOB)
    for query in ({"actor": ANN.subject}, {"until": "2023-11-14T22:13:20", "only": "services"}):
        page = console.get("history", **query)
        assert page.column("By") == ["ann@corp.example token shop,cart note: claimed"]
        assert assert_command_exists(page)["until"] in (None, NOW_MS + 999)
    link = console.get("history", actor="bob").link("before=")
    assert "actor=bob" in link
    assert console.get(link).column("Subject")[0] == f"i{count - 201}"
    console.get("history", 400, until="noon")


@pytest.mark.slow
def test_keys_and_locks_have_pages_and_filters():
    secured = Secured()
    for name in ("ann", "bob"):
        caller = secured.caller(name, "admin")
        puts = [{"op": "put", "key": f"k{number}", "value": encoded(b"v")} for number in range(5)]
        caller.post("keys/transaction", operations=puts)
        for number in range(5):
            caller.acquire(f"{name}{number}", caller.session())
        secured.site.cluster.advance(1)
    for path in ("keys/history", "locks/history"):
        whole = caller.get(path)["events"]
        assert [each["actor"]["token"] for each in whole] == ["ann"] * 5 + ["bob"] * 5
        for query, expected in (({}, whole), ({"actor": "bob"}, whole[5:]), ({"until": whole[0]["at"]}, whole[:5])):
            found = list(pages(caller, path, limit=2, **query))
            assert [event for page in reversed(found) for event in page] == expected
    for path in ("history", "keys/history", "locks/history"):
        for cursor in ("x", "1-2-3-4", "-1", "9" * 30):
            assert caller.send("GET", path, before=cursor).status_code == 400


@pytest.mark.parametrize("command", ["history", "kv history", "locks --history"])
def test_commands_show_the_actor_last_and_say_how_to_continue(command, monkeypatch, capsys):
    secured = Secured()
    for name in ("ann", "bob"):
        caller = secured.caller(name, "admin")
        caller.register("orders", name)
        caller.put(name)
        caller.acquire(name, caller.session())

    def read(path, **query):
        return caller.get(path, **{name: value for name, value in query.items() if value is not None} | {"limit": 1})

    def run(*options):
        assert tools.main([*command.split(), *options]) == 0
        out, err = capsys.readouterr()
        return [line.split()[-1] for line in out.splitlines()], err.split()[-2:] if "--before" in err else []

    for module in "history", "kv_versions", "locks":
        monkeypatch.setattr(f"artemis.api.programs.cli.commands.{module}.read", read)
    column, next_page = run("--until", "2023-11-14T22:13:20Z")
    assert column == ["ACTOR", "bob"]
    assert run(*next_page) == run("--actor", "ann") == (["ACTOR", "ann"], [])
    assert run("--until", "2023-11-14T22:13:19Z")[0] in (["REASON"], ["FROM"])
