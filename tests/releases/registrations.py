"""Generates registrations for every protocol, most of them odd. The releases decide which ones are valid.

Each template is a usual registration. A variant replaces one of its fields, or adds one that some client sends, with a
value of any type. Further variants combine several such changes.
"""

import copy
import json
import random
from typing import NamedTuple
from xml.etree import ElementTree

ABSENT = object()
VALUES = [
    *(ABSENT, None, True, 0, -1, 70_000, 2**31, 2**64, 1.5, [], ["x"], {}, {"x": "y"}),
    *("", " ", "x", "0", "-1", "8080.0", "null", "TRUE", "up", "::", "0s", "99999999999h", "a,b=\t<ü>", "x" * 300),
    "x" * 40_000,
]
DAY_MS = 86_400_000


class Registration(NamedTuple):
    label: str
    method: str
    path: str
    content: bytes
    media_type: str


class Template(NamedTuple):
    """``body`` and ``path`` have ``{id}`` where each variant needs its own name."""

    name: str
    method: str
    path: str
    body: dict
    fields: list
    """The places to change, such as ``Check/TTL``."""
    is_xml: bool = False


def below(prefix, names):
    return [f"{prefix}/{name}".lstrip("/") for name in names.split()]


def artemis_templates(port):
    snake = {
        "region_id": "local",
        "zone_id": "z1",
        "service_id": "native",
        "instance_id": "{id}",
        "ip": "127.0.0.1",
        "port": port,
        "url": f"http://127.0.0.1:{port}/",
        "status": "up",
        "metadata": {"a": "b"},
        "lease_ttl_ms": DAY_MS,
    }
    names = [*snake, "group_id", "machine_name", "protocol", "health_check_url", "unheard_of"]
    entries = below("metadata", "a weight tags lease_ttl_ms java_registry eureka.instance consul.agent")

    def camel(name):
        return name.split("_")[0] + name.title().partition("_")[2].replace("_", "")

    def template(name, path, instance, fields):
        return Template(name, "POST", path, {"instances": [instance]}, below("instances/0", " ".join(fields)))

    yield template("snake", "/api/registry/register", snake, names + entries)
    java = {camel(name): value for name, value in snake.items()}
    yield template("java", "/artemis/api/registry/register.json", java, [*map(camel, names), "metadata/a"])
    check = {"type": "tcp", "address": f"127.0.0.1:{port}", "interval_ms": 3_600_000}
    # Not the addresses: members must probe nothing but ``port``.
    options = below("checks/0", "name interval_ms timeout_ms failures initial remove_after_ms ttl_ms")
    yield template("checked", "/api/registry/register", snake | {"checks": [check]}, options)


def eureka_templates(port):
    instance = {
        "instanceId": "{id}",
        "app": "EUREKA",
        "hostName": "localhost",
        "ipAddr": "127.0.0.1",
        "port": {"$": port, "@enabled": "true"},
        "securePort": {"$": 443, "@enabled": "false"},
        "dataCenterInfo": {"@class": "com.netflix.appinfo.MyDataCenterInfo", "name": "MyOwn"},
        "leaseInfo": {"renewalIntervalInSecs": 30, "durationInSecs": 86_400},
        "metadata": {"a": "b"},
    }
    ports = [*below("port", "$ @enabled"), *below("securePort", "$ @enabled")]
    fields = [
        *instance,
        *ports,
        *below("", "status overriddenstatus vipAddress homePageUrl healthCheckUrl statusPageUrl unheardOf"),
        *below("", "countryId appGroupName asgName sid lastDirtyTimestamp"),
        *below("dataCenterInfo", "@class name metadata metadata/instance-id"),
        *below("leaseInfo", "renewalIntervalInSecs durationInSecs"),
        *below("metadata", "a instanceId lease_ttl_ms eureka.instance"),
    ]
    secure = instance | {"port": {"$": 80}, "securePort": {"$": port, "@enabled": "true"}}
    for name, sent, changed in (("eureka", instance, fields), ("eureka-tls", secure, ports)):
        yield Template(name, "POST", "/eureka/apps/EUREKA", {"instance": sent}, below("instance", " ".join(changed)))
    in_xml = below("instance", "hostName port securePort/$ countryId dataCenterInfo/name leaseInfo/durationInSecs")
    yield Template("eureka-xml", "POST", "/eureka/apps/EUREKA", {"instance": instance}, in_xml, is_xml=True)


