"""Reads the addresses of ``orders`` from each view of a ``LinkedNode``, with their weights if the view has any."""

import asyncio

from tests.support.name_server import name_server

WEIGHT_TAG = "traefik.http.services.orders.loadbalancer.server.weight="


def traefik(linked, query=""):
    services = linked.api.get(f"/api/discovery/traefik?{query}").json()["http"]["services"]
    return {each["url"][7:-3]: each.get("weight", 1) for each in services["orders"]["loadBalancer"]["servers"]}


def envoy(linked, query=""):
    (cluster,) = linked.api.post(f"/v3/discovery:endpoints?{query}", {"resource_names": ["orders"]}).json()["resources"]
    rows = [each for locality in cluster["endpoints"] for each in locality["lb_endpoints"]]
    return {each["endpoint"]["address"]["socket_address"]["address"]: each["load_balancing_weight"] for each in rows}


def consul_services(linked, query):
    return [row["Service"] for row in linked.api.get(f"/v1/health/service/orders?passing&{query}").json()]


def consul(linked, query=""):
    return {each["Address"]: each["Weights"]["Passing"] for each in consul_services(linked, query)}


def traefik_tags(linked, query=""):
    return {
        each["Address"]: int(next((tag.removeprefix(WEIGHT_TAG) for tag in each["Tags"] if WEIGHT_TAG in tag), 1))
        for each in consul_services(linked, query)
    }


def ask(linked, rdtype, name="orders"):
    async def query():
        async with name_server(linked.node) as server:
            return list((await server.ask(f"{name}.service.artemis.", rdtype)).answer[0])

    return asyncio.run(query())


def srv_records(linked):
    return {f"10.1.0.{int(each.target[0][-2:], 16)}": each.weight for each in ask(linked, "SRV")}


def haproxy(linked):
    """SRV records, with the weights that HAProxy derives from them."""
    return {ip: (weight + 255) // 256 for ip, weight in srv_records(linked).items()}


def a_records(linked):
    return {each.address for each in ask(linked, "A")}


def java(linked, query="", **headers):
    body = {"discoveryConfigs": [{"serviceId": "orders"}], "regionId": "lab"}
    (service,) = linked.api.post(f"/artemis/api/discovery/lookup.json?{query}", body, **headers).json()["services"]
    return {each["ip"] for each in service["instances"]}


def snake_service(linked, query="rule=canary"):
    found = linked.api.get(f"/api/discovery/service?service_id=orders&{query}").json()["service"]
    return {each["ip"] for each in found["instances"]}


def snake_region(linked, query="rule=canary"):
    return snake_service(linked, f"region_id=lab&{query}")


def snake_lookup(linked, query="rule=canary"):
    body = {"discovery_configs": [{"service_id": "orders"}, {"service_id": "unknown"}]}
    found = linked.api.post(f"/api/discovery/lookup?{query}", body).json()["services"][0]
    return {each["ip"] for each in found["instances"]}


def snake_list(linked, query="rule=canary"):
    (found,) = linked.api.get(f"/api/discovery/services?{query}").json()["services"]
    return {each["ip"] for each in found["instances"]}


def java_list(linked):
    (service,) = linked.api.get("/artemis/api/discovery/services.json").json()["services"]
    return {each["ip"] for each in service["instances"]}


def eureka(linked, path="apps"):
    found = linked.api.get(f"/eureka/{path}", accept="application/json").json()["applications"]["application"]
    return {each["ipAddr"] for app in found for each in app["instance"] if each["status"] == "UP"}
