"""A request for every write route, each of which changes the state that ``SETUP`` leaves.

A new write route needs a row in ``WRITES``; ``tests/unit/api/service/test_failed_writes.py`` fails until it has one.
"""

from typing import NamedTuple
from uuid import UUID

from artemis.api.config.addresses import IpNetwork
from artemis.api.config.settings import CheckSettings, HttpSettings
from artemis.consul.model import EditNode
from artemis.transactions import Transaction
from tests.support.http import camel_instance, snake_instance, snake_key

SETTINGS = HttpSettings(
    region_id="local", consul=True, rate_limiting=False, checks=CheckSettings(networks=(IpNetwork("127.0.0.0/8"),))
)


class Write(NamedTuple):
    method: str
    path: str
    body: object = None
    note: str = ""
    """A label that distinguishes this request from others to the same path."""

    def __str__(self):
        return " ".join(filter(None, (self.method, self.path, self.note)))


def post(path, body, **others):
    return Write("POST", f"/api/{path}", body, **others)


def operate(path, **body):
    return post(path, {"by": "ann", "reason": "a test", **body})


def manage(path, **body):
    """A request to the management API of the Java server."""
    return post(f"management/{path}.json", {"operatorId": "ann", "token": "t", "operation": "deploy", **body})


def consul(path, body=None, **others):
    return Write("PUT", f"/v1/{path}", body, **others)


def coordinate(path, note="", **body):
    return post(path, body, note=note)


def order(name, **fields):
    return snake_instance("orders", name, **{"group_id": "stable", **fields})


def java(name):
    return camel_instance("billing", name, regionId="local")


def eureka(name):
    place = {"hostName": "localhost", "ipAddr": "127.0.0.1", "port": {"$": 80}}
    place["dataCenterInfo"] = {"@class": "com.netflix.appinfo.MyDataCenterInfo", "name": "MyOwn"}
    return {"instance": {"instanceId": name, "app": "SHOP", "status": "UP", **place}}


def weights(rule, **by_group):
    groups = [{"group_id": name, "weight": weight} for name, weight in by_group.items()]
    return {"service_id": "orders", "rule": rule, "groups": groups}


def group(name, **fields):
    place = {"serviceId": "orders", "regionId": "local", "zoneId": "zone1"}
    return {**place, "name": name, "appId": "1", "status": "active", **fields}


def rule(name, **fields):
    return {"serviceId": "orders", "name": name, "status": "active", "strategy": "weighted-round-robin", **fields}


def issuer(name):
    key = {"kty": "OKP", "crv": "Ed25519", "x": "lniiSVNXa0tqNjcU2L7j5FUSfAZwAD6zPZxYNuT9T_Q"}
    return {"name": name, "url": "urn:test", "audiences": ["artemis"], "jwks": {"keys": [key]}}


def invitation(region):
    return {"region": region, "urls": ["http://127.0.0.1:1"], "token": "s" * 20}


def web(name, **fields):
    return {"Name": "web", "ID": name, "Port": 80, "Check": {"TTL": "60s", "Status": "passing"}, **fields}


def in_catalog(node, name, **fields):
    service = {"Service": "db", "ID": name, "Port": 5432}
    checks = [{"Name": "disk", "Status": "passing"}, {"Name": f"up-{name}", "ServiceID": name, "Status": "passing"}]
    return {"Node": node, "Address": "127.0.0.2", "Service": service, "Checks": checks, **fields}


TTL_CHECK = [{"type": "ttl", "ttl_ms": 60_000}]
HOLDER, WAITER = (str(UUID(int=number)) for number in (1, 2))
"""Ids of the sessions that ``SETUP`` creates, provided that the test patches ``uuid4`` to count from 1."""
LINK = {"routeRuleId": 1, "groupId": 1}

