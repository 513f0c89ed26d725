"""``/eureka/…``: what Eureka's clients send and read."""

from __future__ import annotations

import asyncio
import copy
from typing import Any
from xml.etree import ElementTree

import orjson
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from artemis.api.config.settings import HttpSettings
from artemis.api.http import cache
from artemis.api.protocols.eureka import xml
from artemis.catalog.commands import Renew
from artemis.cluster.members import Announce
from artemis.model import Member
from artemis.part import StateLimits
from tests.support.eureka import ID, INSTANCE, ORDERS, listed, register
from tests.support.examples import examples
from tests.support.hostile import HOSTILE
from tests.support.http import Api, snake_instance
from tests.support.loopback import LoopbackCluster


def test_an_instance_registers_renews_and_unregisters() -> None:
    node = LoopbackCluster()["n1"]
    api = Api(node)
    answer = register(api)
    assert (answer.status_code, answer.content, "content-length" in answer.headers) == (204, b"", False)
    for spelled in (ID, ID.replace(":", "%3A")):
        assert api.send("PUT", f"{ORDERS}/{spelled}?status=UP&lastDirtyTimestamp=1700000000001").status_code == 200
    assert [type(command) for command in node.proposed[1:]] == [Renew, Renew]
    assert all(command.lease_ids and not command.keys for command in node.proposed[1:] if isinstance(command, Renew))
    assert api.send("DELETE", f"/eureka/v2/apps/orders/{ID}").status_code == 200
    assert api.send("DELETE", f"{ORDERS}/{ID}").status_code == 404
    assert api.send("PUT", f"{ORDERS}/{ID}").status_code == 404


def test_an_instance_leaves_traffic_and_returns() -> None:
    api = Api(LoopbackCluster()["n1"])
    register(api)
    delta = "/eureka/apps/delta?consistency=linearizable"
    for method, path, status in (
        ("PUT", f"{ORDERS}/{ID}/status?value=OUT_OF_SERVICE", "OUT_OF_SERVICE"),
        ("DELETE", f"{ORDERS}/{ID}/status", "UP"),
        ("PUT", f"{ORDERS}/{ID}/status?value=DOWN", "DOWN"),
        ("PUT", f"{ORDERS}/{ID}/status?value=UP", "UP"),
    ):
        assert api.send(method, path).status_code == 200
        for found in (listed(api, delta), listed(api)):
            (shown,) = found["application"][0]["instance"]
            assert (found["apps__hashcode"], shown["status"]) == (f"{status}_1_", status)
            assert shown["actionType"] == "MODIFIED"
        assert ("service" in api.get("/api/discovery/service?service_id=orders").json()) == (status == "UP")
        # Heartbeats still succeed, but the status that they report does not return the instance to traffic.
        assert api.send("PUT", f"{ORDERS}/{ID}?status=UP").status_code == 200
    assert api.send("PUT", f"{ORDERS}/{ID}/status?value=odd").status_code == 400
    assert api.send("PUT", f"{ORDERS}/none/status?value=UP").status_code == 404


def test_metadata_is_added() -> None:
    api = Api(LoopbackCluster()["n1"])
    register(api, metadata={"a": "1", "b": "2"})
    assert api.send("PUT", f"{ORDERS}/{ID}/metadata?a=3&c=").status_code == 200
    (shown,) = listed(api)["application"][0]["instance"]
    assert shown["metadata"] == {"a": "3", "b": "2", "c": ""}


def test_an_instance_keeps_the_region_of_the_member_that_took_it() -> None:
    cluster = LoopbackCluster()
    here, there = (Api(cluster["n1"], HttpSettings(region_id=region)) for region in ("r1", "r2"))
    for node_id, region in (("n1", "r1"), ("n2", "r2")):
        member = Member(node_id=node_id, url="http://n", region_id=region, zone_id="")
        asyncio.run(cluster["n1"].propose(Announce(member), timeout_ms=1_000))
    register(here)
    for _ in range(2):
        assert there.send("PUT", f"{ORDERS}/{ID}").status_code == 200
        assert register(there).status_code == 204
    instances = here.get("/api/discovery/service?service_id=orders").json()["service"]["instances"]
    assert [each["region_id"] for each in instances] == ["r1"]


