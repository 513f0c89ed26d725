"""``min_available`` through the HTTP API, the command and the Python client, and what it and ``wait`` count."""

import json

import httpx
import pytest

from artemis.client import BelowMinimum, InvalidInput, Machine, Unavailable, traffic
from tests.support import linked_node
from tests.support.applying import Site
from tests.support.http import ADMIN
from tests.support.operating import ANN, member

FIRST = {"machine": {"ip": "10.0.0.1"}, **ANN}
SECOND = {"machine": {"ip": "10.0.0.2"}, **ANN}
COMMAND = "pull-out --ip 10.0.0.1 --reason patch --min-available"


def register(site):
    instances = [member(f"i{n}", service, ip=f"10.0.0.{n}") for n in (1, 2) for service in ("orders", "billing")]
    site.post("registry/register", instances=[*instances, member("i3", ip="10.0.0.3"), member("alone", "cron")])


@pytest.fixture
def site(monkeypatch, capsys):
    """Two machines run ``orders`` and ``billing``, a third only ``orders``."""
    monkeypatch.setattr(traffic, "MINIMUM_POLL_S", 0.001)
    site = Site(monkeypatch, capsys)
    register(site)
    return site


def before_attempts(site, actions):
    """Call each action before the pull-out request with its number."""
    attempts = []

    def before_request(request):
        if request.url.path.endswith("/pull-out"):
            attempts.append(request)
            actions.get(len(attempts), lambda: None)()

    site.before_request = before_request


def disconnect():
    raise httpx.ReadError("the member has stopped")


@pytest.mark.parametrize("prefix", ["", "/artemis"])
@pytest.mark.parametrize("dry_run", [False, True])
def test_a_refusal_is_http_409_and_names_the_services(site, prefix, dry_run):
    entries = len(site.cluster.log)
    body = {**FIRST, "min_available": 2, "dry_run": dry_run}
    response = site.api.send("POST", f"{prefix}/api/pull-out", body=body, headers=ADMIN)
    assert (response.status_code, response.headers["x-artemis-outcome"]) == (409, "not-applied")
    assert (response.json()["code"], response.json()["remaining"]) == ("below-minimum", {"billing": 1})
    assert len(site.cluster.log) == entries


@pytest.mark.parametrize("value", [0, -1, 1.5, "1", True, None, 2**64])
def test_an_invalid_minimum_is_refused(site, value):
    content = json.dumps({**FIRST, "min_available": value}).encode()
    response = site.api.send("POST", "/api/pull-out", content=content, headers=ADMIN)
    assert response.status_code in (400, 422)
    assert "min_available" in response.text
    assert list(site.lookup("billing")) == ["i1", "i2"]


def test_the_condition_is_no_stored_policy_and_can_be_repeated(site):
    for _ in range(2):
        site.run(f"{COMMAND} 1 --for 1m")
    assert list(site.lookup("billing")) == ["i2"]
    site.post("pull-out", **SECOND)
    assert not site.lookup("billing")
    site.wait(61_000)
    assert list(site.lookup("billing")) == ["i1"]


def test_the_command_fails_with_the_services(site):
    printed = site.refused(f"{COMMAND} 3", code=1)
    assert (
        "error: each service must keep 3 available instances, but 'billing' would keep 1, 'orders' would keep 2"
        in printed
    )
    assert json.loads(site.refused(f"{COMMAND} 2 --wait 20ms --json", code=1))["code"] == "below-minimum"
    assert "--wait requires --min-available" in site.run("pull-out --ip 10.0.0.1 --reason patch --wait 1s", code=2)


@pytest.mark.parametrize("caller", ["command", "client"])
def test_a_wait_outlasts_an_outage_and_ends_when_the_minimum_can_be_kept(site, caller):
    site.post("pull-out", **SECOND)
    before_attempts(site, {3: disconnect, 4: disconnect, 6: lambda: site.post("bring-back", **SECOND)})
    entries = len(site.cluster.log)
    if caller == "command":
        printed = site.run(f"{COMMAND} 1 --wait 1m --request-id patch-1")
        assert printed.count("Waiting until each service keeps 1 available: 'billing' would keep 0.") == 1
        assert site.stdout.startswith("pulled out 1 of 2 instances of billing")
    else:
        with site._connect() as client:
            client.pull_out(Machine("10.0.0.1"), **ANN, min_available=1, wait_s=60)
    assert list(site.lookup("billing")) == ["i2"]
    assert len(site.cluster.log) == entries + 2


