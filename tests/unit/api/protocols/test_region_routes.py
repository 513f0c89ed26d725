"""The export endpoint and the operator's routes for links and failover."""

from __future__ import annotations

import httpx
import orjson
import pytest

from artemis.api.config.settings import AccessSettings
from artemis.api.service.context import Deadline
from artemis.errors import Unavailable
from tests.support.http import snake_instance
from tests.support.linked_regions import World

DB1, DB2 = snake_instance("orders", "db-1"), snake_instance("orders", "db-2")


@pytest.fixture
def world():
    with World() as made:
        yield made


def bearer(invitation):
    return {"authorization": f"Bearer {invitation['token']}"}


def error_of(response):
    found = response.json()
    return found["message"] if "message" in found else found["response_status"]["error_message"]


@pytest.mark.parametrize("mode", ["off", "warn", "enforce"])
def test_the_export_needs_an_export_token_in_every_mode_and_has_only_its_services(world, mode):
    eu = world.region("eu", access=AccessSettings(mode=mode, anonymous_read=("127.0.0.1",)))
    headers = bearer(world.invitation(eu, world.region("us"), "ord"))
    cursor = eu.get("/api/export?cursor=now&wait=0", headers=headers).json()["cursor"]
    eu.register(DB1, snake_instance("stock", "s-1"))
    assert (eu.get("/api/export", headers={}).status_code, eu.get("/api/export").status_code) == (401, 403)
    head, *lines = map(orjson.loads, eu.get("/api/export?later=1", headers=headers).text.splitlines())
    assert lines == [{"instances": [DB1]}, {"instances": 1, "end": True}]
    page = eu.get(f"/api/export?cursor={cursor}", headers=headers).json()
    assert page == head | {"changes": [{"type": "put", "instance": DB1}]}
    assert eu.send("POST", "/api/regions/export", {"name": "us", "all": True}, headers=headers).status_code == 403


@pytest.mark.slow
def test_a_cursor_that_does_not_fit_gets_409_and_a_lagging_node_catches_up_first(world):
    eu = world.region("eu", "n1", "n2")
    headers = bearer(world.invitation(eu, world.region("us")))
    eu.cluster["n2"].follows = False
    eu.register(DB1)
    cursor = eu.get("/api/export?cursor=now&wait=0", headers=headers).json()["cursor"]
    assert eu.get(f"/api/export?cursor={cursor}&wait=0", headers=headers, node_id="n2").json()["revision"] == 1
    history, scope, _ = cursor.split(".")
    for wrong, reason in {
        "x": "history",
        f"0.{scope}.1": "history",
        f"{cursor}0": "history",
        f"{history}.0.1": "scope",
    }.items():
        response = eu.get(f"/api/export?cursor={wrong}", headers=headers)
        assert (response.status_code, response.json()) == (409, {"resync": reason})
    assert eu.get("/api/export?cursor=now&wait=99999", headers=headers).status_code == 400
    eu.node.cut_off = True
    assert eu.get("/api/export", headers=headers).status_code == 503


@pytest.mark.slow
def test_whole_exports_are_frozen_sliced_and_limited(world):
    eu = world.region("eu")
    for name in ("us", "ap", "af"):
        eu.post("/api/regions/export", {"name": name, "all": True})
    eu.register(*(snake_instance("orders", f"i{number}") for number in range(1_100)))
    layer = eu.app.state.deps.layer

    def whole(name):
        return world.loop.run_until_complete(layer.exports.whole(layer.regions.exports()[name], Deadline(1_000)))

    first = whole("us")
    with pytest.raises(Unavailable, match="busy"):
        whole("us")
    second = whole("ap")
    with pytest.raises(Unavailable, match="busy"):
        whole("af")
    eu.register(DB1)
    assert list(map(len, first.chunks())) == [500, 500, 100]
    del first, second
    assert sum(map(len, whole("us").chunks())) == 1_101


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        ({"name": "us"}, 400, "must name prefixes, unless all"),
        ({"name": "us", "all": True, "services": ["a"]}, 400, "must name prefixes, unless all"),
        ({"name": "us", "services": [""]}, 400, "services[0]"),
        ({"name": "us", "services": ["ord*"]}, 400, "need no *"),
        ({"name": "EU", "all": True}, 400, "is eu itself"),
        ({"name": "u s", "all": True}, 400, "1 to 63 letters"),
        ({"name": "us", "all": True, "urls": ["n1:8080"]}, 400, "urls[0]: must be an HTTP"),
        ({"name": "us", "all": True, "update": True}, 404, "no export to us"),
        ({"name": "us", "rotate": True}, 404, "no export to us"),
        ({"name": "us", "rotate": True, "all": True}, 400, "changes only the secret"),
        ({"name": "ap", "all": True}, 409, "export-ap exists and is not an export"),
    ],
)
def test_an_export_is_refused(world, body, status, text):
    eu = world.region("eu")
    eu.post("/api/tokens/create", {"id": "export-ap", "right": "read"})
    response = eu.send("POST", "/api/regions/export", body)
    assert (response.status_code, response.headers["x-artemis-outcome"]) == (status, "not-applied")
    assert text in error_of(response)
    assert eu.post("/api/regions/unexport", {"name": "ap"})["existed"] is False
    assert [token.right for token in eu.node.registry.tokens] == ["read"]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "text"), [("", "has no region name"), ("EU West", "must be 1 to 63 letters")])
