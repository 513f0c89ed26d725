"""A drain reaches its whole target or fails, and one author's pull-out does not end another's."""

import asyncio

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from artemis import formats, snapshot
from artemis.api.service.traffic import pull_outs
from artemis.client import Machine
from artemis.traffic.edits import Begin, End, Manage
from artemis.traffic.model import PULL_OUT, Author, Target
from tests.support.applying import Site
from tests.support.console import Console
from tests.support.examples import examples
from tests.support.http import Api, call_app
from tests.support.loopback import LoopbackCluster
from tests.support.operating import Lab, member, succeeded
from tests.support.replica import Replica, frozen_bytes

IP = "10.0.0.7"
TARGETS = ("orders a", f"--ip {IP}", "orders --zone x", "--zone x", "orders --group blue")
"""Each covers ``a``, and not ``b``."""


@pytest.fixture
def site(monkeypatch, capsys):
    site = Site(monkeypatch, capsys)
    register(site)
    return site


def register(site):
    site.post(
        "registry/register", instances=[member("a", ip=IP, zone_id="x", group_id="blue"), member("b", zone_id="x2")]
    )


def served(site):
    return sorted(site.lookup("orders"))


def authors(site):
    return [each["by"] for row in site.get("traffic")["out"] for each in row["orders"]]


# Names that match nothing


@pytest.mark.parametrize("command", ["pull-out", "pull-out --min-available 1 --wait 1m", "bring-back"])
@pytest.mark.parametrize(
    "target",
    [
        "order a",
        "orders aa",
        "--ip 10.0.0.77",
        "orders --zone y",
        "--zone y",
        "orders --zone x --group blu",
        "orders a --region us",
    ],
)
def test_a_mistyped_name_fails(site, command, target):
    entries = len(site.cluster.log)
    assert "--no-strict" in site.run(f"{command} {target} --reason r", code=2)
    assert len(site.cluster.log) == entries
    assert "warning" in site.run(f"{command} {target} --reason r --no-strict")
    assert served(site) == ["a", "b"]


@pytest.mark.slow
def test_a_target_is_known_while_it_has_an_instance_or_a_pull_out(site):
    site.run("bring-back orders a --reason r")
    site.run("pull-out orders c --reason r --no-strict")
    site.run("pull-out orders c --reason again")
    site.post("registry/register", instances=[member("c")])
    assert served(site) == ["a", "b"]
    site.run("unregister orders c")
    site.run("bring-back orders c --reason r")
    site.run("bring-back orders c --reason r", code=2)


@pytest.mark.parametrize("target", ["--ip 10.0.0.9", "billing z"])
def test_a_pull_out_in_another_region_makes_its_target_known(site, target):
    site.run(f"pull-out {target} --region eu --by ann --reason r --no-strict")
    site.run(f"pull-out {target} --by patching --reason r")
    assert [row["region_id"] for row in site.get("traffic")["out"]] == ["eu"]


def test_a_retry_of_the_last_bring_back_succeeds(site):
    site.run("pull-out orders gone --reason r --no-strict")
    for _ in range(2):
        site.run("bring-back orders gone --reason r --request-id once")


def test_a_request_that_is_not_strict_only_warns(site):
    effect = site.post("pull-out", machine={"ip": "10.0.0.77"}, by="ann", reason="r", strict=False)
    assert [each["code"] for each in effect["warnings"]] == ["no-match"]


# Several authors


@pytest.mark.slow
@pytest.mark.parametrize("target", TARGETS)
@pytest.mark.parametrize("limit", ["", "--for 1m"])
def test_a_script_leaves_the_pull_out_of_an_operator(site, target, limit):
    site.run(f"pull-out {target} --by ann --reason 'its disk fails'")
    assert "replaces" not in site.run(f"pull-out {target} --by patching --reason patching --min-available 1 {limit}")
    assert authors(site) == ["ann", "patching"]
    for options in ("--dry-run", "--request-id once", "--request-id once"):
        printed = site.run(f"bring-back {target} --by patching --reason patched {options}")
        assert "brought back 0 of 2" in printed
        assert "is still out: 'ann'" in printed
        assert "its disk fails" in printed
    assert (served(site), authors(site)) == (["b"], ["ann"])
    assert "warning" not in site.run(f"bring-back {target} --by Ann --reason 'new disk'")
    assert served(site) == ["a", "b"]


