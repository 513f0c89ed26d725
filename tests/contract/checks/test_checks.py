"""Health checks and permanent instances over HTTP: registering, reporting, and what each interface shows."""

from __future__ import annotations

import asyncio

import pytest

from artemis.api.config.settings import AccessSettings
from artemis.api.service.checks.results import ProbeResult
from artemis.checks.commands import CheckResult, Report
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from tests.support.checked_api import checked_api
from tests.support.http import snake_instance
from tests.support.loopback import LoopbackCluster
from tests.support.traffic import ANN, done, listed

TCP = {"type": "tcp", "initial": "passing"}
TTL = {"type": "ttl", "name": "beat", "ttl_ms": 10_000}
KEY = {"region_id": "lab", "service_id": "orders", "instance_id": "a"}
CAMEL = {"regionId": "lab", "serviceId": "orders", "instanceId": "a"}


@pytest.fixture
def node():
    return LoopbackCluster("n1", "n2")["n1"]


@pytest.fixture
def api(node):
    return checked_api(node, ProbeResult("fail", "status", 503))


def register(api, name="a", **fields):
    instance = snake_instance("orders", name, region_id="lab", ip="10.0.0.1", url="http://10.0.0.1:8080/", **fields)
    return api.post("/api/registry/register", {"instances": [instance]}).json()


def observe(node, kind, reason=None, name="a"):
    """Two members report this result for every probed check of an instance, or of all if ``name`` is None."""

    async def report(member):
        checks = [each for each in node.registry.checks.table.by_id.values() if name in (None, each.key.instance_id)]
        results = tuple(CheckResult(each.id, each.step, kind, reason) for each in checks)
        await node.propose(Report(member, results), timeout_ms=1_000)

    for member in "n1", "n2":
        asyncio.run(report(member))


def reasons(api):
    return {each["code"]: each["text"] for each in api.get("/api/why?service=orders&instance=a").json()["reasons"]}


VIEWS = (
    "/api/discovery/service?service_id=orders",
    "/api/discovery/services",
    "/artemis/api/discovery/service.json?serviceId=orders",
    "/artemis/api/discovery/services.json?regionId=lab",
    "/api/discovery/prometheus",
    "/api/discovery/traefik",
)


def test_a_failing_instance_leaves_every_view_at_one_revision_and_returns(node, api):
    done(register(api, checks=[TCP], permanent=True))

    def seen():
        responses = [*map(api.get, VIEWS), api.post("/v3/discovery:endpoints", {"resource_names": ["orders"]})]
        return {("10.0.0.1" in each.text, int(each.headers["x-artemis-revision"])) for each in responses}

    assert seen() == {(True, 1)}
    observe(node, "fail", "refused")
    assert seen() == {(False, 2)}
    labels = api.get("/api/discovery/prometheus?all=true").json()[0]["labels"]
    assert labels["__meta_artemis_status"] == "failing"
    observe(node, "pass")
    assert seen() == {(True, 3)}
    changes = api.get("/api/watch?since=1").json()["changes"]
    assert [(each["change_type"], each["because"]) for each in changes] == [
        ("delete", "check-failed"),
        ("new", "check-passed"),
    ]
    delta = api.post("/artemis/api/discovery/services-delta.json", {"regionId": "lab", "version": 1}).json()["delta"]
    assert [each["changeType"] for changes in delta.values() for each in changes] == ["delete", "new"]


def test_held_instances_stay_listed_and_are_marked(node, api):
    async def configure():
        await node.propose(SetProtection(ProtectionSettings(leases_min=2)), timeout_ms=1_000)

    asyncio.run(configure())
    for name in "cba":
        done(register(api, name, checks=[TCP], permanent=True))
    assert listed(api) == ["c", "b", "a"]
    observe(node, "fail", "timeout", name=None)
    response = api.get("/api/discovery/service?service_id=orders")
    assert [(each["instance_id"], each["held"]) for each in response.json()["service"]["instances"]] == [
        ("b", True),
        ("a", True),
    ]
    assert response.headers["x-artemis-protection"] == "services"
    assert "timeout, seen by n1 and n2" in reasons(api)["held"]


