"""``/v1/txn``: verbs on keys, nodes, services and checks."""

import asyncio

import pytest

from artemis.api.config.settings import HttpSettings
from artemis.api.service.consul import txn
from artemis.keys.model import PutKey, WriteKeys
from artemis.transactions import Transaction
from tests.support.consul_keys import Consul, kv
from tests.support.coordination import encoded
from tests.support.http import Api
from tests.support.loopback import LoopbackCluster


@pytest.fixture
def node():
    return LoopbackCluster()["n1"]


@pytest.fixture
def consul(node):
    return Consul(Api(node, HttpSettings(consul=True)).app)


def results(consul, *operations):
    return [next(iter(each.values())) for each in consul.write("txn", operations)["Results"]]


def failed(consul, *operations):
    response = consul.send("PUT", "txn", operations)
    assert (response.status_code, response.json()["Results"]) == (409, None)
    return {each["OpIndex"]: each["What"] for each in response.json()["Errors"]}


def machine(verb, name="m", **fields):
    return {"Node": {"Verb": verb, "Node": {"Node": name, "Address": "10.0.0.1", **fields}}}


def service(verb, node="m", **fields):
    return {"Service": {"Verb": verb, "Node": node, "Service": {"ID": "db", "Service": "db", "Port": 1, **fields}}}


def check(verb, check_id, **fields):
    return {"Check": {"Verb": verb, "Check": {"Node": "m", "CheckID": check_id, "Status": "passing", **fields}}}


def test_later_verbs_see_earlier_ones(node, consul):
    session = consul.session()
    for key in "t/old", "t/kept":
        consul.put(key)
    kept = consul.entry("t/kept")["ModifyIndex"]
    node.proposed.clear()
    found = results(
        consul,
        kv("lock", "t/a", b"1", Session=session, Flags=2**64 - 1),
        kv("check-session", "t/a", Session=session),
        kv("delete-tree", "t/o"),
        kv("check-not-exists", "t/old"),
        kv("cas", "t/kept", b"v", Index=kept),
        kv("get-tree", "t/"),
    )
    index = consul.entry("t/a")["ModifyIndex"]
    assert [(each["Key"], each["Value"], each["ModifyIndex"]) for each in found] == [
        *(("t/a", None, index), ("t/a", None, index), ("t/kept", None, kept)),
        *(("t/a", encoded(b"1"), index), ("t/kept", encoded(b"v"), kept)),
    ]
    assert (found[0]["Flags"], found[0]["CreateIndex"], len(node.proposed)) == (2**64 - 1, index, 1)


def test_every_failure_is_named_and_nothing_is_written(consul):
    operations = kv("set", "a"), kv("get", "b"), kv("cas", "a"), kv("lock", "c", Session="x"), kv("fly", "a")
    assert failed(consul, *operations, machine("set"), service("set", "other")) == {
        1: 'key "b" doesn\'t exist',
        2: 'failed to set key "a", index is stale',
        3: 'invalid session "x"',
        4: 'unknown KV verb "fly"',
        6: "Missing node registration",
    }
    assert (consul.entry("a"), consul.get("catalog/node/m").json()) == (None, None)


def test_a_transaction_that_only_reads_writes_no_entry(node, consul):
    consul.put("a")
    node.proposed.clear()
    node.cut_off = True
    response = consul.send("PUT", "txn?stale", [kv("get", "a"), kv("get-or-empty", "b")])
    assert [each["KV"]["Value"] for each in response.json()["Results"]] == [encoded(b"v"), None]
    assert (response.headers["x-consul-knownleader"], node.proposed) == ("false", [])


@pytest.mark.parametrize("read", [kv("get", "a/1"), kv("get-tree", "a/")])
def test_what_a_transaction_returns_is_what_it_was_applied_to(node, consul, read):
    consul.put("a/1")
    propose = node.propose

    async def overtaken(command, **options):
        node.propose = propose
        await propose(Transaction((), (WriteKeys((PutKey("a/1", b"newer"),)),)), timeout_ms=1_000)
        return await propose(command, **options)

    node.propose = overtaken
    assert results(consul, read, kv("set", "b"))[0]["Value"] == encoded(b"newer")


def test_large_results_are_streamed_and_bounded(consul, monkeypatch):
    for key in "abc":
        consul.put(f"t/{key}", bytes(400_000))
    assert len(consul.get("kv/t/?recurse").json()) == len(results(consul, kv("get-tree", "t/"), kv("delete", "u"))) == 3
    monkeypatch.setattr(txn, "TREE_KEYS_MAX", 5)
    assert consul.send("PUT", "txn", [kv("get-tree", "t/")] * 2).status_code == 400


