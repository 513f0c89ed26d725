"""The routes that ``benchmarks hostile`` covers, and an ordinary request for each, from which its search starts.

Random bodies rarely pass validation, so without an example the search would only measure how a route refuses. The
routes are read from the application. A test fails if one that takes a body or writes has no example here, or if the
node refuses the examples in their order.

In an example, ``$`` in a value stands for a name, which is the same for service, node, check and all else. ``#``
is a position in the enclosing list. No example has an address that the node would connect to.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import NamedTuple

import msgspec
from starlette.routing import BaseRoute

from artemis.api.console.actions import ACTIONS
from artemis.api.console.pages import PAGES
from artemis.api.http.routing import SocketRoute, walk

_VARIABLE = re.compile(r"\{\w+\}")
_SPELLING = re.compile(r"^/artemis(?=/)|(?<=^/eureka)/v2|\.json$|(?<=.)/$")
_CONSOLE = "/ui/$"

SESSION = "SESSION-ID"
"""Placeholder for a session id, which the node generates. The sender substitutes the real id."""
NEW_SESSION = b'{"ttl_ms":3600000}'


class Target(msgspec.Struct, frozen=True):
    """One route with one method."""

    name: str
    """The name of its operation."""
    method: str
    """``WS`` for a WebSocket."""
    route: str
    """The canonical form of its path, with ``$`` for each variable."""
    paths: list[str]
    """All aliases of the path, such as those with ``/artemis`` or ``.json``."""
    writes: bool = False


class Example(NamedTuple):
    """An ordinary request."""

    body: object = None
    query: str = ""
    name: str = "$"
    """The value of the path's variables."""
    is_refused: bool = False
    """The node refuses it: it would connect to another host, lacks what it names, or does not support the route."""


def targets_of(routes: Iterable[BaseRoute]) -> list[Target]:
    """Every route of an application with each of its methods, and every page of the console."""
    found = {("GET", "/api/nothing"): Target("unknown path", "GET", "/api/nothing", ["/api/nothing"])}
    for declared, route in walk(routes):
        path = _VARIABLE.sub("$", declared)
        if path == _CONSOLE:
            requests = [("GET", f"/ui/{page}") for page in (*PAGES, *ACTIONS)]
            requests += [("POST", f"/ui/{action}") for action in ACTIONS]
        elif isinstance(route, SocketRoute):
            requests = [("WS", path)]
        else:
            requests = [(method, path) for method in sorted(set(route.methods or ()) - {"HEAD"})]
        for method, each in requests:
            plain = _SPELLING.sub("", each)
            target = Target(route.operation.name, method, plain, [], route.operation.writes)
            found.setdefault((method, plain), target).paths.append(each)
    return list(found.values())


def position_of(target: Target) -> int:
    """The position of the first example whose pattern matches the method and route; past the end if none does."""
    request = f"{target.method} {target.route}"
    return next((at for at, pattern in enumerate(EXAMPLES) if fnmatchcase(request, pattern)), len(EXAMPLES))


def example_for(target: Target) -> Example | None:
    """The example of a route, if it has one."""
    return [*EXAMPLES.values(), None][position_of(target)]


def needs_example(target: Target) -> bool:
    """Whether a request without body and query would exercise nothing but a refusal."""
    return target.writes or target.method not in ("GET", "WS")


def filled(value: object, name: str) -> object:
    """The body of an example, with ``name`` for ``$``."""
    if isinstance(value, dict):
        return {key: filled(each, name) for key, each in value.items()}
    if isinstance(value, list):
        return [filled(each, name) for each in value]
    return value.replace("$", name) if isinstance(value, str) else value


_KEY = {"region_id": "lab", "service_id": "$", "instance_id": "i#"}
_TTL_CHECK = {"type": "ttl", "name": "c#", "ttl_ms": 3_600_000, "initial": "passing"}
_INSTANCE = _KEY | {"zone_id": "z", "group_id": "g", "ip": "127.0.0.2", "port": 1, "metadata": {"tags": "a,b"}}
_JWK = {"kty": "OKP", "crv": "Ed25519", "x": "lniiSVNXa0tqNjcU2L7j5FUSfAZwAD6zPZxYNuT9T_Q"}
_BY = {"reason": "test", "by": "me"}
_RULE = {"service_id": "$", "rule": "r", **_BY}