SETUP = [
    # The first write of a key has revision 2.
    *(coordinate("keys/put", key=key, value="AA==") for key in ("undone", "old", "old")),
    post("registry/register", {"instances": [snake_instance("billing-job", "a", lease_ttl_ms=1_000)]}),
    post("registry/register", {"instances": [order("a"), order("b", group_id="next"), order("c", checks=TTL_CHECK)]}),
    post("registry/register.json", {"instances": [java("a"), java("b")]}),
    operate("pull-out", machine={"ip": "10.9.9.9"}, strict=False),
    operate("rules/set", **weights("split", stable=9, next=1)),
    operate("rules/set", **weights("split", stable=8, next=2)),
    operate("rules/set", **weights("split", stable=5, next=5), stage=True),
    manage("group/insert-group-tags", groupTagsList=[{"groupId": 1, "tags": {"owner": "ann"}}]),
    manage("group/insert-group-instances", groupInstances=[{"groupId": 1, "instanceId": "a"}]),
    manage("group/insert-groups", groups=[group("spare")]),
    manage("group/insert-service-instances", serviceInstances=[java("logical")]),
    post("tokens/create", {"id": "ci", "right": "read"}),
    post("issuers/add", issuer("corp")),
    post("teams/set", {"name": "shop", "services": ["shop"], "share": "50%"}),
    post("hosts/declare", {"name": "old-host", "address": "10.0.7.1"}),
    post("regions/export", {"name": "eu", "all": True}),
    post("regions/import", invitation("eu")),
    post("regions/import", invitation("asia")),
    operate("failover", service_id="billing", regions=["eu"]),
    Write("POST", "/eureka/apps/SHOP", eureka("a")),
    Write("POST", "/eureka/apps/SHOP", eureka("out")),
    Write("PUT", "/eureka/apps/SHOP/out/status?value=OUT_OF_SERVICE"),
    *(consul("agent/service/register", web(name)) for name in ("one", "resting")),
    consul("agent/service/maintenance/resting?enable=true"),
    consul("agent/check/register", {"Name": "more", "ServiceID": "one", "TTL": "60s", "Status": "passing"}),
    consul("agent/check/register", {"Name": "disk", "TTL": "60s", "Status": "passing"}),
    *(consul("catalog/register", in_catalog("external", name)) for name in "ab"),
    *(coordinate("sessions/create", name=name) for name in ("holder", "waiter")),
    *(coordinate("locks/acquire", name="cron", session=session) for session in (HOLDER, WAITER)),
    coordinate("locks/acquire", name="bound", session=HOLDER, instance={"service_id": "orders", "instance_id": "b"}),
    *(coordinate("keys/put", key=f"config/{name}", value="AA==", session=HOLDER) for name in "ab"),
    coordinate("primaries/enable", service_id="billing"),
]

MAINTENANCE = Transaction((), (EditNode("old-host", sets_maintenance=True, maintenance=""),))
"""To propose after ``SETUP``. Only a request from that host's address could enable its maintenance mode."""

