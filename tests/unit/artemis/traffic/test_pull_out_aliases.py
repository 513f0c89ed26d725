"""Pull-outs cover instances that name no region, and the workers of a configured id."""

from __future__ import annotations

import asyncio
import shlex

import pytest

from artemis.api.programs.cli import api_client, changes, tools
from artemis.catalog.worker_ids import WORKER_OF, worker_instance
from artemis.client import Instance
from artemis.client.testing import registry
from artemis.cluster.members import Announce
from artemis.model import Member
from artemis.traffic.model import Target
from tests.support.operating import Lab, member, warnings_of
from tests.support.regions import ImportingReplica, bring_back, pull_out, put

IP = "10.0.0.7"
TARGETS = [
    ("machine", {"ip": IP}),
    ("instance", {"service_id": "orders", "instance_id": "x"}),
    ("zone", {"service_id": "orders", "zone_id": "a"}),
    ("zone", {"all_services": True, "zone_id": "a"}),
    ("group", {"service_id": "orders", "zone_id": "a", "group_id": "default"}),
]
BYSTANDERS = member("elsewhere", zone_id="b"), member("x", region_id="eu", ip=IP)


def announce(region_id):
    return Announce(Member(node_id="n1", url="http://n1.test", region_id=region_id, zone_id=""))


def worker(configured, pid, **fields):
    return member(f"{configured}-{pid}", metadata={WORKER_OF: configured}, **fields)


@pytest.mark.sample(1)
@pytest.mark.parametrize(("kind", "fields"), TARGETS)
@pytest.mark.parametrize(("registered", "out", "back"), [(None, "Lab", ""), (None, "", "lab")])
def test_a_missing_region_matches_that_of_the_node(kind, fields, registered, out, back) -> None:
    lab = Lab(*BYSTANDERS, member("x", region_id=registered, ip=IP))
    effect = lab.change("pull-out", **{kind: {**fields, "region_id": out}})
    assert (effect["summary"], effect["warnings"]) == ("1 of 3 instances of orders", [])
    assert [each.get("region_id") for each in lab.service()["instances"]] == ["lab", "eu"]
    lab.register(member("x", region_id=registered, ip=IP))
    assert len(lab.served()) == 2
    again = lab.change("pull-out", **{kind: {**fields, "region_id": back}})
    assert [code for code, _ in warnings_of(again)] == ["already-out"]
    assert len(lab.get("traffic")["out"]) == 1
    effect = lab.change("bring-back", **{kind: {**fields, "region_id": out}})
    assert (effect["summary"], effect["warnings"]) == ("1 of 3 instances of orders", [])
    assert [each.get("region_id") for each in lab.service()["instances"]] == ["lab", "eu", registered or ""]
    assert lab.get("traffic")["out"] == []


def test_another_region_does_not_match_a_missing_one() -> None:
    lab = Lab(member("x", region_id=None, ip=IP))
    lab.change("pull-out", machine={"ip": IP, "region_id": "eu"}, strict=False)
    assert lab.served() == ["x"]


def test_reports_and_filters_put_an_instance_without_a_region_in_that_of_the_node() -> None:
    lab = Lab(member("x", region_id=None, ip=IP), member("y", ip=IP), member("z", region_id="eu"))
    assert [each["instance_id"] for each in lab.get("instances?region=lab")["instances"]] == ["x", "y"]
    assert [each["code"] for each in lab.get("why?service=orders&instance=x&region=lab")["reasons"]] == ["listed"]
    lab.change("pull-out", machine={"ip": IP, "region_id": ""})
    (machine,) = lab.get(f"machines?text={IP}")["machines"]
    assert [machine[name] for name in ("region_id", "registered", "up", "pulled_out")] == ["lab", 2, 0, True]


@pytest.mark.parametrize(
    "path",
    ["discovery/traefik?region=", "discovery/prometheus?region=", "discovery/service?service_id=orders&region_id="],
)
def test_a_view_of_the_region_of_the_node_has_the_instances_without_a_region(path) -> None:
    lab = Lab(member("x", region_id=None, ip=IP, port=80))
    assert IP in lab.api.get(f"/api/{path}lab").text
    assert IP not in lab.api.get(f"/api/{path}eu").text


def test_views_do_not_show_the_configured_id() -> None:
    targets = Lab(worker("web", 7, ip=IP, port=80)).api.get("/api/discovery/prometheus").text
    assert "web-7" in targets
    assert "worker" not in targets


