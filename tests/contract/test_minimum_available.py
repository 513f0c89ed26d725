"""``min_available`` through the HTTP API, the command and the Python client."""

import json

import httpx
import pytest

from artemis.client import BelowMinimum, InvalidInput, Machine, Unavailable, traffic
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


@pytest.mark.parametrize(
    ("others", "kept"),
    [
        ([at(f"worker-{number}") for number in range(5)], 1),
        ([at("a"), at("b", 81, weight="0")], 1),
        ([at("a", weight="0"), at("b", 81, weight="0")], 0),
        ([at("a"), at("b"), at("c", 81, status="down")], 1),
        ([at("a", ip="fd00::1"), at("b", ip="FD00:0::1")], 1),
        ([at(f"worker-{number}") for number in range(600)], 1),
        ([at("a"), at("b", 81)], None),
        ([at("a"), at("b", ip="10.0.1.3")], None),
        ([at("a", weight="0"), at("b"), at("c"), at("d", 81, weight="9")], None),
        ([*(at(f"worker-{number}") for number in range(600)), at("z", 81)], None),
    ],
)
def test_a_minimum_that_only_shared_addresses_or_the_weight_0_meet_is_reported(site, others, kept):
    site.post("registry/register", instances=[at("first", ip="10.0.1.1"), *others])
    command = "pull-out web first --reason patch"
    assert "minimum" not in site.run(f"{command} --dry-run")
    for flag in ("--dry-run", ""):
        printed = site.run(f"{command} --min-available 2 {flag}")
        if kept is None:
            assert "warning" not in printed
        else:
            assert "warning: 'web' meets the minimum of 2 only by" in printed
            assert f"it keeps {kept}." in printed
    assert "first" not in site.lookup("web")
    assert "minimum" not in site.run(f"{command} --min-available 2")


def test_a_service_that_loses_no_traffic_has_no_weak_minimum(site):
    site.post("registry/register", instances=[at("first", ip="10.0.1.1", status="down"), at("a"), at("b")])
    assert "minimum" not in site.run("pull-out web first --reason patch --min-available 2")
