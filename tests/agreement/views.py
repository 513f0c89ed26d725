"""Every view that is read with one request, decoded as its client would, and what it must show."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_address
from typing import NamedTuple

from tests.agreement import expected
from tests.agreement.expected import Shares
from tests.agreement.rules import AVAILABLE, LISTED, NAMED_MACHINE, SERVING, machine, with_shares

MACHINES = (1, 2, 3, NAMED_MACHINE)


class View(NamedTuple):
    read: Callable
    """(site, service name) -> what the client concludes."""
    expect: Callable
    """(rows of the service) -> what the client must conclude.

    With ``of_region``, the arguments are the region and the service name instead.
    """
    imports: bool
    """Whether it can name an imported service."""
    with_canary: bool
    of_region: bool


VIEWS: dict[str, View] = {}


def view(expect, *, imports=True, with_canary=True, of_region=False):
    def declare(read):
        VIEWS[read.__name__] = View(read, expect, imports, with_canary, of_region)
        return read

    return declare


def origin(name):
    """The parameter with which a list of all services includes this one."""
    return f"from={name.partition('@')[2]}" if "@" in name else ""


def own(rows):
    return [row for row in rows if not row.is_remote]


# The API of the Java and Rust servers


def addresses_up(instances):
    return sorted(f"{each['ip']}:{each['port']}" for each in instances or () if each["status"] == "up")


def of_service(services, name):
    named = [each for each in services if each.get("serviceId", each.get("service_id")).lower() == name]
    return [instance for each in named for instance in each.get("instances") or ()]


async def java_instances(site, name, query=""):
    body = {"discoveryConfigs": [{"serviceId": name}], "regionId": site.name}
    return of_service((await site.post(f"/artemis/api/discovery/lookup.json?{query}", body))["services"], name)


@view(expected.called)
async def java_lookup(site, name):
    return addresses_up(await java_instances(site, name))


@view(lambda rows: sorted(row.address for row in rows if row.state == "held"))
async def held_marks(site, name):
    return addresses_up([each for each in await java_instances(site, name, "rule=none") if each.get("held")])


@view(lambda rows: [row.address for row in rows if row.is_primary and row.state in LISTED])
async def primary_token(site, name):
    instances = await java_instances(site, name, "rule=none")
    return addresses_up([each for each in instances if "primary_token" in each["metadata"]])


@view(expected.called)
async def java_service(site, name):
    found = await site.get(f"/artemis/api/discovery/service.json?serviceId={name}")
    return addresses_up(found["service"]["instances"])


@view(expected.called)
async def java_services(site, name):
    found = await site.get(f"/artemis/api/discovery/services.json?{origin(name)}")
    return addresses_up(of_service(found["services"], name))


@view(expected.serving, imports=False)
async def replication_services(site, name):
    found = await site.get(f"/artemis/api/replication/registry/services.json?regionId={site.name}")
    return addresses_up(of_service(found["services"], name))


@view(expected.serving)
async def snake_service(site, name):
    body = {"discovery_config": {"service_id": name, "region_id": site.name}}
    found = (await site.send("POST", "/api/discovery/service", body)).json()
    return addresses_up((found.get("service") or {}).get("instances"))


class OneOf(list):
    """Equal to a list with one of its elements, or to an empty one if it is empty."""

    def __eq__(self, other):
        return bool(self) == bool(other) and set(other) <= set(self)

    def __ne__(self, other):
        return not self == other

    __hash__ = None


@view(lambda rows: OneOf(expected.called(rows)))
async def single_lookup(site, name):
    body = {"discovery_config": {"service_id": name, "region_id": site.name}, "strategy": "round-robin"}
    found = (await site.send("POST", "/api/discovery/lookup", body)).json()
    return addresses_up([found["instance"]] if found["success"] else [])


# Proxies and Prometheus


async def traefik_shares(site, name, query):
    services = (await site.get(f"/api/discovery/traefik?{query}")).get("http", {}).get("services", {})
    servers = [
        each for key, found in services.items() if key.lower() == name for each in found["loadBalancer"]["servers"]
    ]
    return Shares({each["url"].removeprefix("http://"): each.get("weight", 1) for each in servers})


@view(expected.shares, imports=False)
async def traefik(site, name):
    return await traefik_shares(site, name, "")


@view(expected.shares, imports=False, with_canary=False)
async def traefik_without_rule(site, name):
    return await traefik_shares(site, name, f"services={name}&rule=none")


def envoy_priorities(region, name):
    """What the service lists, and then the region of its policy if that is current and not in use."""
    tiers = [region.table(name)]
    if name in region.policies and name not in region.failed_over and region.stale_copy is None:
        tiers.append(with_shares(region.imported(name), region.canaries.get(name)))
    return list(filter(None, [expected.shares_by_ip(tier, region.canaries.get(name)) for tier in tiers]))


@view(envoy_priorities, of_region=True)
async def envoy(site, name):
    (cluster,) = (await site.post("/v3/discovery:endpoints", {"resource_names": [name]}))["resources"]
    tiers = defaultdict(dict)
    for locality in cluster["endpoints"]:
        # Envoy may choose a locality first, so its weight must be that of its endpoints.
        total = sum(each["load_balancing_weight"] for each in locality["lb_endpoints"])
        for each in locality["lb_endpoints"]:
            address = "{address}:{port_value}".format(**each["endpoint"]["address"]["socket_address"])
            weight = locality["load_balancing_weight"] * each["load_balancing_weight"] / total
            tiers[locality.get("priority", 0)][address] = weight
    return [Shares(tiers[priority]) for priority in range(len(tiers))]


async def prometheus_targets(site, name, query):
    groups = await site.get(f"/api/discovery/prometheus?{query}")
    named = [each for each in groups if each["labels"]["__meta_artemis_service"].lower() == name]
    return [(each["targets"][0], each["labels"]["__meta_artemis_status"]) for each in named]


@view(expected.serving)
async def prometheus(site, name):
    return sorted(address for address, _ in await prometheus_targets(site, name, origin(name)))


_PROMETHEUS_STATUS = {"starting": "failing", "held": "up", "warning": "up"}


@view(lambda rows: {row.address: _PROMETHEUS_STATUS.get(row.state, row.state) for row in rows})
async def prometheus_all(site, name):
    return dict(await prometheus_targets(site, name, f"services={name}&all=true"))


# DNS


def dns_name(name):
    return name.replace("@", ".service.") if "@" in name else f"{name}.service"


def srv_host(target):
    return ip_address(int(target[0], 16)) if target[1] == b"addr" else target.to_text(omit_final_dot=True)


async def srv_weights(site, name):
    records = await site.resolve(name, "SRV")
    return {f"{srv_host(each.target)}:{each.port}": each.weight for each in records}


@view(expected.shares)
async def dns_srv(site, name):
    return Shares(await srv_weights(site, dns_name(name)))


@view(lambda rows: sorted(row.instance.ip for row in rows if row.share and not row.instance.has_host_name))
async def dns_a(site, name):
    return sorted(each.address for each in await site.resolve(dns_name(name), "A") if each.rdtype.name == "A")


def tags_by_query(rows):
    """As ``expected.tags``, but a query for the primary ignores shares."""
    return {row.address: {"primary"} for row in rows if row.is_primary and row.state in SERVING} | expected.tags(rows)


@view(tags_by_query)
async def dns_tags(site, name):
    found = defaultdict(set)
    for tag in ("blue", "green", "primary"):
        for address in await srv_weights(site, f"{tag}.{dns_name(name)}"):
            found[address].add(tag)
    return found


# Eureka


def eureka_instances(applications, name):
    named = [app for app in applications["applications"]["application"] if app["name"].lower() == name]
    return [each for app in named for each in app["instance"]]


def eureka_up(instances):
    return sorted(f"{each['ipAddr']}:{each['port']['$']}" for each in instances if each["status"] == "UP")


def eureka_hash(instances):
    counts = Counter(each["status"] for each in instances)
    return "".join(f"{status}_{counts[status]}_" for status in sorted(counts))


async def eureka_list(site, target):
    found = await site.get(target)
    instances = [each for app in found["applications"]["application"] for each in app["instance"]]
    assert found["applications"]["apps__hashcode"] == eureka_hash(instances), f"the hash of {target}"
    return found


def eureka_with_regions(region, name):
    return sorted(expected.called(own(region.table(name))) + expected.called(with_shares(region.imported(name), None)))


@view(expected.called, imports=False)
async def eureka_apps(site, name):
    return eureka_up(eureka_instances(await eureka_list(site, "/eureka/apps"), name))


@view(eureka_with_regions, imports=False, of_region=True)
async def eureka_regions(site, name):
    return eureka_up(eureka_instances(await eureka_list(site, f"/eureka/apps?regions={site.other}"), name))


@view(expected.called, imports=False)
async def eureka_app(site, name):
    response = await site.send("GET", f"/eureka/apps/{name.upper()}")
    return [] if response.status == 404 else eureka_up(response.json()["application"]["instance"])


@view(expected.called, imports=False)
async def eureka_vip(site, name):
    return eureka_up(eureka_instances(await eureka_list(site, f"/eureka/vips/{name}"), name))


@view(expected.called, imports=False)
async def eureka_secure_vip(site, name):
    return eureka_up(eureka_instances(await eureka_list(site, f"/eureka/svips/{name}"), name))


@view(lambda rows: expected.called(own(rows)), imports=False)
async def eureka_instance(site, name):
    paths = [f"apps/{name}/{name}-1", *(f"instances/{name}-{number}" for number in MACHINES[1:])]
    responses = [await site.send("GET", f"/eureka/{path}") for path in paths]
    return eureka_up([each.json()["instance"] for each in responses if each.status != 404])


# Consul


def consul_target(path, name, query=""):
    service, _, region = name.partition("@")
    return f"/v1/{path}/{service}?{query}" + (f"&dc={region}" if region else "")


def consul_address(service):
    return f"{service['Address']}:{service['Port']}"


def worst(checks):
    statuses = {check["Status"] for check in checks}
    return next((status for status in ("critical", "warning") if status in statuses), "passing")


def consul_status(row):
    """An instance that is held may be healthy, so it stays usable."""
    return "critical" if not row.share else {"up": "passing", "warning": "warning", "held": "usable"}[row.state]


class Statuses(dict):
    """Consul's status of each instance, in which ``usable`` stands for passing or warning."""

    def __eq__(self, other):
        allowed = {"usable": ("passing", "warning")}
        return self.keys() == other.keys() and all(other[key] in allowed.get(self[key], [self[key]]) for key in self)

    def __ne__(self, other):
        return not self == other

    __hash__ = None