def test_a_cluster_without_a_usable_region_name_cannot_be_linked(world, name, text):
    eu, us = world.region("eu"), world.region(name)
    assert text in error_of(us.send("POST", "/api/regions/export", {"name": "eu", "all": True}))
    assert text in error_of(us.send("POST", "/api/regions/import", world.invitation(eu, world.region("us"))))


@pytest.mark.parametrize(
    ("changed", "status", "text"),
    [
        ({"region": "ap"}, 400, "this is not region ap, but eu"),
        ({"token": "artemis_" + "x" * 40}, 400, "the token is refused, so the link needs a new invitation (HTTP 401)"),
        ({"token": "two words and more than 16"}, 400, "token: must be the secret"),
        ({"urls": ["https://n1.eu.test"] * 17}, 400, "must have 1 to 16 URLs"),
        ({"urls": []}, 404, "eu is not imported, and this invitation only replaces the secret"),
        ({"urls": [], "pinned": True}, 400, "only the secret changes"),
        ({"urls": ["http://n1.eu.test"]}, 400, "would send the token unencrypted"),
        ({"urls": ["https://n1.af.test"]}, 503, "cannot reach eu: https://n1.af.test: no response within"),
        ({"ca": "none"}, 400, "ca: must contain certificates"),
        ({"version": 2}, 400, "version"),
        ({}, 409, "ends in @eu"),
    ],
)
def test_an_import_is_refused(world, changed, status, text):
    eu, us = world.region("eu"), world.region("us")
    world.region("af").reachable = False
    us.register(snake_instance("orders", "admin@eu"))
    invitation = world.invitation(eu, us) | changed
    response = us.send("POST", "/api/regions/import", invitation)
    assert (response.status_code, response.headers["x-artemis-outcome"]) == (status, "not-applied")
    assert text in error_of(response)
    assert invitation["token"] not in response.text
    assert not us.node.registry.imports.by_name


@pytest.mark.parametrize(
    ("service_id", "instance_id", "is_logical", "named"),
    [
        ("orders", "Admin@EU", False, "the instance 'admin@eu' of 'orders'"),
        ("mail@eu", "m-1", False, "the service 'mail@eu'"),
        ("orders", "admin@eu", True, "the instance 'admin@eu' of 'orders'"),
    ],
)
def test_a_refused_import_names_the_local_id_that_it_would_reserve(world, service_id, instance_id, is_logical, named):
    eu, us = world.region("eu"), world.region("us")
    us.register(DB1, snake_instance("eu", "eu"), snake_instance("orders", "a@eu@ap"))
    if is_logical:
        logical = {"serviceId": service_id, "instanceId": instance_id, "regionId": "us", "zoneId": "z", "groupId": "g"}
        logical |= {"ip": "10.0.0.1", "port": 80, "url": "http://10.0.0.1/", "protocol": "http", "machineName": "m"}
        logical |= {"healthCheckUrl": logical["url"], "metadata": {}}
        body = {"serviceInstances": [logical], "operatorId": "ann", "token": "t", "operation": "add"}
        assert '"fail"' not in us.send("POST", "/api/management/group/insert-service-instances.json", body).text
    else:
        us.register(snake_instance(service_id, instance_id))
    assert named in error_of(us.send("POST", "/api/regions/import", world.invitation(eu, us)))


