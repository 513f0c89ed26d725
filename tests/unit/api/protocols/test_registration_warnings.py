"""A registration with a misspelled field or an unusable value succeeds, but not silently."""

from __future__ import annotations

import re

import pytest

from artemis.api.common.text import camel
from tests.support.http import camel_instance
from tests.support.operating import Lab, member

REGISTER = "/api/registry/register"
QUOTED = re.compile(r'299 artemis "((?:[ !#-\[\]-~]|\\[\\"])*)"')
EUREKA = {
    "app": "ORDERS",
    "hostName": "h1",
    "ipAddr": "10.0.0.1",
    "dataCenterInfo": {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"},
}


def warnings(response):
    return [re.sub(r"\\(.)", r"\1", QUOTED.fullmatch(each)[1]) for each in response.headers.get_list("warning")]


def explained(lab):
    """The warnings that ``why`` repeats on the node that did not get the registration."""
    reasons = lab.other_api.get("/api/why?service=orders").json()["reasons"]
    return [each["text"] for each in reasons if each["code"] == "registration-warning"]


@pytest.mark.parametrize(
    ("name", "likely"),
    [
        ("ttl_ms", "lease_ttl_ms"),
        ("ttl", "lease_ttl_ms"),
        ("zone", "zone_id"),
        ("zone-id", "zone_id"),
        ("region", "region_id"),
        ("group", "group_id"),
        ("tags", "metadata.tags"),
        ("meta", "metadata"),
        ("metdata", "metadata"),
        ("version", "metadata.version"),
        ("address", "ip"),
        ("check", "checks"),
        ("permanant", "permanent"),
    ],
)
def test_a_misspelled_field_is_named_with_its_likely_spelling(name, likely) -> None:
    lab = Lab()
    response = lab.api.post(REGISTER, {"instances": [member("b"), member("a", **{name: ["x"]})]})
    (text,) = warnings(response)
    assert text.startswith(f"The unknown field {name!r} was ignored. Did you mean {likely!r}?")
    assert (lab.served(), explained(lab)) == (["b", "a"], [text])
    assert not warnings(lab.api.post(REGISTER, {"instances": [member("a")]}))
    assert explained(lab) == []


@pytest.mark.parametrize("path", [REGISTER, f"{REGISTER}.json", f"/artemis{REGISTER}.json"])
def test_camel_case_gets_suggestions_in_camel_case(path) -> None:
    response = Lab().api.post(path, {"instances": [camel_instance(ttlMs=5_000, status="Healthy")]})
    status, field = warnings(response)
    assert (status.endswith("Did you mean 'up'?"), field.endswith(f"{camel('lease_ttl_ms')!r}?")) == (True, True)


@pytest.mark.parametrize(
    "path", ["/api/registry/heartbeat", "/api/registry/unregister", "/api/replication/registry/register.json"]
)
def test_the_other_writes_warn_too(path) -> None:
    response = Lab().api.post(path, {"instances": [member("a", region="eu")]}, x_artemis_replication="1")
    assert warnings(response) == ["The unknown field 'region' was ignored. Did you mean 'region_id'?"]


@pytest.mark.parametrize(
    ("body", "likely"),
    [
        ({"instance": member("a")}, "instances"),
        ({"instances": [member("a")], "lease_ttl_ms": 5_000}, "instances[].lease_ttl_ms"),
        ({"instances": [{"service": "orders", "instance_id": "a"}]}, "service_id"),
    ],
)
def test_a_field_in_the_wrong_place_or_a_failed_registration_gets_the_hint(body, likely) -> None:
    assert warnings(Lab().api.post(REGISTER, body))[0].endswith(f"Did you mean {likely!r}?")


@pytest.mark.parametrize(
    ("fields", "part"),
    [
        (
            {"status": "healthy"},
            "The status 'healthy' is unknown, so clients do not use the instance. Did you mean 'up'?",
        ),
        ({"status": "critical"}, "Did you mean 'down'?"),
        ({"status": "up "}, "Did you mean 'up'?"),
        ({"url": "http://10.0.0.1:80800/"}, "The port in the url must be 0 to 65535, not 80800."),
        ({"ip": "10.0.0.1:8080"}, "without scheme, brackets or port."),
        ({"metadata": {"weight": "0.5"}}, "counts as 1: it must be an integer from 0 to 10000."),
        ({"zone_id": " a "}, "The zone_id ' a ' has white space around it, which lookups must repeat."),
        (
            {"group_id": "blu\N{COMBINING DIAERESIS}"},
            "has unusual forms of Unicode characters, which lookups must repeat.",
        ),
    ],
)
def test_an_unusable_value_is_stored_with_a_warning(fields, part) -> None:
    lab = Lab()
    (text,) = warnings(lab.api.post(REGISTER, {"instances": [member("a", **fields)]}))
    assert (text.endswith(part), len(explained(lab))) == (True, 1)


@pytest.mark.parametrize(
    "fields",
    [{"status": "UP"}, {"status": "Down"}, {"ip": "::1"}, {"zone_id": "Zürich 1"}, {"port": "80"}, {"note": None}],
)
def test_usual_values_get_no_warning(fields) -> None:
    assert warnings(Lab().api.post(REGISTER, {"instances": [member("a", **fields)]})) == []


@pytest.mark.parametrize("fields", [{"port": 80800}, {"port": -1}, {"service_id": " "}, {"lease_ttl_ms": 30}])
def test_an_invalid_value_is_a_bad_request(fields) -> None:
    (failed,) = Lab().api.post(REGISTER, {"instances": [{**member("a"), **fields}]}).json()["failed_instances"]
    assert (failed["error_code"], failed["error_message"].startswith("instance.")) == ("bad-request", True)


def test_java_clients_keep_their_32_bit_ports_but_are_warned() -> None:
    response = Lab().api.post(f"{REGISTER}.json", {"instances": [camel_instance(port=80800)]})
    assert response.json()["responseStatus"]["status"] == "success"
    assert warnings(response) == ["The port must be 0 to 65535, not 80800."]


def test_warnings_are_counted() -> None:
    api = Lab().api
    api.post(REGISTER, {"instances": [member("a", zone="a", meta={}, status="ok")]})
    metrics = api.get("/metrics").text
    assert 'artemis_registration_warnings_total{reason="unknown-field"} 2.0' in metrics
    assert 'artemis_registration_warnings_total{reason="unknown-status"} 1.0' in metrics


@pytest.mark.parametrize("text", ['a"\r\nset-cookie: x', "\\" * 500, "\N{GRINNING FACE}" * 500, "\x00\x7f'\""])
def test_the_headers_stay_short_and_are_only_text(text) -> None:
    instances = [member(f"i{n}", status=f"{n}{text}", **{f"{n}-{m}{text}": 1 for m in range(20)}) for n in range(20)]
    response = Lab().api.post(REGISTER, {"instances": instances})
    assert len(warnings(response)) == 16
    assert sum(len(name) + len(value) + 4 for name, value in response.headers.raw) < 4_096


@pytest.mark.parametrize(
    ("fields", "likely"),
    [
        ({"status": "UP", "actionType": "ADDED", "leaseInfo": {"evictionTimestamp": 1}}, None),
        ({"status": "healthy"}, "UP"),
        ({"vipAdress": "orders"}, "vipAddress"),
        ({"meta": {"a": "b"}}, "metadata"),
        ({"leaseInfo": {"durationInSeconds": 30}}, "durationInSecs"),
    ],
)
def test_eureka_registrations_warn_too(fields, likely) -> None:
    response = Lab().api.post("/eureka/apps/ORDERS", {"instance": {**EUREKA, **fields}})
    assert response.status_code == 204
    assert [text.rpartition(" ")[2] for text in warnings(response)] == ([f"{likely!r}?"] if likely else [])