@pytest.mark.parametrize("extra", [{}, {"unknown": 1}], ids=["exact", "lenient"])
def test_checks_are_registered_and_reported_in_camel_case(api, extra):
    check = {"type": "ttl", "ttlMs": 10_000, "removeAfterMs": 60_000}
    instance = {**CAMEL, "url": "http://10.0.0.1/", "permanent": True, "checks": [check], **extra}
    assert api.post("/artemis/api/registry/register.json", {"instances": [instance]}).json()["failedInstances"] is None
    assert listed(api) == []
    assert api.post("/artemis/api/checks/report", CAMEL).json()["responseStatus"]["status"] == "success"
    (row,) = api.get("/artemis/api/checks").json()["checks"]
    assert (listed(api), row["verdict"], row["ttlMs"], row["removeAfterMs"]) == (["a"], "passing", 10_000, 60_000)
    missing = api.post("/artemis/api/checks/report", {**CAMEL, "name": "other"}).json()
    assert missing["responseStatus"]["errorCode"] == "data-not-found"


def test_the_metadata_entry_asks_for_a_check(api):
    done(register(api, metadata={"artemis.check": "http"}, health_check_url="http://localhost:81/up"))
    assert [row["target"] for row in api.get("/api/checks").json()["checks"]] == ["http://10.0.0.1:81/up"]


@pytest.mark.parametrize(
    ("check", "message"),
    [
        ({"type": "script"}, "checks[0].type: "),
        ({"type": "tcp", "timeout_ms": 1}, "checks[0].timeout_ms: "),
        ({"type": "http", "url": "http://192.0.2.1/"}, "checks[0].url: "),
        ({"type": "http", "url": "/", "headers": {"Transfer-Encoding": "chunked"}}, "checks[0].headers: "),
    ],
)
def test_an_invalid_check_fails_its_instance_and_changes_nothing(node, api, check, message):
    done(register(api))
    (failed,) = register(api, checks=[check])["failed_instances"]
    assert (failed["error_code"], failed["error_message"][: len(message)]) == ("bad-request", message)
    assert node.registry.revision == 1


@pytest.mark.parametrize(
    ("checks", "message"),
    [
        ([{"type": "tcp", "intervall_ms": 1}], "instances[0].checks[0]: has no field 'intervall_ms'"),
        ([{"type": "tcp", "interval_ms": "10s"}], "instances[0].checks[0].interval_ms: must be an integer"),
        ([None], "instances[0].checks[0]: must be an object"),
        ({"type": "tcp"}, "instances[0].checks: must be an array"),
    ],
)
def test_a_malformed_check_fails_the_request(node, api, checks, message):
    assert register(api, checks=checks)["message"].startswith(message)
    assert node.registry.revision == 0


def test_operators_see_why_an_instance_is_hidden(node, api):
    done(register(api, checks=[{"type": "tcp"}], permanent=True))
    assert "No member probes" in reasons(api)["check-starting"]
    observe(node, "pass")
    assert "is permanent" in reasons(api)["listed"]
    observe(node, "fail", "refused")
    assert reasons(api) == {
        "check-failing": "Its check tcp 10.0.0.1:8080 has been failing since 2023-11-14 22:13:20 UTC:"
        " connection refused,"
        " seen by n1 and n2."
    }
    event = api.get("/api/history").json()["events"][0]
    assert (event["event"], event["detail"]) == ("check-failed", "tcp failing (connection refused, seen by n1 and n2)")
    (row,) = api.get("/api/instances?trouble=true").json()["instances"]
    assert (row["in_traffic"], row["pulled_out"], row["verdict"], row["permanent"]) == (False, False, "failing", True)
    assert [each["failing"] for each in api.get("/api/services?trouble=true").json()["services"]] == [1]
    (row,) = api.get("/api/checks?service=Orders&verdict=failing").json()["checks"]
    assert (sorted(row["probers"]), row["seen_by"]) == (["n1", "n2"], ["n1", "n2"])
    assert api.get("/api/checks?verdict=passing").json()["checks"] == []
    assert api.get("/api/checks?verdict=bad").status_code == 400