def test_the_client_raises_when_the_wait_is_over(site):
    with site._connect() as client, pytest.raises(BelowMinimum) as raised:
        client.pull_out(Machine("10.0.0.1"), **ANN, min_available=2, wait_s=0.02)
    assert (raised.value.remaining, raised.value.definite) == ({"billing": 1}, True)


def test_an_unknown_outcome_ends_the_wait(site):
    site.post("pull-out", **SECOND)
    before_attempts(site, {2: lambda: site.post("bring-back", **SECOND), 3: disconnect, 4: disconnect})
    with site._connect() as client, pytest.raises(Unavailable) as raised:
        client.pull_out(Machine("10.0.0.1"), **ANN, min_available=1, wait_s=60)
    assert not raised.value.definite


@pytest.mark.parametrize(
    "options", [{"wait_s": 1}, {"min_available": 0}, {"min_available": True}, {"min_available": 1, "wait_s": -1}]
)
def test_the_client_refuses_invalid_options(site, options):
    with site._connect() as client, pytest.raises(InvalidInput, match=list(options)[-1]):
        client.pull_out(Machine("10.0.0.1"), **ANN, **options)


def test_a_token_learns_nothing_of_other_services(site):
    secret = site.post("tokens/create", id="team", right="operate", services=["orders"])["token"]
    site.credentials = {"authorization": f"Bearer {secret}"}
    assert "would keep" not in site.run(f"{COMMAND} 2", code=4)
    assert "would keep" not in site.run("pull-out billing i1 --reason patch --min-available 2", code=4)
    site.run("pull-out orders i1 --reason patch --min-available 2")
    assert list(site.lookup("orders")) == ["i2", "i3"]


def at(name, port=80, weight="1", ip="10.0.1.2", **fields):
    return member(name, "web", ip=ip, port=port, metadata={"weight": weight}, **fields)


def assert_counts(site, count, drained="first"):
    """``wait`` counts ``drained`` and ``count`` others, which are what a pull-out of ``drained`` keeps."""
    assert f"{count + 1} instance" in site.run(f"wait web --count {count + 1}")
    assert f"up, not {count + 2}" in site.run(f"wait web --count {count + 2} --timeout 200ms", code=1)
    command = f"pull-out web {drained} --reason patch --min-available"
    assert f"'web' would keep {count}" in site.refused(f"{command} {count + 1}", code=1)
    if count:
        assert "warning" not in site.run(f"{command} {count}")
        assert drained not in site.lookup("web")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("others", "count"),
    [
        ([at(f"worker-{number}") for number in range(5)], 1),
        ([at("a"), at("b", 81, weight="0")], 1),
        ([at("a", weight="0"), at("b", 81, weight="0")], 0),
        ([at("a"), at("b"), at("c", 81, status="down")], 1),
        ([at("a", ip="fd00::1"), at("b", 0, ip=None, url="http://[FD00:0::1]/")], 1),
        ([at("a", 0, ip=None, url="https://u:p@Web.test./a"), at("b", 443, ip="web.test")], 1),
        ([at("a"), at("b", 81)], 2),
        ([at("a"), at("b", ip="10.0.1.3")], 2),
        ([at("a", 0, url="tcp://10.0.1.2:1"), at("b", 0, url="tcp://10.0.1.2:2")], 2),
        ([at("a", 0, url="job://10.0.1.2"), at("b", 0, url="job://10.0.1.2")], 2),
        ([at("a", weight="0"), at("b"), at("c"), at("d", 81, weight="9")], 2),
        ([*(at(f"worker-{number}") for number in range(600)), at("z", 81)], 2),
    ],
)
def test_instances_count_once_per_address_and_only_with_a_weight(site, others, count):
    site.post("registry/register", instances=[at("first", ip="10.0.1.1"), *others])
    assert_counts(site, count)


@pytest.fixture
def canary(site):
    """``first`` and ``second`` are stable. The group ``next`` has two instances, in another zone."""
    stable = [at("first", 1, group_id="stable"), at("second", 2, group_id="stable")]
    site.post("registry/register", instances=[*stable, *(at(f"n{n}", n, group_id="next", zone_id="b") for n in (3, 4))])
    return site