@pytest.mark.slow
def test_the_command_needs_no_region_for_a_machine_with_and_without_one(monkeypatch) -> None:
    with registry() as memory, memory.client() as client:
        for module in (api_client, changes):
            monkeypatch.setattr(module, "connect", lambda **_: memory.client())
        memory._loop.call_soon_threadsafe(memory._node._order, announce("us"))
        x = Instance(service_id="orders", instance_id="x", url=f"http://{IP}/", zone_id="a")
        client.register_all([x, x.replace(instance_id="y", region_id="us")])
        for target in (f"--ip {IP}", "--zone a", "orders --group default", "orders --group default --region us"):
            for command, listed in (("pull-out", 0), ("bring-back", 2)):
                assert tools.main(shlex.split(f"{command} {target} --reason test")) == 0
                assert len(client.lookup("orders").instances) == listed


def test_old_formats_replay_as_before_and_the_upgrade_applies_their_pull_outs() -> None:
    lab = Lab(member("x", region_id=None, ip=IP), worker("w", 7), member("y"), log_format=6)
    lab.change("pull-out", machine={"ip": IP, "region_id": "lab"}, strict=False)
    lab.change("pull-out", instance={"service_id": "orders", "instance_id": "w"}, strict=False)
    assert lab.served() == ["x", "w-7", "y"]
    lab.cluster.log_format = 7
    lab.cluster.advance(1)
    assert lab.served() == ["y"]


def test_pull_outs_follow_the_region_that_members_announce() -> None:
    lab = Lab(member("x", region_id=None, ip=IP), region_id="")
    lab.change("pull-out", machine={"ip": IP, "region_id": "us"}, strict=False)
    for region_id, served in (("US", []), ("eu", ["x"])):
        asyncio.run(lab.cluster["n1"].propose(announce(region_id), timeout_ms=1_000))
        assert lab.served() == served


def test_a_configured_id_covers_its_workers_and_no_other_instance() -> None:
    lab = Lab(worker("web", 7), worker("web", 8, region_id=None), member("web-1"), worker("web-1", 9))
    web = {"service_id": "orders", "instance_id": "Web"}
    effect = lab.change("pull-out", instance=web)
    assert (effect["summary"], effect["warnings"]) == ("2 of 4 instances of orders", [])
    lab.register(worker("web", 10))
    assert lab.served() == ["web-1", "web-1-9"]
    reasons = lab.get("why?service=orders&instance=web")["reasons"]
    assert [each["text"].partition(" by ")[0] for each in reasons] == [
        "It is a worker of 'Web', which was pulled out"
    ] * 3
    assert "pull-out" in [each["event"] for each in lab.get("history?service=orders&instance=web-7")["events"]]
    (_, (code, text)) = warnings_of(lab.change("bring-back", instance={**web, "instance_id": "web-7"}))
    assert (code, text.partition(": ")[2]) == ("still-out", "instance 'web' of 'orders' is pulled out.")
    lab.change("bring-back", instance=web)
    assert len(lab.served()) == 5


def test_the_pull_out_of_one_worker_names_the_id_that_lasts() -> None:
    lab = Lab(worker("web", 7), worker("web", 8))
    ((code, text),) = warnings_of(lab.change("pull-out", instance={"service_id": "orders", "instance_id": "web-7"}))
    assert (code, text.partition(". ")[2]) == ("one-worker", "Pull out 'web' to cover all workers.")
    assert lab.served() == ["web-8"]


def test_the_command_finds_the_region_of_workers(monkeypatch) -> None:
    with registry() as memory, memory.client() as client:
        for module in (api_client, changes):
            monkeypatch.setattr(module, "connect", lambda **_: memory.client())
        web = Instance(service_id="orders", instance_id="web", region_id="eu", url=f"http://{IP}/")
        client.register_all([worker_instance(web, 7), web.replace(instance_id="other", region_id="ap")])
        assert tools.main(shlex.split("pull-out orders web --reason test")) == 0
        assert [each.instance_id for each in client.lookup("orders").instances] == ["other"]


def test_an_import_without_a_region_is_in_the_region_that_it_comes_from() -> None:
    replica = ImportingReplica()
    replica.link("eu")
    configured = Instance(service_id="orders", instance_id="web", url="http://web.test/")
    replica.batch("eu", put(worker_instance(configured, 7)))
    target = Target("instance", "eu", "orders@eu", name="web@eu")
    for command, listed in ((pull_out(target), []), (bring_back(target), ["web-7@eu"])):
        replica.together(command)
        assert replica.listed("orders@eu") == listed