def consul_statuses(rows):
    return Statuses({row.address: consul_status(row) for row in rows})


def decode_statuses(entries):
    return {consul_address(each["Service"]): worst(each["Checks"]) for each in entries}


def usable(entries):
    return [each["Service"] for each in entries if worst(each["Checks"]) != "critical"]


@view(consul_statuses)
async def consul_health(site, name):
    return decode_statuses(await site.get(consul_target("health/service", name)))


@view(expected.shares)
async def consul_weights(site, name):
    entries = await site.get(consul_target("health/service", name))
    return Shares({consul_address(each): each["Weights"]["Passing"] for each in usable(entries)})


@view(expected.tags)
async def consul_tags(site, name):
    entries = await site.get(consul_target("health/service", name))
    return {consul_address(each): {tag for tag in each["Tags"] if "=" not in tag} for each in usable(entries)}


@view(lambda rows: consul_statuses([replace(row, share=row.state in SERVING) for row in rows if row.is_primary]))
async def consul_primary(site, name):
    """An importer cannot depose another region's primary. If it pulls out the copy, that is critical."""
    entries = await site.get(consul_target("health/service", name, "tag=primary"))
    assert len(entries) <= 1, entries
    return decode_statuses(entries)


@view(expected.registered)
async def consul_catalog(site, name):
    entries = await site.get(consul_target("catalog/service", name))
    return sorted(f"{each['ServiceAddress']}:{each['ServicePort']}" for each in entries)


