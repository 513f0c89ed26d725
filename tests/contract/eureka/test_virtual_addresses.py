"""Eureka's virtual addresses are lists in one string, which any protocol can write. Their cost must stay bounded."""

import json

import pytest

from artemis.api.common.endpoints import endpoint_of
from artemis.api.config.settings import AccessSettings, HttpSettings
from artemis.model import Instance
from tests.support.eureka import INSTANCE, listed, register
from tests.support.http import ADMIN, Api, snake_instance
from tests.support.loopback import LoopbackCluster


def scoped(node, mode="enforce"):
    """An application, and the headers of a token that may register the services that begin with ``s``."""
    api = Api(node, HttpSettings(access=AccessSettings(mode=mode)))
    token = api.post("/api/tokens/create", {"id": "s", "right": "register", "services": ["s"]}, **ADMIN).json()["token"]
    node.proposed.clear()
    return api, {"authorization": f"Bearer {token}"}


def send(api, headers, protocol, addresses):
    entry = {"eureka.instance": json.dumps({"vipAddress": addresses})}
    if protocol == "artemis":
        return api.post("/api/registry/register", {"instances": [snake_instance("shop", metadata=entry)]}, **headers)
    fields = {"vipAddress": "shop", "metadata": entry} if protocol == "metadata" else {"vipAddress": addresses}
    return api.post("/eureka/apps/shop", {"instance": INSTANCE | {"app": "shop"} | fields}, **headers)


@pytest.mark.parametrize("protocol", ["artemis", "eureka", "metadata"])
def test_a_million_names_are_refused_before_they_are_authorized_or_proposed(protocol, monkeypatch):
    node = LoopbackCluster()["n1"]
    api, headers = scoped(node)
    authorized = []
    monkeypatch.setattr(
        "artemis.api.service.access.auth.Authorizer.service_denial", lambda _, __, name: authorized.append(name)
    )
    assert "quota_instance_bytes" in send(api, headers, protocol, "s," * 1_000_000).text
    assert (len(authorized) < 5, node.proposed) == (True, [])


@pytest.mark.parametrize("field", ["secureVipAddress", "instanceId", "hostName", "ipAddr", "homePageUrl", "metadata"])
def test_no_other_oversized_eureka_field_reaches_the_log(field):
    node, text = LoopbackCluster()["n1"], "a." * 100_000
    response = register(Api(node), **{field: {"key": text} if field == "metadata" else text})
    assert ("quota_instance_bytes" in response.text, node.proposed) == (True, [])


@pytest.mark.parametrize("protocol", ["artemis", "eureka"])
def test_each_of_many_names_is_authorized_and_found(protocol):
    api, headers = scoped(LoopbackCluster()["n1"])
    names = ",".join(f"S{number}" for number in range(5_000))
    assert "may not register 'billing'" in send(api, headers, protocol, f"{names},billing,stock").text
    assert send(api, headers, protocol, names).is_success
    for name, count in (("s4999", 1), ("s0", 1), ("s", 0), ("s1,s2", 0), ("billing", 0)):
        found = api.get(f"/eureka/vips/{name}", accept="application/json", **headers).json()
        assert len(found["applications"]["application"]) == count


def test_mode_warn_logs_one_name_of_a_registration(caplog):
    api, headers = scoped(LoopbackCluster()["n1"], "warn")
    assert send(api, headers, "eureka", ",".join(f"b{number}" for number in range(5_000))).is_success
    assert caplog.text.count("would refuse") == 1


def test_instances_of_one_service_may_have_different_addresses():
    api = Api(LoopbackCluster()["n1"])
    for name, addresses in (("one", "a,a,line\nbreak"), ("two", "b")):
        register(api, instanceId=name, vipAddress=addresses)
    for address, expected in (("a", ["one"]), ("line%0Abreak", ["one"]), ("b", ["two"]), ("break", [])):
        found = listed(api, f"/eureka/vips/{address}")["application"]
        assert [each["instanceId"] for application in found for each in application["instance"]] == expected


@pytest.mark.slow
def test_a_url_is_matched_in_linear_time():
    # With quadratic backtracking, this takes hours.
    assert endpoint_of(Instance(service_id="s", instance_id="i", url=f"http://{'@' * 1_000_000}:x")) is None
