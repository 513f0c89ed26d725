"""Generates registrations with every field of Eureka's ``InstanceInfo``, and writes them as JSON or XML."""

from __future__ import annotations

import copy
from xml.etree import ElementTree

import orjson
from hypothesis import strategies as st

from tests.differential.harness import allowed

APPS = ("ORDERS", "STOCK-2")
STATUSES = ("UP", "DOWN", "STARTING", "OUT_OF_SERVICE", "UNKNOWN")
VIPS = ("orders", "shop", "Front.example:80")
TIMESTAMPS = (0, 1_000, 1_001, 1_002, 4_000_000_000_000, 4_000_000_000_001)
"""Long ago or far ahead, so that their order against the time that a server assigns is the same in both."""
DEFAULT_CLASS = "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo"
MY_CLASS = "com.netflix.appinfo.MyDataCenterInfo"
AMAZON_CLASS = "com.netflix.appinfo.AmazonInfo"

one_of = st.sampled_from
KEYS = one_of(["zone", "weight", "management.port", "a_b", "a$b", "k-1", "Zone", "tags", "eureka.instance", "class"])
TEXTS = one_of(["", "1", "blue", "a b", "<&>\"'", "ü€", "a,b=c", "%2F+"]) | st.text("ab <&>/ü", max_size=6)
METADATA = st.dictionaries(KEYS, TEXTS, max_size=3)
_URLS = one_of(["", "http://h1.test:8080/", "http://h1.test:8443/shop", "https://h2.test/a?b=c&d", "no url", None])
_VIP_LISTS = st.none() | st.lists(one_of(VIPS), max_size=3).map(",".join)
_SECONDS = one_of([0, -1, 600, 3_600, "900", 2_000_000])
"""At least 90 s, so that no lease expires during an example."""


def _or_text(numbers):
    return numbers | numbers.map(str)


def _some_of(**fields):
    return st.fixed_dictionaries({}, optional=fields)


_PORTS = st.fixed_dictionaries(
    {"$": _or_text(one_of([8080, 8443, 443, 80, 0, 65_535]))},
    optional={"@enabled": one_of(["true", "false", True, False])},
)
_STATUSES = one_of([*STATUSES, "UP", "OUT_OF_SERVICE", "SLEEPY", ""])
_OVERRIDES = one_of(["UNKNOWN", "UNKNOWN", "UNKNOWN", "", *STATUSES])
_OPTIONAL = {
    "status": _STATUSES,
    "port": _PORTS,
    "securePort": _PORTS,
    "vipAddress": _VIP_LISTS,
    "secureVipAddress": _VIP_LISTS,
    "homePageUrl": _URLS,
    "statusPageUrl": _URLS,
    "healthCheckUrl": _URLS,
    "secureHealthCheckUrl": _URLS,
    "appGroupName": one_of(["shop", "SHOP", "", None]),
    "asgName": one_of(["orders-v001", "", None]),
    "sid": one_of(["na", "unknown", "s1", ""]),
    "countryId": _or_text(one_of([0, 1, 49, -1])),
    "metadata": st.none() | METADATA,
    "leaseInfo": st.none()
    | _some_of(
        renewalIntervalInSecs=_SECONDS,
        durationInSecs=_SECONDS,
        **dict.fromkeys(
            ("registrationTimestamp", "lastRenewalTimestamp", "evictionTimestamp", "serviceUpTimestamp"),
            one_of(TIMESTAMPS[:2]),
        ),
    ),
    "isCoordinatingDiscoveryServer": one_of(["false", "true", False]),
    "lastUpdatedTimestamp": _or_text(one_of(TIMESTAMPS)),
    "lastDirtyTimestamp": _or_text(one_of(TIMESTAMPS)),
    "actionType": one_of(["ADDED", "MODIFIED", "DELETED"]),
    "somethingNew": one_of(["x", 1]),
}


@st.composite
def registrations(draw, *, is_xml):
    """A valid ``InstanceInfo``. No two applications share an id, and no two ids differ only in case."""
    assert allowed("eureka", "override-scope")
    assert allowed("eureka", "case")
    app = draw(one_of(APPS))
    prefix = app.lower()
    fields = {
        "app": draw(one_of([app, prefix])),
        "hostName": f"{prefix}.test",
        "ipAddr": draw(one_of(["127.0.0.7", "::1", "unknown"])),
        "dataCenterInfo": draw(_data_centers(prefix, is_xml=is_xml)),
        **draw(_some_of(**_OPTIONAL)),
    }
    instance_id = draw(one_of([f"{prefix}-1", f"{prefix}-1", f"Host:{prefix}:8080", f"{prefix} ü", "", None]))
    if instance_id is not None:
        fields["instanceId"] = instance_id
    if spelling := draw(one_of([None, None, "overriddenstatus", "overriddenStatus"])):
        fields[spelling] = draw(_OVERRIDES)
    if not is_xml and fields.get("metadata") is not None:
        extras = [{}, {"@class": "java.util.Collections$EmptyMap"}, {"n": 7, "on": True}, {"instanceId": "x"}]
        fields["metadata"] |= draw(one_of(extras))
    return fields


def _data_centers(prefix, *, is_xml):
    amazon = _some_of(**{"instance-id": st.just(f"i-{prefix}"), "availability-zone": one_of(["eu-1a", ""])})
    names = st.just("Amazon") if is_xml else one_of(["Amazon", "MyOwn"])
    centers = st.one_of(
        st.fixed_dictionaries({"@class": one_of([DEFAULT_CLASS, MY_CLASS]), "name": one_of(["MyOwn", "Netflix"])}),
        st.fixed_dictionaries({"@class": st.just(AMAZON_CLASS), "name": names, "metadata": amazon}),
    )
    assert allowed("eureka", "lenient-input")
    centers = centers.map(lambda center: {"@class": center["@class"], "name": center["name"], **center})
    if not is_xml:
        return centers
    return centers | one_of([{"name": "MyOwn"}, {"name": "amazon"}, {"name": "MyOwn", "metadata": {"ami-id": ""}}])


def changed(fields, path, value):
    """A copy of ``fields`` with ``value`` at a path such as ``port/$``."""
    result = copy.deepcopy(fields)
    *parents, name = path.split("/")
    place = result
    for parent in parents:
        place[parent] = place = place.get(parent) or {}
    place[name] = value
    return result


def encode(fields, *, is_xml):
    """The body of a registration."""
    if not is_xml:
        return orjson.dumps({"instance": fields})
    return ElementTree.tostring(_element("instance", fields), encoding="utf-8")


def _element(name, value):
    element = ElementTree.Element(name.replace("_", "__").replace("$", "_-"))
    for key, each in value.items() if isinstance(value, dict) else [("$", value)]:
        text = str(each).lower() if isinstance(each, bool) else str(each)
        if key == "$":
            element.text = text
        elif key.startswith("@"):
            element.set(key[1:], text)
        elif each is not None:
            element.append(_element(key, each))
    return element