@pytest.mark.slow
@pytest.mark.parametrize(("percent", "count"), [(0, 1), (1, 3)])
def test_a_canary_counts_only_with_a_share(canary, percent, count):
    canary.run(f"canary set web next {percent} --reason r")
    canary.post("registry/register", instances=[at("outside-the-rule", 5, group_id="other")])
    assert_counts(canary, count)


@pytest.mark.slow
def test_a_canary_without_a_share_neither_stands_in_for_its_service_nor_blocks_its_own_drain(canary):
    canary.run("canary set web next 0 --reason r")
    canary.refused("pull-out web --group stable --reason r --min-available 1", code=1)
    canary.run("pull-out web n3 --reason r --min-available 3")


@pytest.mark.slow
def test_a_group_without_a_weight_counts_while_it_gets_the_requests(canary):
    canary.run("canary set web next 0 --reason r")
    canary.run("pull-out web --group stable --reason r")
    assert_counts(canary, 1, drained="n3")


@pytest.mark.slow
def test_wait_counts_a_named_group_at_any_share(canary):
    canary.run("canary set web next 0 --reason r")
    assert canary.run("wait web --group NEXT --count 2") == "2 instances of web in group NEXT up\n"
    assert "lookups list" not in canary.run("wait web --group next --count 3 --timeout 200ms", code=1)
    assert "lookups list 4" in canary.run("wait web --count 3 --timeout 200ms", code=1)
    canary.run("canary rollback web next --reason r")
    assert canary.run("wait web --group next --count 2") == "2 instances of web in group next up\n"
    assert "2 instances" in canary.run("wait web --group next --count 3 --timeout 200ms", code=1)
    canary.run("pull-out web --group next --reason r")
    assert "0 instances" in canary.run("wait web --group next --timeout 200ms", code=1)


@pytest.mark.slow
@pytest.mark.parametrize("silent", [60, pytest.param(1_500, marks=pytest.mark.slow)])
def test_wait_does_not_count_held_instances(site, silent):
    instances = [at(f"silent-{number}", number + 1, lease_ttl_ms=20_000) for number in range(silent)]
    for start in range(0, silent, 500):
        site.post("registry/register", instances=instances[start : start + 500])
    site.wait(10_000)
    for start in range(0, silent, 500):
        site.post("registry/heartbeat", instance_keys=[key_fields(each) for each in instances[start : start + 500]])
    site.run(f"wait web --count {silent}")
    site.wait(21_000)
    site.post("registry/register", instances=[at("alive", ip="10.0.1.1")])
    assert len(site.lookup("web")) > 0.8 * silent
    assert "1 instance of web up, not 2" in site.run("wait web --count 2 --timeout 2s", code=1)
    site.run("wait web")


@pytest.mark.slow
def test_a_canary_without_a_share_does_not_count_while_held_instances_get_the_requests(site):
    stable = [at(f"silent-{number}", number + 1, group_id="stable", lease_ttl_ms=20_000) for number in range(60)]
    site.post("registry/register", instances=[*stable, at("n1", 81, group_id="next"), at("n2", 82, group_id="next")])
    site.run("canary set web next 0 --reason r")
    site.wait(10_000)
    site.post("registry/heartbeat", instance_keys=list(map(key_fields, stable)))
    site.wait(21_000)
    held = next(name for name in site.lookup("web") if name.startswith("silent"))
    assert "'web' would keep 0" in site.refused(f"pull-out web {held} --reason r --min-available 1", code=1)
    site.run("pull-out web n1 --reason r --min-available 2")


def key_fields(instance):
    return {name: instance[name] for name in ("region_id", "service_id", "instance_id")}


@pytest.mark.slow
def test_wait_counts_the_copies_of_a_failover_but_the_minimum_does_not(monkeypatch, capsys):
    site = Site(monkeypatch, capsys, "eu")
    site.add(linked_node.at("lab", "web", 1), linked_node.at("eu", "web", 2))
    site.policy("web", "eu", min_up=2)
    site.run("wait web --count 2")
    site.refused("pull-out web db-1 --reason r --min-available 1", code=1)


def test_an_empty_zone_option_does_not_drain_a_group_everywhere(canary):
    assert "Nothing was changed" in canary.run("pull-out web --group next --zone= --reason r", code=2)