def test_each_pull_out_has_its_own_time_limit(site):
    for by, limit in ("ann", "--for 5m"), ("patching", "--for 1m"):
        site.run(f"pull-out --ip {IP} --by {by} --reason r {limit}")
    why = site.run("why orders a")
    assert "pulled out by ann" in why
    assert "pulled out by patching" in why
    site.wait(61_000)
    assert (served(site), authors(site)) == (["b"], ["ann"])
    site.wait(240_000)
    assert served(site) == ["a", "b"]


def test_ending_all_pull_outs_names_those_of_others(site):
    with site._connect() as client:
        for by in ("ann", "patching"):
            client.pull_out(Machine(IP), by=by, reason="r")
        warnings = client.bring_back(Machine(IP), by="bob", reason="r", all=True).warnings
    assert [(each.code, each.text.split("'")[1]) for each in warnings] == [("ended", "ann"), ("ended", "patching")]
    assert (served(site), authors(site)) == (["a", "b"], [])


def test_a_second_bring_back_of_a_script_fails_unless_it_is_a_retry(site):
    for by in ("ann", "patching"):
        site.run(f"pull-out --ip {IP} --by {by} --reason r")
    bring_back = f"bring-back --ip {IP} --by patching --reason r"
    site.run(f"{bring_back} --request-id first")
    assert "'ann'" in site.run(f"{bring_back} --request-id second", code=2)
    site.run(f"{bring_back} --request-id first")
    assert authors(site) == ["ann"]


def test_a_retry_does_not_end_a_later_pull_out_of_its_author(site):
    bring_back = f"bring-back --ip {IP} --by patching --reason r --request-id once"
    site.run(bring_back)
    site.run(f"pull-out --ip {IP} --by patching --reason r")
    site.run(bring_back)
    assert authors(site) == ["patching"]


@pytest.mark.anyio
async def test_two_bring_backs_of_one_author_at_once_leave_the_pull_out_of_another():
    cluster = LoopbackCluster("n1", "n2")
    apps = [Api(node).app for node in cluster.nodes.values()]

    def send(app, path, by):
        body = {"machine": {"ip": IP}, "by": by, "reason": "r", "strict": False}
        return call_app(app, "POST", f"/api/{path}", json=body)

    for by in ("ann", "patching"):
        await send(apps[0], "pull-out", by)
    responses = await asyncio.gather(*(send(app, "bring-back", "patching") for app in apps))
    assert [len(node.proposed) for node in cluster.nodes.values()] == [3, 1], "both have passed the check"
    assert [each.headers.get("x-artemis-reason") for each in responses] == [None, "other-author"]
    (row,) = cluster["n1"].registry.traffic.out_of_traffic()
    assert [each.by.operator_id for each in row.operations] == ["ann"]


def test_the_authors_of_one_target_are_bounded(site, monkeypatch):
    monkeypatch.setattr(pull_outs, "PULL_OUTS_MAX", 2)
    for by, code in ("one", 0), ("two", 0), ("three", 2), ("one", 0):
        site.run(f"pull-out --ip {IP} --by {by} --reason r", code)
    assert authors(site) == ["one", "two"]


@pytest.mark.slow
def test_an_old_log_has_one_pull_out_for_a_target(site):
    site.use_log_format(formats.PULL_OUTS_BY_AUTHOR - 1)
    register(site)
    site.run(f"pull-out --ip {IP} --by ann --reason r")
    assert "replaces the pull-out by 'ann'" in site.run(f"pull-out --ip {IP} --by bob --reason r --for 1h")
    site.finish_upgrade()
    site.run(f"pull-out --ip {IP} --by ann --reason r")
    assert authors(site) == ["bob", "ann"]


AUTHORS = st.sampled_from(["ann", "Ann", "bob"])
NAMES = st.sampled_from([PULL_OUT, PULL_OUT, "maintenance"])
steps = st.one_of(
    st.tuples(st.just("begin"), AUTHORS, st.booleans(), NAMES, st.sampled_from([None, 1_000, 2_000])),
    st.tuples(st.just("end"), AUTHORS, st.booleans(), st.none() | NAMES, st.none()),
    st.just(("wait", "", False, None, None)),
)