def test_a_renewal_by_a_client_that_has_changed_asks_for_its_registration() -> None:
    api = Api(LoopbackCluster()["n1"])
    register(api)
    assert api.send("PUT", f"{ORDERS}/{ID}?lastDirtyTimestamp=1700000000002").status_code == 404
    assert api.send("PUT", f"{ORDERS}/{ID}?lastDirtyTimestamp=1").status_code == 200


def test_other_clients_find_what_was_registered_here() -> None:
    cluster = LoopbackCluster()
    api = Api(cluster["n1"])
    register(api, homePageUrl="")
    found = api.get("/api/discovery/service?service_id=orders").json()["service"]["instances"]
    assert found == [
        {
            "region_id": "",
            "zone_id": "z1",
            "service_id": "orders",
            "instance_id": ID,
            "ip": "10.0.0.9",
            "port": 8080,
            "protocol": "http",
            "url": "http://h1.test:8080/",
            "status": "up",
            "machine_name": "h1.test",
            "metadata": {"zone": "z1", "a_b $1ü😀": "<&>\n"},
        }
    ]
    cluster.advance(59_000)
    assert listed(api)["application"]
    cluster.advance(2_000)
    assert listed(api)["application"] == []


def test_it_is_shown_as_it_was_sent() -> None:
    api = Api(LoopbackCluster()["n1"])
    register(api)
    (shown,) = listed(api)["application"][0]["instance"]
    assert {name: value for name, value in INSTANCE.items() if shown.get(name) != value}.keys() == {
        "overriddenstatus",  # has a capital letter in answers
        "leaseInfo",
        "metadata",
    }
    assert shown["leaseInfo"].items() >= {"renewalIntervalInSecs": 5, "durationInSecs": 60}.items()
    assert shown["metadata"] == {"zone": "z1", "a_b $1ü😀": "<&>\n"}
    assert shown["overriddenStatus"] == "UNKNOWN"


def test_an_instance_that_registered_otherwise_can_be_connected_to() -> None:
    api = Api(LoopbackCluster()["n1"])
    api.post(
        "/api/registry/register", {"instances": [snake_instance("Stock", "s1", url="https://s1.test/", ip="", port=0)]}
    )
    found = listed(api)
    assert (found["apps__hashcode"], found["versions__delta"]) == ("UP_1_", "1")
    application = found["application"][0]
    (shown,) = application["instance"]
    assert application["name"] == shown["app"] == "STOCK"
    assert (shown["hostName"], shown["vipAddress"], shown["status"]) == ("s1.test", "Stock", "UP")
    assert shown["port"] == {"$": 80, "@enabled": "false"}
    assert shown["securePort"] == {"$": 443, "@enabled": "true"}


def as_xml(value: Any, name: str) -> ElementTree.Element:
    """As clients in Java write it."""
    element = ElementTree.Element(name)
    if not isinstance(value, dict):
        element.text = str(value)
        return element
    for key, each in value.items():
        if key.startswith("@"):
            element.set(key[1:], str(each))
        elif key == "$":
            element.text = str(each)
        elif each is not None:
            escaped = key.replace("_", "__").replace(" ", "_.0020").replace("$", "_-")
            element.append(as_xml(each, escaped.replace("ü", "_.00fc").replace("😀", "_.d83d_.de00")))
    return element


def test_keys_of_metadata_are_neither_text_nor_attributes_in_xml() -> None:
    metadata = {"$": "1", "@a b": "2", "zone": "z1"}
    assert xml.read(xml.element("metadata", metadata).encode()) == {"metadata": metadata}


