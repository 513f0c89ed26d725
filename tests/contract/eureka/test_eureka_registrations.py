"""What the differential test cannot see: how Eureka registrations meet pull-outs, checks and the other protocols."""

import asyncio

import orjson
import pytest

from artemis import snapshot
from artemis.api.config.settings import CheckSettings, HttpSettings
from artemis.api.service.slicing import INSTANCE_BYTES, weight
from artemis.checks.commands import CheckResult, Report
from tests.support import old_logs
from tests.support.eureka import ID, INSTANCE, ORDERS, listed, register
from tests.support.http import Api, pull_out, snake_instance
from tests.support.loopback import LoopbackCluster

PATH = f"{ORDERS}/{ID}"
TLS_ONLY = {
    "port": {"$": 8443, "@enabled": "false"},
    "securePort": {"$": 8443, "@enabled": "true"},
    "homePageUrl": "http://h1.test:8443/",
    "healthCheckUrl": "http://h1.test:8443/health",
    "secureHealthCheckUrl": "https://h1.test:8443/health",
}
"""What Spring sends for a service that only speaks TLS."""


@pytest.fixture
def cluster():
    return LoopbackCluster()


@pytest.fixture
def api(cluster):
    return Api(cluster["n1"], HttpSettings(checks=CheckSettings(networks=("10.0.0.0/8",))))


def shown(api):
    """The only instance, on which the full list, the delta and their hashes must agree."""
    found = []
    for path in ("apps", "apps/delta"):
        applications = listed(api, f"/eureka/{path}?consistency=linearizable")
        (instance,) = applications["application"][0]["instance"]
        assert applications["apps__hashcode"] == f"{instance['status']}_1_"
        found.append(instance | {"actionType": None})
    assert found[0] == found[1]
    return found[0]


def looked_up(api):
    return api.get("/api/discovery/service?service_id=orders").json().get("service", {}).get("instances", [])


def put(api, path):
    assert api.send("PUT", path).status_code == 200


@pytest.mark.parametrize(
    ("fields", "url", "health_check_url"),
    [
        (TLS_ONLY, "https://h1.test:8443/", "https://h1.test:8443/health"),
        ({**TLS_ONLY, "port": None}, "https://h1.test:8443/", "https://h1.test:8443/health"),
        ({**TLS_ONLY, "port": INSTANCE["port"]}, "http://h1.test:8080/", "http://h1.test:8443/health"),
        ({"homePageUrl": "http://h1.test:8080/shop"}, "http://h1.test:8080/shop", None),
        ({"homePageUrl": "https://www.test/"}, "http://h1.test:8080/", None),
        ({"homePageUrl": None, "hostName": "no name", "ipAddr": "fd00::9"}, "http://[fd00::9]:8080/", None),
    ],
)
def test_other_protocols_get_a_url_that_leads_to_the_enabled_port(api, fields, url, health_check_url):
    register(api, **fields)
    (instance,) = looked_up(api)
    assert (instance["url"], instance.get("health_check_url")) == (url, health_check_url)
    assert url.startswith(instance["protocol"] + "://")
    assert f":{instance['port']}/" in url
    assert shown(api).items() >= {name: value for name, value in fields.items() if value is not None}.items()


@pytest.mark.parametrize(
    ("interval_s", "duration_s", "ttl_s"), [(6, 4, 8), (6, 6, 12), (6, 7, 7), (None, 4, 4), (0, 4, 4), (100, 0, 180)]
)
def test_a_lease_that_would_end_before_its_renewal_is_doubled(cluster, api, interval_s, duration_s, ttl_s):
    response = register(api, leaseInfo={"renewalIntervalInSecs": interval_s, "durationInSecs": duration_s})
    assert (f"it counts as {ttl_s}." in response.headers.get("warning", "")) == (ttl_s != duration_s)
    assert shown(api)["leaseInfo"]["durationInSecs"] == (duration_s or 90)
    put(api, f"{PATH}/metadata?color=blue")  # stores the registration again
    put(api, PATH)
    cluster.advance(ttl_s * 1000 - 500)
    assert looked_up(api)
    cluster.advance(1_500)
    assert not looked_up(api)


def test_a_duration_of_zero_is_the_default(cluster, api):
    register(api, leaseInfo={"durationInSecs": 0})
    cluster.advance(89_000)
    assert looked_up(api)
    cluster.advance(2_000)
    assert not looked_up(api)


@pytest.mark.parametrize("ending", ["unregistered", "expired"])
def test_an_override_hides_the_instance_until_its_registration_ends(cluster, api, ending):
    register(api)
    put(api, f"{PATH}/status?value=OUT_OF_SERVICE")
    register(api)
    assert (shown(api)["status"], looked_up(api)) == ("OUT_OF_SERVICE", [])
    assert "overridden" in api.get(f"/api/why?service=orders&instance={ID}").text
    registry = cluster["n1"].registry
    assert snapshot.decode(b"".join(snapshot.encode(registry.freeze()))) == registry
    if ending == "expired":
        cluster.advance(61_000)
    else:
        api.send("DELETE", PATH)
    register(api)
    assert (shown(api)["status"], len(looked_up(api))) == ("UP", 1)