def test_bringing_back_a_failing_instance_does_not_count_it(node, api):
    done(register(api, checks=[TCP]))
    observe(node, "fail", "refused")
    done(api.post("/api/pull-out", {"instance": KEY, **ANN}).json())
    assert reasons(api).keys() == {"pulled-out", "check-failing"}
    assert done(api.post("/api/bring-back", {"instance": KEY, **ANN}).json())["services"][0]["in_traffic"] == 0


def test_the_lease_report_has_hidden_leases_but_no_permanent_instances(node, api):
    done(register(api, checks=[TCP]))
    done(register(api, "b", permanent=True))
    observe(node, "fail", "refused")
    report = api.get("/artemis/api/status/leases.json").json()
    assert [lease["instance"] for lease in report["leases"]["orders"]] == ["lab/zone1/orders/a"]


@pytest.mark.slow
def test_running_checks_changes_nothing_and_no_secret_is_shown(node, api):
    done(register(api, checks=[{"type": "http", "url": "/up?key=s3cret", "headers": {"X-Key": "s3cret"}}, TTL]))
    index = node.registry.applied_index
    response = api.post("/api/checks/run", {"service_id": "orders", "instance_id": "A"})
    assert [(each["result"], each["summary"]) for each in response.json()["results"]] == [("fail", "status 503")]
    assert node.registry.applied_index == index
    paths = "/api/checks", "/api/instances", "/api/history", "/api/why?ip=10.0.0.1", "/ui/checks"
    assert not any("s3cret" in each.text for each in (response, *map(api.get, paths)))
    unknown = api.post("/api/checks/run", {"service_id": "orders", "instance_id": "z"}).json()
    assert "has no instance 'z'" in unknown["response_status"]["error_message"]


def test_each_route_requires_its_permission(node):
    api = checked_api(node, access=AccessSettings(mode="enforce", anonymous_register=("127.0.0.0/8",)))
    assert register(api, permanent=True)["failed_instances"][0]["error_code"] == "no-permission"
    done(register(api, permanent=True, checks=[TTL]))
    done(api.post("/api/checks/report", KEY).json())
    assert api.post("/api/checks/run", {"service_id": "orders", "instance_id": "a"}).status_code == 401


@pytest.mark.slow
def test_the_console_tells_failing_from_pulled_out(api):
    done(register(api, permanent=True, checks=[TTL]))
    done(api.post("/api/checks/report", {**KEY, "verdict": "failing", "note": "<b>disk</b>"}).json())
    pages = {path: api.get(f"/ui/{path}").text for path in ("", "services", "service?id=orders", "checks", "history")}
    assert not any("pulled out" in text or "<b>disk" in text for text in pages.values())
    assert "1 failing" in pages["services"]
    assert all(word in pages["service?id=orders"] for word in ("permanent", "Pull out", "check changed"))
    assert "&lt;b&gt;disk" in pages["checks"]


@pytest.mark.slow
def test_the_console_probes_an_instance_and_neither_shows_nor_searches_secrets(api):
    done(register(api, checks=[{"type": "http", "url": "/up?key=s3cret"}]))
    page = api.get("/ui/instance?service=orders&instance=a").text
    probed = api.send("POST", "/ui/probe", content=b"service=orders&instance=a", headers={}).text
    assert ("Probe now" in page, "status 503" in probed, "s3cret" in page + probed) == (True, True, False)
    assert [len(api.get(f"/api/checks?text={text}").json()["checks"]) for text in ("/up", "s3cret")] == [1, 0]