@pytest.mark.slow
@settings(max_examples=examples(300))
@given(st.lists(steps, max_size=12))
@example(
    [("begin", "ann", False, PULL_OUT, None), ("begin", "bob", False, PULL_OUT, 1_000), ("wait", "", False, None, None)]
)
def test_the_state_keeps_one_pull_out_for_each_author_and_one_operation_for_each_name_of_java(steps):
    replica, target, model = Replica(), Target("server", "lab", name=IP), []
    for action, by, is_java, name, for_ms in steps:
        author, owner = Author(by, token="t" if is_java else ""), by.lower()
        own = [each for each in model if each[:2] == (PULL_OUT, owner)]
        named = [each for each in model if name in (None, each[0])]
        is_personal = not is_java and name in (None, PULL_OUT)
        if action == "begin":
            replica.propose(Manage((Begin(target, name, for_ms),), author))
            model = [each for each in model if each not in (own if is_personal else named)]
            model.append((name, owner, for_ms and replica.clock_ms + for_ms))
        elif action == "end":
            replica.propose(Manage((End(target, name),), author))
            model = [each for each in model if each not in (own if is_personal and own else named)]
        else:
            replica.step(replica.clock_ms + 1_000)
            model = [each for each in model if each[2] is None or each[2] > replica.clock_ms]
        replica.registry = snapshot.decode(frozen_bytes(replica.registry))
        stored = pull_outs.operations_on(replica.registry, target)
        assert {(each.name, each.by.operator_id.lower(), each.until_ms) for each in stored} == set(model)
        assert len(stored) == len(model)


# Machines and zones whose instances differ in region


@pytest.mark.parametrize("regions", [("lab", "lab"), ("eu", "EU"), ("lab", None), (None, None)])
def test_a_machine_is_drained_in_the_region_of_its_instances(regions):
    lab = Lab(*(member(name, ip=IP, region_id=each) for name, each in zip("ab", regions, strict=True)), member("c"))
    lab.change("pull-out", machine={"ip": IP})
    assert lab.served() == ["c"]
    lab.change("bring-back", machine={"ip": IP})
    assert lab.served() == ["a", "b", "c"]


def test_a_machine_in_two_regions_is_drained_only_by_region():
    lab = Lab(member("a", ip=IP), member("b", ip=IP, region_id="eu"), member("c"))
    assert "is in the regions 'eu', 'lab'" in lab.refusal("pull-out", machine={"ip": IP})
    lab.change("pull-out", machine={"ip": IP, "region_id": "eu"})
    assert lab.served() == ["a", "c"]
    lab.change("bring-back", machine={"ip": IP})
    assert lab.served() == ["a", "b", "c"]


def console_with(*regions):
    console = Console()
    for name, region_id in zip("ab", regions, strict=True):
        console.register(name=name, ip=IP, region_id=region_id, zone_id="x")
    console.register(name="c", zone_id="y")
    return console


def listed(console):
    lookup = {"discovery_configs": [{"service_id": "orders"}]}
    (service,) = succeeded(console.api.post("/api/discovery/lookup", lookup))["services"]
    return [each["instance_id"] for each in service["instances"]]


@pytest.mark.slow
@pytest.mark.parametrize("page", ["machines", f"find?machine={IP}"])
def test_the_console_drains_a_machine_whole_or_asks_for_the_region(page):
    console = console_with("eu", "eu")
    console.confirm("pull-out", console.get(console.get(page).link(f"pull-out?ip={IP}")))
    assert listed(console) == ["c"]

    console = console_with("lab", "eu")
    refusal = console.get(console.get(page).link(f"pull-out?ip={IP}"))
    assert "is in the regions 'eu', 'lab'" in refusal.text
    assert console.post("pull-out", {"ip": IP, "by": "ann", "reason": "r"}).status_code == 400
    assert listed(console) == ["a", "b", "c"]
    for region, left in ("eu", ["a", "c"]), ("lab", ["c"]):
        preview = console.get(refusal.link(f"region={region}"))
        assert f"in region {region}" in preview.text
        console.confirm("pull-out", preview)
        assert listed(console) == left


def test_the_console_offers_a_zone_once_for_each_region():
    text = console_with("lab", "eu").get("service", id="orders").text
    assert "Pull out a whole zone: x (eu) x (lab) y" in text