def test_xml_means_the_same() -> None:
    api, other = Api(LoopbackCluster()["n1"]), Api(LoopbackCluster()["n1"])
    register(api)
    content = ElementTree.tostring(as_xml(INSTANCE, "instance"))
    answer = other.send("POST", ORDERS, content=content, headers={"content-type": "application/xml"})
    assert answer.status_code == 204, answer.text
    assert listed(other) == listed(api)
    answer = api.get("/eureka/apps")
    assert answer.headers["content-type"] == "application/xml"
    root = ElementTree.fromstring(answer.text)
    assert root.findtext("apps__hashcode") == "UP_1_"
    shown = root.find("application/instance")
    assert shown is not None
    assert {each.tag for each in shown} >= INSTANCE.keys() - {"healthCheckUrl"}
    assert [(each.tag, each.text) for each in shown.iterfind("metadata/*")] == [
        ("zone", "z1"),
        ("a__b_.0020_-1_.00fc_.d83d_.de00", "<&>\n"),
    ]
    assert [each.get("enabled") for each in (shown.find("port"), shown.find("securePort")) if each is not None] == [
        "true",
        "false",
    ]


def test_single_things_are_found_by_name() -> None:
    api = Api(LoopbackCluster()["n1"])
    register(api)
    register(api, app="stock", instanceId="s1", status="DOWN", vipAddress=None, secureVipAddress="stock")
    (instance,) = api.get("/eureka/apps/orders", accept="application/json").json()["application"]["instance"]
    for path in (f"/eureka/apps/orders/{ID}", f"/eureka/instances/{ID.upper()}"):
        assert api.get(path, accept="application/json").json() == {"instance": instance}
    for path, ids in (("vips/SHOP", [ID]), ("vips/stock", []), ("svips/stock", ["s1"]), ("svips/shop", [])):
        found = listed(api, f"/eureka/{path}")
        assert found["versions__delta"] == "-1"
        assert [each["instanceId"] for one in found["application"] for each in one["instance"]] == ids
    for path in ("apps/none", "apps/orders/s1", "instances/none"):
        assert api.get(f"/eureka/{path}").status_code == 404


def test_a_virtual_address_selects_instances_within_and_across_services() -> None:
    api = Api(LoopbackCluster()["n1"])
    for app, name, addresses in (("a", "a1", "x,X,y"), ("a", "a2", "y"), ("b", "b1", "xx,x"), ("c", "c1", "xx")):
        register(api, app=app, instanceId=name, vipAddress=addresses, status="DOWN" if name == "a1" else "UP")
    api.post("/api/registry/register", {"instances": [snake_instance("X", "x1")]})
    for name, ids, hashed in (("x", {"a1", "b1", "x1"}, "DOWN_1_UP_2_"), ("y", {"a1", "a2"}, "DOWN_1_UP_1_")):
        found = listed(api, f"/eureka/vips/{name}")
        assert {each["instanceId"] for one in found["application"] for each in one["instance"]} == ids
        assert found["apps__hashcode"] == hashed
    assert listed(api, "/eureka/vips/xx,x")["application"] == []


def test_a_lookup_by_virtual_address_converts_no_cached_instance(monkeypatch: pytest.MonkeyPatch) -> None:
    api = Api(LoopbackCluster()["n1"])
    api.post("/api/registry/register", {"instances": [snake_instance(name, "i1") for name in ("a", "b")]})
    first = listed(api, "/eureka/svips/a")
    monkeypatch.delattr("artemis.api.protocols.eureka.applications.listed")
    assert listed(api, "/eureka/svips/a") == first
    assert listed(api, "/eureka/vips/none")["application"] == []


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"ipAddr": None}, "instance.ipAddr: is required"),
        ({"instanceId": " "}, "instance.instanceId: must not be blank"),
        ({"dataCenterInfo": {"name": "MyOwn"}}, "instance.dataCenterInfo.@class: is required"),
        ({"dataCenterInfo": None}, "instance.dataCenterInfo: is required"),
        ({"port": {"$": 70000, "@enabled": True}}, "instance.port.$: must be an integer from 0 to 65535"),
        ({"metadata": {"a": {}}}, "instance.metadata.'a': must be a string"),
    ],
)
def test_a_wrong_instance_is_refused_by_the_name_of_its_field(fields: dict[str, Any], message: str) -> None:
    api = Api(LoopbackCluster()["n1"])
    answer = register(api, **fields)
    assert answer.status_code == 400
    assert answer.json()["message"].startswith(message)