def consul_templates(port):
    service = {"ID": "{id}", "Address": "127.0.0.1", "Port": port}
    fields = [
        *below("", "ID Address Port Tags Meta Weights TaggedAddresses EnableTagOverride Kind Proxy Connect Namespace"),
        *below("", "Locality SocketPath Token UnheardOf Weights/Passing Weights/Warning TaggedAddresses/lan_ipv4"),
        "Connect/SidecarService",
        *below("Meta", "a weight lease_ttl_ms eureka.instance consul.agent"),
    ]
    options = below("Check", "Status Name Notes Interval Timeout Method Header DeregisterCriticalServiceAfter")
    others = below("Check", "TTL CheckID ServiceID Args HTTP OutputMaxSize FailuresBeforeWarning UnheardOf")
    path, agent = "/v1/agent/service/register", service | {"Name": "consul-agent"}
    with_ttl = agent | {"Check": {"TTL": "24h", "Status": "passing"}}
    yield Template("consul", "PUT", path, with_ttl, ["Name", "Check", "Checks", *fields, *options, *others])
    # Not the addresses: members must probe nothing but ``port``.
    probed = agent | {"Check": {"HTTP": f"http://127.0.0.1:{port}/", "Interval": "1h"}}
    yield Template("consul-probed", "PUT", path, probed, [*options, "Check/TTL", "Connect/SidecarService"])
    catalog = {"Node": "{id}", "Address": "127.0.0.1", "Service": service | {"Service": "consul-catalog"}}
    in_catalog = below("", "Node Address NodeMeta/a Service/ID Service/Weights Service/Meta/a Check/Name Check/Status")
    in_catalog.append("Service/Connect/SidecarService")
    yield Template("consul-catalog", "PUT", "/v1/catalog/register", catalog | {"Check": {"Name": "c"}}, in_catalog)


def generate(port, *, seed, combinations):
    """Every variant with one change, and ``combinations`` with several. ``port``: the one of instances and probes."""
    templates = [*artemis_templates(port), *eureka_templates(port), *consul_templates(port)]
    variants = [(each, [(field, value)]) for each in templates for field in each.fields for value in VALUES]
    chance = random.Random(seed)
    for template in chance.choices(templates, [len(each.fields) for each in templates], k=combinations):
        fields = chance.sample(template.fields, chance.randint(2, 4))
        # Two services of one host cannot share a check id, and the variants with one change use every value.
        fields = [field for field in fields if field != "Check/CheckID"]
        variants.append((template, [(field, chance.choice(VALUES[:-1])) for field in fields]))
    return [_registration(number, template, changes) for number, (template, changes) in enumerate(variants)]


def _registration(number, template, changes):
    body = copy.deepcopy(template.body)
    for field, value in changes:
        _set(body, field.split("/"), copy.deepcopy(value) if value is not ABSENT else value)
    text = _to_xml("instance", body["instance"]) if template.is_xml else json.dumps(body)
    described = ", ".join(f"{field} {'absent' if it is ABSENT else f'= {it!r:.40}'}" for field, it in changes)
    media_type = "application/xml" if template.is_xml else "application/json"
    content = text.replace("{id}", f"i{number}").encode()
    return Registration(f"{template.name}: {described}", template.method, template.path, content, media_type)


def _set(place, names, value):
    """Change a nested field. Nothing happens if an earlier change has replaced its parent with a scalar."""
    name, *rest = names
    if isinstance(place, list) and name.isdigit():
        _set(place[int(name)], rest, value)
    elif isinstance(place, dict) and rest:
        _set(place.setdefault(name, {}), rest, value)
    elif isinstance(place, dict) and value is ABSENT:
        place.pop(name, None)
    elif isinstance(place, dict):
        place[name] = value


def _to_xml(name, value):
    def element(tag, content):
        made = ElementTree.Element(tag)
        for key, each in content.items() if isinstance(content, dict) else [("$", content)]:
            if key == "$":
                made.text = str(each)
            elif key.startswith("@"):
                made.set(key[1:], str(each))
            else:
                made.append(element(key, each))
        return made

    return ElementTree.tostring(element(name, value), encoding="unicode")