def consul_by_node(region, name):
    return consul_statuses(region.table(name) if "@" in name else own(region.table(name)))


@view(consul_by_node, of_region=True)
async def consul_nodes(site, name):
    """As an inventory reads the catalog: node by node."""
    service, _, region = name.partition("@")
    query, found = f"?dc={region}" if region else "", {}
    for number, node in enumerate(await site.get(f"/v1/catalog/nodes{query}")):
        if number % 2:
            services = (await site.get(f"/v1/catalog/node/{node['Node']}{query}"))["Services"].values()
        else:
            services = (await site.get(f"/v1/catalog/node-services/{node['Node']}{query}"))["Services"]
        for each in [each for each in services if each["Service"].lower() == service]:
            checks = await site.get(f"/v1/health/node/{node['Node']}{query}")
            found[consul_address(each)] = worst(check for check in checks if check["ServiceID"] in ("", each["ID"]))
    return found


def agent_statuses(rows):
    """Route rules do not apply to the agent API, with which a host asks about its own services."""
    return consul_statuses([row for row in own(rows) if row.instance.kind == "consul-agent"])


@view(agent_statuses, imports=False, with_canary=False)
async def consul_agent(site, name):
    found = {}
    for number in MACHINES:
        ip, instance_id = machine(site.name, number), f"{name}-{number}"
        if (name, number) not in site.agent_services:
            continue
        by_id = (await site.send("GET", f"/v1/agent/health/service/id/{instance_id}", client=ip)).json()
        by_name = (await site.send("GET", f"/v1/agent/health/service/name/{name}", client=ip)).json()
        assert by_id in by_name
        found[consul_address(by_id["Service"])] = by_id["AggregatedStatus"].replace("maintenance", "critical")
    return found


# What operators are told


@view(lambda rows: {row.id: (row.state in LISTED, row.state in AVAILABLE) for row in rows})
async def instance_report(site, name):
    instances = (await site.get(f"/api/instances?service={name}"))["instances"]
    return {each["instance_id"]: (each["in_traffic"], each["available"]) for each in instances}