@pytest.mark.sample(6)
@pytest.mark.parametrize(
    ("content", "media_type", "status"),
    [
        (b"{}", "application/json", 400),
        (orjson.dumps({"instance": {**INSTANCE, "app": "stock"}}), "application/json", 400),
        (b"{}", "text/plain", 415),
        (b"<instance>", "application/xml", 400),
        (b"\xff", "text/xml", 400),
        (b'<!DOCTYPE a [<!ENTITY b "c">]><instance>&b;</instance>', "text/xml", 400),
        (b"<a>" * 1500 + b"</a>" * 1500, "text/xml", 400),
        (b"<instance>" + b"<a/>" * 9000 + b"</instance>", "text/xml", 413),
        (b"<instance " + b" ".join(b'a%d="1"' % number for number in range(9000)) + b"/>", "text/xml", 413),
        (b"<instance>" + b"a\n" * 9000 + b"</instance>", "text/xml", 413),
        (b"<metadata><" + b"_.0041" * 9000 + b"/></metadata>", "text/xml", 413),
    ],
)
def test_a_body_that_is_no_instance_is_refused(content: bytes, media_type: str, status: int) -> None:
    answer = Api(LoopbackCluster()["n1"]).send("POST", ORDERS, content=content, headers={"content-type": media_type})
    assert answer.status_code == status, answer.text


def test_clients_are_sent_to_another_node_while_this_one_cannot_write() -> None:
    cluster = LoopbackCluster()
    api = Api(cluster["n1"])
    register(api)
    cluster.leader_id = None
    for answer in (register(api), api.send("PUT", f"{ORDERS}/{ID}"), api.send("DELETE", f"{ORDERS}/{ID}")):
        assert (answer.status_code, answer.headers["x-artemis-outcome"]) == (503, "not-applied")
    assert len(listed(api)["application"]) == 1
    cluster["n1"].ready = False
    assert api.get("/eureka/apps").status_code == 503


def test_a_client_beyond_its_rate_is_told_so() -> None:
    api = Api(LoopbackCluster()["n1"], HttpSettings(rate_limits={"register": 1}))
    assert [register(api).status_code for _ in range(2)] == [204, 429]


def test_a_wrong_method_is_told_the_right_ones() -> None:
    answer = Api(LoopbackCluster()["n1"]).send("PATCH", f"{ORDERS}/{ID}")
    assert (answer.status_code, answer.headers["allow"]) == (405, "DELETE, GET, HEAD, PUT, OPTIONS")