_AUTHOR = {"operatorId": "me", "token": "t", "operation": "o", "reason": "test"}
_ZONE = {"regionId": "lab", "serviceId": "$", "zoneId": "z"}
_GROUP = _ZONE | {"name": "g#", "appId": "a", "status": "active", "weight": 1}
_ROUTE_RULE = {"serviceId": "$", "name": "r#", "status": "active", "strategy": "weighted-round-robin"}
_LINKS = {"routeRuleGroups": [{"routeRuleId": 1, "groupId": 1, "unreleasedWeight": 1}]}
_LOGICAL = _ZONE | dict.fromkeys(("url", "machineName", "protocol", "healthCheckUrl", "groupId"), "x")
_INSTANCE_KEY = {"regionId": "lab", "serviceId": "$", "instanceId": "i#"}
_SERVER_KEY = {"regionId": "lab", "serverId": "127.0.0.3"}

_CONSUL_SERVICE = {"ID": "$", "Tags": ["t#"], "Meta": {"a": "b"}, "Address": "127.0.0.2", "Port": 1}
_EUREKA_INSTANCE = {
    **dict.fromkeys(("app", "instanceId", "hostName", "vipAddress", "secureVipAddress"), "$"),
    "ipAddr": "127.0.0.2",
    "status": "UP",
    "port": {"@enabled": "true", "$": 1},
    "dataCenterInfo": {"@class": "com.netflix.appinfo.MyDataCenterInfo", "name": "MyOwn"},
    "leaseInfo": {"durationInSecs": 3_600},
    "metadata": {"a": "b"},
}


def _managed(**fields: object) -> Example:
    return Example(_AUTHOR | fields)