def test_a_pull_out_and_an_override_do_not_end_each_other(api):
    register(api)
    pull_out(api, "orders", ID, region_id="")
    put(api, f"{PATH}/status?value=DOWN")
    put(api, f"{PATH}/status?value=UP")
    api.send("DELETE", PATH)
    register(api)
    assert (shown(api)["status"], looked_up(api)) == ("OUT_OF_SERVICE", [])
    put(api, f"{PATH}/status?value=DOWN")
    target = {"region_id": "", "service_id": "orders", "instance_id": ID}
    assert api.post("/api/bring-back", {"instance": target, "by": "ann", "reason": "a test"}).status_code == 200
    assert (shown(api)["status"], looked_up(api)) == ("DOWN", [])


@pytest.mark.parametrize(("reported", "override"), [("STARTING", "UP"), ("UP", "OUT_OF_SERVICE")])
def test_the_reported_status_returns_when_the_override_is_removed(api, reported, override):
    register(api, status=reported)
    put(api, f"{PATH}/status?value={override}")
    assert shown(api)["status"] == override
    assert [each["status"] for each in looked_up(api)] == ["up"] * (override == "UP")
    assert api.send("DELETE", f"{PATH}/status").status_code == 200
    assert (shown(api)["status"], shown(api)["overriddenStatus"]) == (reported, "UNKNOWN")


def test_an_override_of_another_protocols_instance_is_a_pull_out(api):
    body = {"instances": [snake_instance("orders", "s1", region_id="")]}
    api.post("/api/registry/register", body)
    put(api, f"{ORDERS}/s1/status?value=OUT_OF_SERVICE")
    api.post("/api/registry/register", body)
    assert (shown(api)["status"], looked_up(api)) == ("OUT_OF_SERVICE", [])
    assert api.send("DELETE", f"{ORDERS}/s1/status").status_code == 200
    assert shown(api)["status"] == "UP"


def test_a_node_that_is_behind_keeps_the_override():
    cluster = LoopbackCluster("n1", "n2")
    cluster["n2"].follows = False
    here, behind = Api(cluster["n1"]), Api(cluster["n2"])
    register(here)
    put(here, f"{PATH}/status?value=OUT_OF_SERVICE")
    assert register(behind).status_code == 204
    assert shown(here)["status"] == "OUT_OF_SERVICE"
    put(here, f"{PATH}/status?value=UP")
    put(behind, f"{PATH}/status?value=OUT_OF_SERVICE")
    assert shown(here)["status"] == "OUT_OF_SERVICE"


def test_the_status_follows_the_check_that_the_metadata_asks_for(cluster, api):
    node = cluster["n1"]

    def probe(kind):
        ((status,),) = (record.health.checks for record in node.registry.whole_service("orders").all_records)
        result = CheckResult(status.id, node.registry.checks.table.by_id[status.id].step, kind, "refused")
        asyncio.run(node.propose(Report("n1", (result,), alone=True), timeout_ms=1_000))

    assert register(api, metadata={"artemis.check": "tcp"}).status_code == 204
    assert (shown(api)["status"], looked_up(api)) == ("STARTING", [])
    probe("pass")
    assert register(api, metadata={"artemis.check": "tcp"}).status_code == 204
    assert (shown(api)["status"], len(looked_up(api))) == ("UP", 1)
    probe("fail")
    put(api, f"{PATH}/metadata?color=red")
    put(api, PATH)
    assert (shown(api)["status"], shown(api)["overriddenStatus"], looked_up(api)) == ("DOWN", "UNKNOWN", [])
    pull_out(api, "orders", ID, region_id="")
    assert shown(api)["status"] == "OUT_OF_SERVICE"
    refused = register(api, metadata={"artemis.check": "udp"})
    assert (refused.status_code, "artemis.check" in refused.text) == (400, True)


def test_a_large_registration_counts_as_more_work_for_the_event_loop(cluster, api):
    assert register(api, statusPageUrl="x" * 3 * INSTANCE_BYTES).status_code == 204
    (record,) = cluster["n1"].registry.whole_service("orders").all_records
    assert weight(record) > 3


def test_a_permanent_instance_has_a_long_lease(api):
    api.post("/api/registry/register", {"instances": [snake_instance("orders", "s1", permanent=True)]})
    lease = shown(api)["leaseInfo"]
    assert 86_400 < lease["durationInSecs"] < 2**31 / 1000
    assert (lease["renewalIntervalInSecs"], lease["evictionTimestamp"]) == (30, 0)