def test_a_retry_returns_the_versions_of_the_first_attempt(consul):
    first, retry = (consul.send("PUT", "txn", [kv("cas", "a", b"v")], x_artemis_request_id="r") for _ in range(2))
    assert (retry.status_code, retry.json()) == (200, first.json())
    assert "warning" not in retry.headers


@pytest.mark.parametrize(
    "omitted", [kv("get", "b"), kv("get-tree", "b"), kv("get-or-empty", "c"), machine("get"), service("set")]
)
def test_a_retry_warns_of_the_results_that_it_omits(consul, omitted):
    results(consul, kv("set", "b", b"old"), machine("set"))
    operations = [omitted, kv("set", "a", b"v")]
    first, retry = (consul.send("PUT", "txn", operations, x_artemis_request_id="r") for _ in range(2))
    assert (len(first.json()["Results"]), first.headers.get("warning")) == (2, None)
    assert (retry.status_code, retry.json()["Results"]) == (200, first.json()["Results"][1:])
    assert "Results omits" in retry.headers["warning"]


def test_a_repeated_transaction_that_only_reads_has_all_results(consul):
    consul.put("a")
    first, retry = (consul.send("PUT", "txn", [kv("get", "a")], x_artemis_request_id="r") for _ in range(2))
    assert (retry.json()["Results"], retry.headers.get("warning")) == (first.json()["Results"], None)


def test_one_of_several_concurrent_swaps_succeeds(consul):
    consul.put("a")
    swap = [kv("cas", "a", b"new", Index=consul.entry("a")["ModifyIndex"])]

    async def run():
        return await asyncio.gather(*(consul.sending("PUT", "txn", swap) for _ in range(4)))

    assert sorted(each.status_code for each in asyncio.run(run())) == [200, 409, 409, 409]


@pytest.mark.parametrize(
    ("body", "status"),
    [([], 200), ({}, 400), ([{}], 400), ([kv("set", "a", Value="!")], 400), ([kv("set", "a")] * 129, 413)],
)
def test_bodies(consul, body, status):
    assert consul.send("PUT", "txn", body).status_code == status


def test_the_catalog_is_written_in_the_same_command(node, consul):
    operations = machine("set"), service("set"), check("set", "up", ServiceID="db"), check("set", "disk")
    found = results(consul, *operations, machine("set", "other"), service("set", "other"), kv("set", "a"))
    assert len(node.proposed) == 1
    first, second = consul.get("health/service/db").json()
    assert [each["CheckID"] for each in first["Checks"]] == ["up", "disk"]
    assert (second["Node"]["Node"], second["Service"]["ID"]) == ("other", "db")
    assert found[:4] == [first["Node"], first["Service"], *first["Checks"]]
    assert results(consul, machine("get"), service("get"), check("get", "up")) == found[:3]


def test_compare_and_swap_in_the_catalog(consul):
    _, stored, _ = results(consul, machine("cas"), service("cas"), check("cas", "disk"))
    stale = machine("cas"), service("cas"), check("delete-cas", "disk", ModifyIndex=99)
    assert failed(consul, *stale).keys() == {0, 1, 2}
    results(consul, service("cas", Port=2, ModifyIndex=stored["ModifyIndex"]), check("delete", "disk"))
    (shown,) = consul.get("health/service/db").json()
    assert (shown["Service"]["Port"], shown["Checks"]) == (2, [])
    results(consul, service("delete-cas", ModifyIndex=shown["Service"]["ModifyIndex"]))
    assert consul.get("health/service/db").json() == []
    assert failed(consul, machine("delete"), machine("get"), machine("set")).keys() == {1, 2}
    results(consul, machine("delete"))
    assert consul.get("catalog/node/m").json() is None


def test_a_member_is_a_node_before_anything_is_registered_on_it(consul):
    """Clients take the name of their node from ``agent/self``."""
    name = consul.get("agent/self").json()["Config"]["NodeName"]
    listed = consul.get(f"catalog/node/{name}").json()["Node"]
    assert results(consul, machine("get", name)) == [listed]
    assert failed(consul, machine("cas", name)).keys() == {0}
    results(consul, service("set", name), check("set", "disk", Node=name))
    (shown,) = consul.get("health/service/db").json()
    assert (shown["Node"]["Address"], shown["Node"]["ID"]) == (listed["Address"], listed["ID"])
    assert {each["CheckID"] for each in shown["Checks"]} == {"serfHealth", "disk"}
    results(consul, service("delete", name), check("delete", "disk", Node=name))
    assert consul.app.state.deps.layer.consul.nodes.all() == [], "no description pins the address of the member"