@view(lambda rows: {row.id: row.state for row in rows})
async def routing_state(site, name):
    instances = (await site.get(f"/api/instances?service={name}"))["instances"]
    return {each["instance_id"]: each["routing_state"] for each in instances}


@view(expected.called, imports=False)
async def bridge_listing(site, name):
    instances = (await site.get(f"/api/mirror/instances?service={name}"))["instances"]
    return sorted(f"{each['ip']}:{each['port']}" for each in instances if each["gets_traffic"])


@view(lambda rows: sorted(row.id for row in rows if row.state == "warning"))
async def warning_filter(site, name):
    instances = (await site.get(f"/api/instances?service={name}&health=warning"))["instances"]
    return sorted(each["instance_id"] for each in instances if each["available"])


@view(expected.counts)
async def service_report(site, name):
    services = (await site.get(f"/api/services?{origin(name)}"))["services"]
    found = next((each for each in services if each["service_id"].lower() == name), {})
    return {key: found.get(key, 0) for key in expected.counts([])}


def machine_counts(region, _name):
    rows = [row for service in {key[0] for key in region.instances} for row in region.own(service)]
    ips = {row.instance.ip for row in rows}
    return sorted([ip, expected.counts([row for row in rows if row.instance.ip == ip])] for ip in ips)


@view(machine_counts, imports=False, of_region=True)
async def machine_report(site, _name):
    machines = [each for each in (await site.get("/api/machines"))["machines"] if each["registered"]]
    return [[each["ip"], {key: each.get(key, 0) for key in expected.counts([])}] for each in machines]


_MANAGEMENT_STATUS = {"pulled-out": "down", "failing": "unhealthy", "starting": "unhealthy"}


@view(lambda rows: {row.id: _MANAGEMENT_STATUS.get(row.state, "up") for row in rows}, imports=False)
async def management_services(site, name):
    found = await site.get("/artemis/api/management/services.json")
    return {each["instanceId"]: each["status"] for each in of_service(found["services"], name)}


def without_first_machine(rows):
    """The available instances before and after a pull-out of the first machine, if it has one of them."""
    available = [row.instance.number for row in own(rows) if row.state in AVAILABLE]
    is_covered = any(row.instance.number == 1 for row in own(rows))
    return [(len(available), len(available) - available.count(1))] if is_covered else []


@view(without_first_machine, imports=False)
async def pull_out_preview(site, name):
    """The counts of a pull-out's dry run. The node computes them apart from its routing table, so they could differ."""
    body = {"machine": {"ip": machine(site.name, 1)}, "by": "ann", "reason": "test", "dry_run": True, "strict": False}
    services = (await site.post("/api/pull-out", body))["services"]
    return [(each["available_before"], each["available"]) for each in services if each["service_id"].lower() == name]


def group_shares(region, name):
    rows = region.table(name)
    if name not in region.canaries or not any(row.share for row in rows):
        return None
    by_group = Counter()
    for row in rows:
        by_group[row.group] += row.share
    # The report lists only the rule's groups. Instances outside them get requests only if those get none.
    return Shares({group: share for group, share in by_group.items() if group in region.canaries[name]})


@view(group_shares, imports=False, of_region=True)
async def traffic_report(site, name):
    rules = (await site.get(f"/api/traffic?service={name}"))["rules"]
    if not rules or not await java_lookup(site, name):
        return None
    by_group = Counter()
    for each in rules[0]["groups"]:
        by_group[each["group_id"]] += each["effective_share"]
    return Shares(by_group)


_WHY = {
    "pulled-out": "pulled-out",
    "check-failing": "failing",
    "check-starting": "starting",
    "not-up": "down",
    "held": "held",
    "check-warning": "warning",
}
"""The state that each code of ``why`` stands for. If an instance has several, the first one counts."""


def explained(rows):
    return {
        "available": sum(row.state in AVAILABLE for row in rows),
        "states": {row.id: row.state for row in rows if row.state != "up"},
        "without a share": {row.id for row in rows if row.state in SERVING and not row.share},
        "omitted": {row.id for row in rows if row.share and row.instance.has_host_name},
    }


@view(explained)
async def why(site, name):
    reasons = (await site.get(f"/api/why?service={name}"))["reasons"]
    summary = next((each["text"] for each in reasons if each["code"] == "service"), "0 available")
    about = [each for each in reasons if each.get("instance_id")]
    return {
        "available": int(re.search(r"(\d+) available", summary)[1]),
        "states": {
            each["instance_id"]: _WHY[code] for code in reversed(_WHY) for each in about if each["code"] == code
        },
        "without a share": {each["instance_id"] for each in about if each["code"] == "no-share"},
        "omitted": {each["instance_id"] for each in about if each["code"] == "omitted"},
    }