REGISTRY = [
    post("lost-services/dismiss", {"service_ids": ["billing-job"]}),
    post("registry/register", {"instances": [order("a", port=81), order("new")]}),
    post("registry/register", {"instances": [order("new", checks=TTL_CHECK), order("plain")]}, note="with checks"),
    post("instances/register", {"instance": order("new"), "default_id": True}),
    post("instances/unregister", {"service_id": "orders", "instance_id": "a"}),
    post("registry/heartbeat", {"instance_keys": [snake_key(order("a")), snake_key(order("b"))]}),
    post("registry/unregister", {"instance_keys": [snake_key(order("a")), snake_key(order("c"))]}),
    *(
        post(f"{prefix}registry/{verb}.json", {"instances": [java("a"), java(other)]})
        for prefix in ("", "replication/")
        for verb, other in (("register", "new"), ("heartbeat", "b"), ("unregister", "b"))
    ),
    post("checks/report", {"region_id": "local", "service_id": "orders", "instance_id": "c", "verdict": "passing"}),
]
TRAFFIC = [
    operate("pull-out", group={"service_id": "orders", "zone_id": "zone1", "group_id": "unknown"}, strict=False),
    operate("bring-back", machine={"ip": "10.9.9.9"}),
    operate("rules/set", **weights("other", stable=1, next=1)),
    operate("release", service_id="orders", rule="split"),
    operate("rules/promote", service_id="orders", rule="split", group_id="next", force=True),
    operate("rules/rollback", service_id="orders", rule="split"),
    operate("rules/rollback", service_id="orders", rule="split", group_id="next")._replace(note="of a group"),
    operate("rules/delete", service_id="orders", rule="split"),
]
MANAGEMENT = [
    manage("operate-instance", instanceKey={"regionId": "local", "serviceId": "orders", "instanceId": "a"}),
    manage("operate-server", serverKey={"regionId": "local", "serverId": "10.0.0.1"}),
    manage("group/insert-groups", groups=[group("blue"), group("green")]),
    manage("group/update-groups", groups=[group("spare", description="changed")]),
    manage("group/delete-groups", groupIds=[1, 3]),
    manage("group/insert-group-tags", groupTagsList=[{"groupId": 2, "tags": {"owner": "bob"}}]),
    manage("group/update-group-tags", groupTagsList=[{"groupId": 1, "tags": {"owner": "bob"}}]),
    manage("group/delete-group-tags", tag="owner"),
    manage("group/insert-group-instances", groupInstances=[{"groupId": 2, "instanceId": "b"}]),
    manage("group/delete-group-instances", groupInstanceIds=[1]),
    manage("group/operate-group-operations", groupOperationsList=[{"groupId": 1, "operations": ["deploy"]}]),
    manage("group/operate-group-operation", **group("blue")),
    manage("group/insert-route-rules", routeRules=[rule("other")]),
    manage("group/update-route-rules", routeRules=[rule("split", description="changed")]),
    manage("group/delete-route-rules", routeRuleIds=[1]),
    manage("group/insert-route-rule-groups", routeRuleGroups=[LINK | {"groupId": 3, "unreleasedWeight": 1}]),
    manage("group/update-route-rule-groups", routeRuleGroups=[LINK | {"unreleasedWeight": 7}]),
    manage("group/release-route-rule-groups", routeRuleGroups=[LINK]),
    manage("group/delete-route-rule-groups", routeRuleGroupIds=[1]),
    manage("group/create-route-rule", routeRule=rule("other"), groups=[group("blue", weight=1)]),
    manage("group/insert-service-instances", serviceInstances=[java("second")]),
    manage("group/delete-service-instances", serviceInstanceIds=[1]),
    manage("zone/operate-zone-operations", zoneOperationsList=[{"zoneKey": group(""), "operations": ["deploy"]}]),
    manage("canary/update-canary-ips", serviceId="orders", appId="1", canaryIps=["10.0.0.1"]),
]
OF_HOSTS = [
    post("hosts/declare", {"name": "db-host", "address": "10.0.7.2", "metadata": {"rack": "r7"}}),
    post("hosts/undeclare", {"name": "old-host"}),
    post("hosts/end-maintenance", {"name": "old-host"}),
]