EXAMPLES: dict[str, Example] = {
    # The Java server's management API comes first, so that the first group and rule have the id 1.
    "POST */group/*sert-groups": _managed(groups=[_GROUP]),
    "POST */group/update-groups": _managed(groups=[_GROUP]),
    "POST */group/insert-route-rules": _managed(routeRules=[_ROUTE_RULE]),
    "POST */group/update-route-rules": _managed(routeRules=[_ROUTE_RULE]),
    "POST */group/create-route-rule": _managed(routeRule=_ROUTE_RULE, groups=[_GROUP]),
    "POST */group/[iu]*-group-tags": _managed(groupTagsList=[{"groupId": 1, "tags": {"a": "b"}}]),
    "POST */group/insert-group-instances": _managed(groupInstances=[{"groupId": 1, "instanceId": "i#"}]),
    "POST */group/[iur]*-route-rule-groups": _managed(**_LINKS),
    "POST */group/insert-service-instances": _managed(
        serviceInstances=[_LOGICAL | {"instanceId": "l#", "ip": "127.0.0.2", "port": 1, "metadata": {}}]
    ),
    "POST */group/operate-group-operations": _managed(groupOperationsList=[{"groupId": 1, "operations": ["o#"]}]),
    "POST */group/operate-group-operation": _managed(**_GROUP),
    "POST */operate-instance": _managed(instanceKey=_INSTANCE_KEY | {"instanceId": "other"}),
    "POST */operate-server": _managed(serverKey=_SERVER_KEY),
    "POST */operate-zone-operations": _managed(
        zoneOperationsList=[{"zoneKey": _ZONE | {"zoneId": "y#"}, "operations": ["o"]}]
    ),
    "POST */update-canary-ips": _managed(serviceId="$", appId="a", canaryIps=["i#"]),
    "POST */group/delete-*": _managed(
        groupId=1,
        **{f"{name}Ids": [2] for name in ("group", "groupInstance", "routeRule", "routeRuleGroup", "serviceInstance")},
    ),
    "POST /api/management/*": Example(
        {"instance": _INSTANCE_KEY, "instanceKey": _INSTANCE_KEY, "serverKey": _SERVER_KEY, "zoneKey": _ZONE}
        | {"groupId": 1, **_ZONE}
    ),
    # Registration and discovery
    "POST */registry/register": Example({"instances": [_INSTANCE | {"checks": [_TTL_CHECK]}]}),
    "POST */registry/heartbeat": Example({"instances": [_KEY]}),
    "WS */heartbeat": Example({"instances": [_INSTANCE_KEY]}),
    "POST */registry/unregister": Example({"instances": [_KEY | {"instance_id": "gone#"}]}),
    "POST /api/discovery/lookup": Example({"discovery_configs": [{"service_id": "$"}]}),
    "POST /api/discovery/service": Example({"discovery_config": {"service_id": "$"}}),
    "GET /api/discovery/service": Example(query="serviceId=$"),
    "POST /api/discovery/services-delta": Example({"regionId": "lab", "zoneId": "z", "version": 1}),
    "POST */services": Example({"regionId": "lab", "zoneId": "z"}),
    "POST /api/cluster/*": Example({"regionId": "lab", "zoneId": "z"}),
    "POST /api/status/reload": Example(is_refused=True),
    "POST /api/status/*": Example({"serviceIds": ["$"]}),
    "GET /api/watch": Example(query="since=1&wait=0"),
    "POST /v3/discovery:endpoints": Example({"resource_names": ["$"]}),
    # Operators
    "POST /api/checks/report": Example(_KEY | {"name": "c#", "verdict": "passing", "note": "n"}),
    "POST /api/checks/run": Example({"service_id": "$", "instance_id": "i#"}),
    "POST /api/pull-out": Example({"zone": {"service_id": "$", "zone_id": "z"}, **_BY}),
    "POST /api/bring-back": Example({"zone": {"service_id": "$", "zone_id": "z"}, **_BY}),
    "POST /api/rules/set": Example(_RULE | {"groups": [{"group_id": "g", "zone_id": "z", "weight": 1}]}),
    "POST /api/release": Example(_RULE),
    "POST /api/rules/promote": Example(_RULE | {"group_id": "g", "force": True}),
    "POST /api/rules/rollback": Example(_RULE | {"group_id": "g"}),
    "POST /api/rules/delete": Example(_RULE),
    "POST /api/tokens/create": Example({"id": "t", "right": "register", "services": ["s#"], "force": True}),
    "POST /api/tokens/update": Example({"id": "t", "services": ["s#"], "read_services": ["r#"]}),
    "POST /api/tokens/rotate": Example({"id": "t", "overlap_ms": 0}),
    "POST /api/tokens/delete": Example({"id": "t"}),
    # With fixed keys and no host in its URL, the node connects to nothing.
    "POST /api/issuers/add": Example(
        {"name": "i", "url": "urn:i", "audiences": ["a#"], "jwks": {"keys": [_JWK]}, "force": True}
    ),
    "POST /api/issuers/remove": Example({"name": "i"}),
    "POST /api/teams/set": Example({"name": "t", "services": ["t#"], "keys": ["t/#"], "share": "50%", "force": True}),
    "POST /api/teams/delete": Example({"name": "t"}),
    "POST /api/hosts/declare": Example({"name": "h", "address": "10.0.0.2", "metadata": {"k#": "v"}}),
    "POST /api/hosts/end-maintenance": Example({"name": "h"}, is_refused=True),
    "POST /api/hosts/undeclare": Example({"name": "h"}, is_refused=True),
    "POST /api/members/change": Example({"id": "n1", "change": "lead"}),
    "POST /api/regions/export": Example({"name": "eu", "services": ["s#"], "force": True}),
    "POST /api/regions/import": Example({"region": "eu", "token": "t"}, is_refused=True),
    "POST /api/regions/*": Example({"name": "eu"}),
    "POST /api/failover": Example({"service_id": "$", "regions": [], **_BY}),
    "GET /api/why": Example(query="service=$&instance=i0"),
    "GET /api/traffic": Example(query="service=$"),
    "GET /api/history": Example(query="service=$"),
    "GET /api/outages": Example(query="service=$&orderly=true"),
    "GET /ui/*": Example(query="service=$&instance=i0&id=$&text=$"),
    "POST /ui/*": Example(is_refused=True),
    "* /": Example(is_refused=True),
    "* /ui": Example(is_refused=True),
    "POST /api/mirror/write": Example({"changes": [{"service_id": "$", "instance_id": "#", "lease_ttl_ms": 60_000}]}),
    "POST /api/apply": Example(
        {"set": "hostile", "objects": {"instances": [{"service_id": "$", "instance_id": "#", "url": "tcp://h:1"}]}}
    ),
    "GET /api/apply/definitions": Example(query="section=instances&prefix=$"),
    "GET /api/mirror/instances": Example(query="service=$"),
    # Coordination
    "POST /api/sessions/create": Example({"name": "$", "ttl_ms": 10_000}),
    "POST /api/sessions/renew": Example({"id": SESSION}),
    "GET /api/sessions/watch": Example(query=f"id={SESSION}&since=1&wait_ms=0"),
    "POST /api/sessions/close": Example({"id": "$"}),  # ``hostile_amplifiers`` closes one that exists
    "POST /api/instances/register": Example({"instance": {"service_id": "$", "instance_id": "manual-#"}}),
    "POST /api/instances/unregister": Example({"service_id": "$", "instance_id": "manual-#"}),
    "POST /api/lost-services/dismiss": Example({"service_ids": ["$"]}),
    "POST /api/locks/acquire": Example({"name": "$", "session": SESSION, "value": "dg=="}),
    "POST /api/locks/detach": Example({"name": "$", "session": SESSION}),
    "POST /api/locks/release": Example({"name": "$", "session": SESSION}),
    # After the release, because a hold that takes effect would end the session.
    "POST /api/locks/hold": Example({"name": "$", "session": SESSION, "hold_ms": 1000}),
    "POST /api/locks/revoke": Example({"name": "$"}),
    "POST /api/primaries/enable": Example({"service_id": "$"}),
    "POST /api/primaries/move": Example({"service_id": "$", "to": "i0"}, is_refused=True),
    "POST /api/primaries/disable": Example({"service_id": "$"}),
    "POST /api/keys/put": Example({"key": "$", "value": "dg==", "session": SESSION}),
    "POST /api/keys/transaction": Example({"operations": [{"op": "put", "key": "$/#", "value": "dg=="}]}),
    "POST /api/keys/delete": Example({"prefix": "$/"}),
    "POST /api/keys/undo": Example({"revision": 1, "prefix": "$/", "partial": True}, is_refused=True),
    "POST /api/keys/restore": Example({"prefix": "$/", "revision": 1}),
    "POST /api/keys/purge": Example({"key": "$", "force": True}),
    "GET /api/keys/version": Example(query="key=$&revision=1"),
    "GET /api/keys/quota": Example(query="after=$"),
    "GET /api/keys/preview-delete": Example(query="prefix=$"),
    "GET /api/keys/preview-restore": Example(query="prefix=$/&revision=1"),
    "GET /api/keys/preview-purge": Example(query="prefix=$/&force=true"),
    "GET /api/keys/preview-undo": Example(query="revision=1&prefix=$/", is_refused=True),
    "GET /api/keys": Example(query="prefix=$&separator=/"),
    "GET /api/keys/get": Example(query="key=$"),
    "GET /api/keys/watch": Example(query="since=1&wait_ms=0"),
    # Eureka
    "POST /eureka/apps/$": Example({"instance": _EUREKA_INSTANCE}),
    "PUT /eureka/*/status": Example(query="value=UP"),
    "PUT /eureka/*/metadata": Example(query="a=b"),
    "PUT /eureka/apps/$/$": Example(),
    "DELETE /eureka/*/status": Example(),
    "DELETE /eureka/apps/$/$": Example(),
    # Consul
    "PUT /v1/agent/service/register": Example(_CONSUL_SERVICE | {"Name": "$", "Checks": [{"TTL": "1h"}]}),
    "PUT /v1/agent/check/register": Example({"ID": "$", "Name": "$", "ServiceID": "$", "TTL": "1h", "Notes": "n"}),
    "PUT /v1/agent/check/update/$": Example({"Status": "passing", "Output": "o"}),
    "PUT /v1/agent/check/[pwf]*/$": Example(query="note=n"),
    "PUT /v1/agent/*maintenance*": Example(query="enable=false&reason=r"),
    "PUT /v1/agent/check/deregister/$": Example(),
    "PUT /v1/agent/service/deregister/$": Example(),
    "PUT /v1/catalog/register": Example(
        {"Node": "$", "Address": "127.0.0.2", "NodeMeta": {"a": "b"}, "Service": _CONSUL_SERVICE | {"Service": "$"}}
        | {"Checks": [{"CheckID": "c#", "Name": "c", "Status": "passing", "ServiceID": "$"}]}
    ),
    "PUT /v1/catalog/deregister": Example({"Node": "$", "CheckID": "c0"}),
    "GET /v1/health/state/$": Example(name="any"),
    "GET /v1/health/service/$": Example(query="filter=Service.ID+matches+i"),
    "PUT /v1/kv/$": Example({"value": "$"}, query="flags=1"),
    "DELETE /v1/kv/$": Example(query="cas=1"),
    "GET /v1/kv/$": Example(query="recurse"),
    "PUT /v1/session/create": Example({"Name": "$", "TTL": "10s", "NodeChecks": ["serfHealth"]}),
    "* /v1/session/[ri]*/$": Example(name=SESSION),
    "PUT /v1/session/destroy/$": Example(name="ffffffff-ffff-ffff-ffff-ffffffffffff"),
    "PUT /v1/txn": Example([{"KV": {"Verb": "set", "Key": "$/#", "Value": "dg=="}}]),
    "[!G]* /v1/$": Example(is_refused=True),
}
"""Examples, keyed by a glob pattern of method and route. The first match applies."""