def test_an_instance_that_version_0_2_stored_keeps_working(api):
    entry = {"lastDirtyTimestamp": 5, "vipAddress": "shop", "dataCenterInfo": {"@class": "a.B", "name": "hall-two"}}
    fields = {"machine_name": "h1.test", "ip": "10.0.0.9", "port": 8443, "protocol": "https", "region_id": ""}
    metadata = {"a": "1", "eureka.instance": orjson.dumps(entry).decode()}
    old = snake_instance("orders", ID, url="http://h1.test:8443/", metadata=metadata, **fields)
    api.post("/api/registry/register", {"instances": [old]})
    expected = {
        "hostName": "h1.test",
        "securePort": {"$": 8443, "@enabled": "true"},
        "vipAddress": "shop",
        "secureVipAddress": "orders",
        "dataCenterInfo": INSTANCE["dataCenterInfo"],
        "lastDirtyTimestamp": "5",
        "metadata": {"a": "1"},
    }
    assert shown(api).items() >= expected.items()
    assert [api.send("PUT", f"{PATH}?lastDirtyTimestamp={sent}").status_code for sent in (5, 6)] == [200, 404]
    put(api, f"{PATH}/metadata?a=1")
    assert shown(api).items() >= expected.items()
    assert [(each["url"], each["metadata"]) for each in looked_up(api)] == [("https://h1.test:8443/", {"a": "1"})]


def test_a_registration_of_format_5_keeps_its_fields():
    old, new = Api(old_logs.upgraded("5-eureka-instance")["n1"]), Api(LoopbackCluster()["n1"])
    assert register(new, **TLS_ONLY, asgName="orders-v1").status_code == 204
    assert shown(old) | {"leaseInfo": None} == shown(new) | {"leaseInfo": None}


def test_an_override_of_format_5_can_be_removed():
    api = Api(old_logs.upgraded("5-eureka-override")["n1"])
    assert (shown(api)["status"], looked_up(api)) == ("OUT_OF_SERVICE", [])
    assert api.send("DELETE", f"{PATH}/status").status_code == 200
    assert (shown(api)["status"], len(looked_up(api))) == ("UP", 1)


def test_a_request_id_makes_a_retry_return_the_first_result(api):
    def sent(method, path, request_id, body=None):
        return api.send(method, path, body=body, headers={"x-artemis-request-id": request_id})

    first = sent("POST", ORDERS, "a", {"instance": INSTANCE})
    assert [sent("DELETE", PATH, "b").status_code for _ in range(2)] == [200, 200]
    again = sent("POST", ORDERS, "a", {"instance": INSTANCE})
    assert (again.status_code, looked_up(api)) == (204, [])
    assert again.headers["x-artemis-revision"] == first.headers["x-artemis-revision"]
    assert "a different request" in sent("POST", ORDERS, "a", {"instance": INSTANCE | {"ipAddr": "10.0.0.1"}}).text


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("POST", ORDERS),
        ("PUT", PATH),
        ("DELETE", PATH),
        ("PUT", f"{PATH}/status?value=DOWN"),
        ("DELETE", f"{PATH}/status"),
        ("PUT", f"{PATH}/metadata?a=b"),
    ],
)
def test_if_match_is_honoured_also_by_a_node_that_is_behind(method, path):
    cluster = LoopbackCluster("n1", "n2")
    here, behind = Api(cluster["n1"]), Api(cluster["n2"])
    outdated = register(here).headers["x-artemis-revision"]
    cluster["n2"].follows = False
    current = register(here).headers["x-artemis-revision"]
    body = {"instance": INSTANCE} if method == "POST" else None
    for headers in ({"if-match": f'"{outdated}"'}, {"if-none-match": "*"}):
        assert behind.send(method, path, body=body, headers=headers).status_code == 412
    assert cluster["n1"].registry.revision == int(current)
    current = register(here).headers["x-artemis-revision"]
    assert behind.send(method, path, body=body, headers={"if-match": f'"{current}"'}).is_success


def test_members_in_two_regions_do_not_register_one_instance_twice():
    cluster = LoopbackCluster("n1", "n2", region_id="east")
    east, west = Api(cluster["n1"], HttpSettings(region_id="east")), Api(cluster["n2"], HttpSettings(region_id="west"))
    cluster["n2"].follows = False
    register(east)
    register(west)
    assert [each["region_id"] for each in looked_up(east)] == ["east"]


def test_a_node_that_is_behind_decides_as_the_others_would():
    cluster = LoopbackCluster("n1", "n2")
    here, behind = Api(cluster["n1"]), Api(cluster["n2"])
    register(here)
    cluster["n2"].follows = False
    put(here, f"{PATH}/status?value=UNKNOWN")
    assert behind.send("PUT", PATH).status_code == 404
    here.send("DELETE", PATH)
    assert behind.send("DELETE", PATH).status_code == 404
