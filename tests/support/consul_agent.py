"""Hosts that call the Consul API of an in-process application, and sample registrations."""

import asyncio

from msgspec.structs import replace

from artemis.api.config.addresses import IpNetwork
from artemis.api.config.settings import CheckSettings, HttpSettings
from tests.support.http import Api, call_app, snake_instance
from tests.support.loopback import LoopbackCluster

A, B, C, PROXY = "10.0.0.1", "10.0.0.2", "10.0.0.3", "10.9.9.9"
SETTINGS = HttpSettings(
    consul=True,
    region_id="local",
    consul_trusted_proxies=(IpNetwork(PROXY),),
    checks=CheckSettings(networks=(IpNetwork("10.0.0.0/8"),)),
)
WEB = {"Name": "web", "ID": "web-1", "Port": 8080, "Check": {"TTL": "15s", "Status": "passing"}}


class Host:
    """A machine that calls one member."""

    def __init__(self, api, address, **headers):
        self.api, self.address = api, address
        self.headers = {name.replace("_", "-"): value for name, value in headers.items()}

    async def sending(self, method, path, body=None):
        return await call_app(
            self.api.app, method, f"/v1/{path}", address=self.address, json=body, headers=self.headers
        )

    def put(self, path, body=None):
        return asyncio.run(self.sending("PUT", f"agent/{path}", body))

    def get(self, path):
        return asyncio.run(self.sending("GET", path)).json()

    def register(self, **fields):
        return self.put("service/register", {**WEB, **fields})


def trusting(cluster, *networks, member="n1"):
    return Api(cluster[member], replace(SETTINGS, consul_trusted_proxies=tuple(map(IpNetwork, networks))))


def listed(api):
    """The instances that lookups show."""
    return api.get("/api/discovery/service?service_id=web").json().get("service", {}).get("instances", [])


def addresses(api):
    found = [each["ip"] for each in listed(api)]
    passing = api.get("/v1/health/service/web?passing").json()
    assert [each["Service"]["Address"] or each["Node"]["Address"] for each in passing] == found
    return found


DB = {"Node": "ext", "Address": C, "Service": {"Service": "db", "Port": 5432}}
CRITICAL = {"CheckID": "c", "Name": "c", "Status": "critical"}


def put(host, path, body=None):
    return asyncio.run(host.sending("PUT", path, body))


def leased(name, **fields):
    """A service as version 0.2.0 stored it."""
    fields = {"ip": A, "machine_name": None, "status": "up", "lease_ttl_ms": 15_000, **fields}
    return snake_instance("old", name, metadata={"consul.agent": ""}, **fields)


def populated():
    cluster = LoopbackCluster("n1", "n2")
    api = Api(cluster["n1"], SETTINGS)
    host = Host(api, A)
    for path, body in (
        ("agent/service/register", WEB),
        ("agent/service/register", {**WEB, "ID": "web-2"}),
        ("agent/service/maintenance/web-1?enable=true", None),
        ("agent/check/register", {"Name": "disk", "TTL": "1m", "Status": "passing"}),
        ("catalog/register", {**DB, "Check": {**CRITICAL, "ServiceID": "db"}}),
    ):
        assert put(host, path, body).status_code == 200
    api.post("/api/registry/register", {"instances": [leased("old")]})
    return cluster, host


def view_of(host):
    """Return the state as seen through both the Consul API and the native API, without revisions."""
    checks = {(each["Node"], each["CheckID"], each["Status"]) for each in host.get("health/state/any")}
    services = host.api.get("/api/discovery/services").json()["services"]
    listed = {(each["instance_id"], each["ip"]) for service in services for each in service["instances"]}
    return checks, sorted(host.get("catalog/services")), listed