@pytest.mark.slow
def test_one_working_url_is_enough_for_an_import(world):
    eu, us = world.region("eu", "n1", "n2"), world.region("us")

    async def intercept(request):
        if request.url.host.startswith("n1."):
            raise httpx.ConnectError("refused")

    world.intercept = intercept
    world.link(eu, us)


@pytest.mark.slow
def test_no_read_route_has_the_secret(world):
    eu, us = world.region("eu", consul=True), world.region("us", consul=True)
    secret = world.link(eu, us)
    us.failover("*", "eu")
    paths = [path for path, route in us.app.api_routes.items() if "GET" in route.methods and path.startswith("/api/")]
    assert {"/api/regions", "/api/tokens", "/api/status/debug"} <= set(paths)
    for region in (eu, us):
        assert [path for path in paths if secret.encode() in region.get(path).content] == ["/api/snapshot"] * (
            region is us
        )


def test_a_dry_run_tells_the_effect_of_a_policy_and_changes_nothing(world):
    eu, us = world.region("eu"), world.region("us")
    eu.register(DB1, snake_instance("stock", "s-1"), snake_instance("users", "u-1"))
    us.register(DB2)
    world.link(eu, us)
    us.failover("users", "eu")

    def effect(service_id, *regions, **fields):
        return us.failover(service_id, *regions, dry_run=True, **fields)["summary"]

    assert effect("Orders", "EU") == "orders uses no other region now"
    assert effect("orders", "eu", min_up=2) == effect("orders", "eu", always=True) == "orders needs eu now"
    assert effect("ordres", "eu") == "ordres has no instances in eu now"
    assert effect("*", "eu") == "1 of 2 imported services need another region now"
    assert effect("users") == "users uses no other region now"
    assert list(us.node.registry.failover.policies) == ["users"]
    us.failover("*", "eu")
    assert effect("users") == "users needs eu now"
    first = us.get("/api/failover?limit=2").json()
    rest = us.get(f"/api/failover?limit=2&after={first['next']}").json()
    rows = [(each["service_id"], each["policy"], len(each["in_use"])) for each in first["services"] + rest["services"]]
    assert rows == [("*", "*", 0), ("stock", "*", 1), ("users", "users", 1)]
    assert (first["in_failover"], "next" in rest) == (2, False)
    assert us.get("/api/failover?service=Orders").json()["services"][0]["policy"] == "*"


@pytest.mark.parametrize("dry_run", [False, True])
def test_a_policy_is_refused(world, dry_run):
    eu, us = world.region("eu"), world.region("us")
    world.link(eu, us)
    for changed, text in [
        ({"regions": ["ap"]}, "'ap' is not imported; the imports are eu"),
        ({"regions": ["eu", "EU"]}, "different regions"),
        ({"service_id": "orders@eu"}, "did you mean 'orders'?"),
        ({"service_id": "ord*"}, "has no patterns"),
        ({"min_up": 2, "always": True}, "cannot be combined"),
        ({"min_up": 0}, "min_up"),
    ]:
        body = {"service_id": "orders", "regions": ["eu"], "dry_run": dry_run} | changed
        assert text in error_of(us.send("POST", "/api/failover", body))
    assert not us.node.registry.failover.policies


@pytest.mark.slow
def test_why_and_the_status_report_name_failover_and_stale_links(world):
    eu, us = world.region("eu"), world.region("us")
    eu.register(DB1)
    world.link(eu, us)

    def why(service_id):
        reasons = us.get(f"/api/why?service={service_id}").json()["reasons"]
        return " ".join(each["text"] for each in reasons if each["code"] in ("link", "failover"))

    assert why("orders@eu") == ""
    assert why("orders@ap") == "The region 'ap' is not imported; the imports are eu."
    assert why("orders") == "It has instances in eu, but no failover policy lists them under this name."
    us.failover("orders", "eu")
    assert why("orders") == "The service has failed over to eu, because no own instance is up and has a weight."
    us.register(DB2)
    assert why("orders") == "The service no longer needs eu, which leaves it in 30 s."
    us.unregister(DB2)
    eu.reachable = False
    world.run(20)
    assert why("orders@eu").startswith("The link to eu is stale: its copy may be 20 s old.")
    assert why("orders").startswith(why("orders@eu"))
    report = us.get("/api/status/report").json()
    assert (report["stale_imports"], report["failover_services"], report["ready"]) == (["eu"], ["orders"], True)