class Copy:
    """The applications as a client in Java knows them: from changes, and from the full list if its hash differs."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self.instances: dict[str, dict[str, Any]] = {}
        self.full = 0

    def hash(self) -> str:
        statuses = sorted(each["status"] for each in self.instances.values())
        return "".join(f"{status}_{statuses.count(status)}_" for status in dict.fromkeys(statuses))

    def refresh(self) -> None:
        # Without a consistency, the answer may be of an earlier moment.
        delta = listed(self._api, "/eureka/apps/delta?consistency=linearizable")
        self._take(delta)
        if self.hash() != delta["apps__hashcode"]:
            self.full += 1
            self.instances.clear()
            self._take(listed(self._api))

    def _take(self, found: dict[str, Any]) -> None:
        for application in found["application"]:
            for instance in application["instance"]:
                action = instance.pop("actionType")
                if action == "DELETED":
                    self.instances.pop(instance["instanceId"], None)
                else:
                    self.instances[instance["instanceId"]] = instance


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["up", "down", "gone", "out", "back", "refresh"]),
        st.integers(0, 3),
        st.sampled_from([0, 1_000, 100_000]),
    ),
    max_size=12,
)


@settings(max_examples=examples(25), suppress_health_check=[HealthCheck.too_slow])
@given(STEPS)
def test_a_copy_made_of_changes_is_the_full_list(steps: list[tuple[str, int, int]]) -> None:
    cluster = LoopbackCluster()
    api = Api(cluster["n1"])
    copied, whole = Copy(api), Copy(api)
    since_ms = 0
    for step, number, pause_ms in [*steps, ("refresh", 0, 0)]:
        name = f"i{number}"
        if step == "gone":
            api.send("DELETE", f"{ORDERS}/{name}")
        elif step == "out":
            api.send("PUT", f"{ORDERS}/{name}/status?value=OUT_OF_SERVICE")
        elif step == "back":
            api.send("DELETE", f"{ORDERS}/{name}/status")
        elif step != "refresh":
            register(api, instanceId=name, status=step.upper(), leaseInfo={"durationInSecs": 10_000})
        cluster.advance(pause_ms)
        since_ms += pause_ms
        if step == "refresh" or since_ms >= 100_000:  # clients ask more often than every three minutes
            copied.refresh()
            since_ms = 0
    whole._take(listed(api))
    assert copied.instances == whole.instances
    assert copied.full == 0


def test_a_client_fetches_everything_if_changes_are_missing() -> None:
    cluster = LoopbackCluster(limits=StateLimits(changes_max=2))
    api = Api(cluster["n1"])
    copied = Copy(api)
    for number in range(4):
        register(api, instanceId=f"i{number}")
    delta = listed(api, "/eureka/apps/delta")
    assert (delta["apps__hashcode"], delta["application"]) == ("RESYNC_1_", [])
    copied.refresh()
    assert (len(copied.instances), copied.full) == (4, 1)


def test_a_large_application_takes_several_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "HEAVY_BATCH_SIZE", 3)
    api = Api(LoopbackCluster()["n1"])
    for number in range(7):
        register(api, instanceId=f"i{number}", status=["UP", "DOWN", "odd"][number % 3])
    assert listed(api)["apps__hashcode"] == "DOWN_2_UNKNOWN_2_UP_3_"
    assert "<apps__hashcode>DOWN_2_UNKNOWN_2_UP_3_<" in api.get("/eureka/apps").text


@pytest.mark.slow
@settings(max_examples=examples(25), suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(HOSTILE, min_size=4, max_size=8))
def test_no_instance_spoils_the_answers(hostile: list[dict[str, Any]]) -> None:
    api = Api(LoopbackCluster()["n1"])
    api.post("/api/registry/register", {"instances": copy.deepcopy(hostile)})
    register(api)
    for path in ("/eureka/apps", "/eureka/apps/delta"):
        found = listed(api, path)
        ids = [each["instanceId"] for one in found["application"] for each in one["instance"]]
        assert ID in ids
        assert found["apps__hashcode"] == f"UP_{len(ids)}_"
        assert all(each["hostName"] for one in found["application"] for each in one["instance"])
        root = ElementTree.fromstring(api.get(path).text)
        assert len(root.findall("application/instance")) == len(ids)


def test_a_node_that_is_behind_removes_an_instance_that_another_one_took() -> None:
    cluster = LoopbackCluster("n1", "n2")
    cluster["n2"].follows = False
    register(Api(cluster["n1"]))
    assert Api(cluster["n2"]).send("DELETE", f"{ORDERS}/{ID}").status_code == 200
    assert cluster["n1"].registry.instance_count == 0


def test_a_namespace_is_not_copied_for_each_element() -> None:
    content = b'<a xmlns="%b">%b</a>' % (b"n" * 10_000, b"".join(b"<b%d/>" % number for number in range(100)))
    assert len(orjson.dumps(xml.read(content))) < 2 * len(content)