ADMINISTRATION = [
    post("tokens/create", {"id": "new", "right": "read"}),
    post("tokens/create", {"id": "ci", "right": "operate", "force": True}, note="again"),
    post("tokens/update", {"id": "ci", "locks": ["ci/"]}),
    post("tokens/rotate", {"id": "ci"}),
    post("tokens/delete", {"id": "ci"}),
    post("issuers/add", issuer("pods")),
    post("issuers/remove", {"name": "corp"}),
    post("teams/set", {"name": "orders", "exact_services": ["orders"], "keys": ["config/"]}),
    post("teams/set", {"name": "shop", "share": "1%"}, note="share"),
    post("teams/delete", {"name": "shop"}),
    *OF_HOSTS,
    post("regions/export", {"name": "us", "all": True}),
    post("regions/export", {"name": "eu", "services": ["orders"], "update": True}, note="update"),
    post("regions/export", {"name": "eu", "rotate": True}, note="rotate"),
    post("regions/import", {"region": "eu", "urls": [], "token": "t" * 20}, note="secret"),
    post("regions/unexport", {"name": "eu"}),
    post("regions/import", invitation("us")),
    post("regions/remove", {"name": "asia"}),
    operate("failover", service_id="orders", regions=["eu"]),
    operate("failover", service_id="billing", regions=[])._replace(note="delete"),
]
EUREKA = [
    Write("POST", "/eureka/apps/SHOP", eureka("new")),
    Write("POST", "/eureka/apps/SHOP", eureka("out"), note="with an override"),
    Write("PUT", "/eureka/apps/SHOP/a"),
    Write("DELETE", "/eureka/apps/SHOP/a"),
    Write("PUT", "/eureka/apps/SHOP/a/status?value=OUT_OF_SERVICE"),
    Write("PUT", "/eureka/apps/ORDERS/a/status?value=OUT_OF_SERVICE"),
    Write("DELETE", "/eureka/apps/SHOP/out/status?value=UP"),
    Write("PUT", "/eureka/apps/SHOP/a/metadata?color=blue"),
    Write("PUT", "/eureka/apps/ORDERS/c/metadata?color=blue"),
]
CONSUL = [
    consul("agent/service/register", web("new")),
    consul("agent/service/register", web("one"), note="again"),
    consul("agent/service/register?replace-existing-checks=true", web("one", Port=81)),
    consul("agent/service/deregister/one"),
    consul("agent/service/deregister/resting"),
    consul("agent/service/maintenance/one?enable=true&reason=deploy"),
    consul("agent/service/maintenance/resting?enable=false"),
    consul("agent/maintenance?enable=true"),
    consul("agent/check/register", {"Name": "second", "ServiceID": "one", "TTL": "60s"}),
    consul("agent/check/register", {"Name": "second", "TTL": "60s"}, note="of the node"),
    consul("agent/check/deregister/more"),
    consul("agent/check/deregister/disk"),
    *(consul(f"agent/check/{verb}/service:one") for verb in ("pass", "warn", "fail")),
    consul("agent/check/pass/disk"),
    consul("agent/check/update/service:one", {"Status": "critical", "Output": "no space"}),
    consul("catalog/register", in_catalog("new", "c")),
    consul("catalog/register", in_catalog("external", "c", Address="127.0.0.3"), note="with a new address"),
    consul("catalog/deregister", {"Node": "external"}),
    consul("catalog/deregister", {"Node": "external", "ServiceID": "a"}, note="a service"),
    consul("catalog/deregister", {"Node": "external", "CheckID": "disk"}, note="a check"),
    consul("kv/new?flags=1", "value"),
    consul(f"kv/new?acquire={HOLDER}", "value"),
    Write("DELETE", "/v1/kv/config?recurse"),
    consul("session/create", {"Name": "job", "TTL": "15s", "ServiceChecks": [{"ID": "service:one"}]}),
    consul(f"session/renew/{HOLDER}"),
    consul(f"session/destroy/{HOLDER}"),
    consul(
        "txn",
        [
            {"KV": {"Verb": "set", "Key": "new", "Value": "AA=="}},
            {"Service": {"Verb": "set", "Node": "external", "Service": {"ID": "c", "Service": "db"}}},
        ],
    ),
]
COORDINATION = [
    post(
        "mirror/write",
        {
            "changes": [
                {"service_id": "copied", "instance_id": "a", "lease_ttl_ms": 60_000, "expected_epoch": 0},
                {"region_id": "local", "service_id": "billing", "instance_id": "b", "remove": True},
            ]
        },
    ),
    coordinate(
        "apply",
        set="team",
        objects={
            "instances": [{"service_id": "db", "instance_id": "applied", "url": "tcp://127.0.0.1:5432"}],
            "rules": [{"service_id": "orders", "groups": weights("", stable=9, next=1)["groups"]}],
            "primaries": [{"service_id": "db"}],
            "failover": [{"service_id": "db", "regions": ["eu"]}],
            "keys": [{"key": "applied", "value_base64": "AA=="}],
        },
    ),
    coordinate("sessions/create", name="new"),
    coordinate("sessions/renew", id=HOLDER),
    coordinate("sessions/close", id=HOLDER),
    coordinate("locks/acquire", name="other", session=WAITER),
    coordinate("locks/release", name="cron", session=HOLDER),
    coordinate("locks/detach", name="bound", session=HOLDER),
    coordinate("locks/hold", name="cron", session=HOLDER, hold_ms=60_000),
    coordinate("locks/revoke", name="cron"),
    coordinate("locks/revoke", "by force", name="cron", force=True),
    coordinate("primaries/enable", service_id="orders"),
    coordinate("primaries/disable", service_id="billing"),
    coordinate("primaries/move", service_id="billing"),
    coordinate("keys/put", key="new", value="AA==", expected_revision=0),
    coordinate("keys/delete", prefix="config/"),
    coordinate("keys/undo", revision=2),
    coordinate("keys/restore", prefix="old", revision=2),
    coordinate("keys/purge", key="old"),
    coordinate(
        "keys/transaction",
        conditions=[{"key": "new", "revision": 0}],
        operations=[{"op": "put", "key": "new", "value": "AA=="}, {"op": "delete", "key": "config/a"}],
    ),
]

WRITES = [*REGISTRY, *TRAFFIC, *MANAGEMENT, *ADMINISTRATION, *EUREKA, *CONSUL, *COORDINATION]
