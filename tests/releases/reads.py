"""Every read route, console page and read command, with arguments that match the data of ``writes.py``.

Responses of a release and of this version are compared, so requests that a release lacks do no harm.
Contract and unit tests send the same requests to a node in their own process.
"""

import contextlib
import html
import json
import re
from pathlib import Path
from subprocess import CompletedProcess
from urllib.parse import urljoin

import httpx
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from tests.releases.installation import CONTEXT
from tests.releases.writes import camel, instance, key

PREFIXES = ("", "/artemis", CONTEXT)
SERVICES = ("billing", "orders")
PAGES_MAX = 400


def registry_reads(service):
    """Yield (path below ``/api/``, body or None for GET) for reads of replicated data."""
    place = {"region_id": "local", "zone_id": "z1"}
    config = {"service_id": service, **place}
    yield f"discovery/service?service_id={service}", None
    yield f"discovery/service?serviceId={service}", None
    yield "discovery/service", {"discovery_config": config}
    yield "discovery/service", {"discoveryConfig": camel(config)}
    yield "discovery/lookup", {"discovery_configs": [config]}
    yield "discovery/lookup", {"discoveryConfigs": [camel(config)]}
    yield "discovery/services", None
    yield "discovery/services", place
    yield "discovery/services", camel(place)
    yield "replication/registry/services?regionId=local", None
    yield "replication/registry/services", camel(place)
    yield "discovery/prometheus", None
    yield "discovery/traefik", None
    yield "traffic", None
    yield f"traffic?service={service}", None
    yield "tokens", None
    yield "issuers", None
    yield f"teams?name={service}", None
    yield "hosts", None
    yield "failover", None
    yield f"discovery/service?service_id={service}-elected", None
    yield f"checks?service={service}-checked", None
    for name in ("checked", "ruled", "remote", f"remote@from-{service}", "native-eureka", "native-consul"):
        yield f"discovery/service?service_id={service}-{name}", None

    instance_key = {"instanceKey": camel(key(service, "out"))}
    server_key = {"serverKey": {"regionId": "local", "serverId": "127.0.1.1"}}
    zone_key = {"zoneKey": {"regionId": "local", "serviceId": service, "zoneId": "z2"}}
    management = {
        "instance-operations": instance_key,
        "instance-down": {"instance": camel(instance(service, "out"))},
        "server-operations": server_key,
        "server-down": server_key,
        "service": {"serviceId": service},
        "zone/get-zone-operations": zone_key,
        "zone/is-zone-down": zone_key,
        "group/get-group-tags": {"groupId": 2},
        "group/get-group-operations": {"groupId": 3},
    }
    yield from ((f"management/{path}", body) for path, body in management.items())
    for path in ("all-instance-operations", "all-server-operations", "services"):
        yield f"management/{path}", None
        yield f"management/{path}", {}
    for rows in ("groups", "route-rules", "route-rule-groups"):
        yield f"management/group/get-{rows}", {}
        yield f"management/group/get-all-{rows}", {}
    for rows in ("all-group-tags", "all-group-operations", "group-instances", "service-instances"):
        yield f"management/group/get-{rows}", {}
    for rows in ("all-zone-operations", "zone-operations-list"):
        yield f"management/zone/get-{rows}", {}
    operations = (f"{target}-operation" for target in ("instance", "server", "zone", "group"))
    for log in (*operations, "group", "route-rule", "route-rule-group", "group-instance", "service-instance"):
        yield f"management/log/{log}-logs", {}


def native_reads(service):
    """Yield (path, None) for reads of what only Eureka or Consul clients know."""
    yield f"/eureka/apps/{service}-native-eureka", None
    yield f"/v1/health/service/{service}-native-consul", None
    yield f"/v1/health/service/{service}-remote@from-{service}", None


def key_reads(service):
    """Yield (path, None) for reads of keys. These routes have no spelling with ``.json``."""
    yield f"/api/keys?prefix={service}/", None
    yield f"/api/keys/get?key={service}/plain", None


def status_reads(service):
    """Yield (path below ``/api/``, body or None for GET) for reads whose values depend on the node or the time."""
    for path in ("node", "cluster", "leases", "legacy-leases", "config", "deployment"):
        yield f"status/{path}", None
        yield f"status/{path}", {}
    for path in ("listeners", "readers", "report", "debug", "websocket/connection", "message/connections"):
        yield f"status/{path}", None
    yield "whoami", None
    for path in ("up-registry-nodes", "up-discovery-nodes"):
        yield f"cluster/{path}", None
        yield f"cluster/{path}", {"region_id": "local", "zone_id": "z1"}
        yield f"cluster/{path}", {"regionId": "local", "zoneId": "z1"}
    yield "cluster/prometheus", None
    yield "discovery/services-delta", {"region_id": "local", "zone_id": "z1", "since_timestamp": 1}
    yield "discovery/services-delta", {"regionId": "local", "zoneId": "z1", "version": 1}
    yield f"watch?since=1&services={service}&wait=0", None
    yield "watch?since=now&wait=0", None
    for path in ("services", "services?trouble=true", "instances", f"instances?service={service}", "history"):
        yield path, None
    for path in ("machines", "regions", f"lost-services?text={service}"):
        yield path, None
    yield f"history?service={service}", None
    yield f"history/availability?service={service}", None
    yield f"outages?service={service}&orderly=true", None
    yield "why?ip=127.0.1.1", None
    yield f"why?service={service}-crashed&instance=crashed", None
    for name in ("plain", "changed", "down", "gone", "expired", "out", "on-machine", "in-zone", "in-group", "never"):
        yield f"history?service={service}&instance={name}", None
        yield f"why?service={service}&instance={name}", None


def other_reads(service):
    """Yield (path, body or None for GET) for probes, coordination and the protocols of other programs."""
    app = f"{service}-eureka"
    eureka = ("apps", "apps/delta", f"apps/{app}", f"apps/{app}/kept", "instances/kept")
    for path in (*eureka, f"vips/{service}", f"svips/{service}"):
        yield f"/eureka/{path}", None
        yield f"/eureka/v2/{path}", None
    for path in ("catalog/service", "health/service", "health/checks"):
        yield f"/v1/{path}/{service}", None
        yield f"/v1/{path}/{service}-consul", None
    for path in ("services", "nodes", "datacenters"):
        yield f"/v1/catalog/{path}", None
    for path in ("health/state/any", "agent/self", "status/leader", "status/peers", "kv/config"):
        yield f"/v1/{path}", None
    for path in ("sessions", "locks", "locks/history", "primaries", "keys/history", "keys/watch?since=now&wait_ms=0"):
        yield f"/api/{path}", None
    yield "/api/keys/quota", None
    for section in ("instances", "rules", "keys"):
        yield f"/api/apply/definitions?section={section}&prefix={service}", None
    yield "/v3/discovery:endpoints", {"resource_names": [service]}
    for path in ("health", "livez", "readyz", "readyz?verbose", "openapi.html", "api/snapshot"):
        yield f"/{path}", None


def spellings(path, prefixes):
    """Yield a path below ``/api/`` with each prefix, with and without ``.json``."""
    route, mark, query = path.partition("?")
    for prefix in prefixes:
        for suffix in ("", ".json"):
            yield f"{prefix}/api/{route}{suffix}{mark}{query}"


def fetch(node, requests):
    responses = {}
    headers = {"accept": "application/json, */*"}
    for path, body in requests:
        label = f"GET {path}" if body is None else f"POST {path} {','.join(body)}".strip()
        if label not in responses:
            responses[label] = node.http.request(label.split()[0], path, json=body, headers=headers)
            if responses[label].is_server_error:
                # uvicorn closes the connection after an exception. Use it up, so that the 500 is what gets reported.
                with contextlib.suppress(httpx.TransportError):
                    node.http.get("/livez")
    return responses


def api_requests(reads, prefixes):
    for service in SERVICES:
        for path, body in reads(service):
            # The fragment is not sent. It tells requests apart that name the service only in the body.
            fragment = f"#{service}" if service in str(body) else ""
            yield from ((spelling + fragment, body) for spelling in spellings(path, prefixes))


def read_registry(node, prefixes=PREFIXES):
    natives = (request for service in SERVICES for request in (*native_reads(service), *key_reads(service)))
    return fetch(node, [*api_requests(registry_reads, prefixes), *natives])


def status_reads_with_whole_history(service):
    """A node adds events when it starts, so two versions would have different ones on the history's default page."""
    for path, body in status_reads(service):
        yield "history?limit=1000" if path == "history" else path, body


def read_status(node, prefixes=PREFIXES):
    others = (request for service in SERVICES for request in other_reads(service))
    return fetch(node, [*api_requests(status_reads_with_whole_history, prefixes), *others])


def read_openapi_routes(node):
    """Request each GET route of the node's OpenAPI document, so that routes missing above are covered too."""
    paths = node.http.get("/openapi.json").json()["paths"]
    return fetch(node, [(path, None) for path, item in paths.items() if "get" in item and "{" not in path])


def read_console(node, *, follow_links=True):
    """Request the console's pages, and follow their links."""
    pages = ("", "services", "find?text=127", "history", "traffic", "listeners", "members", "tokens", "why")
    waiting = [f"/ui/{page}" for page in pages]
    for service in SERVICES:
        waiting += [f"/ui/service?id={service}", f"/ui/history?service={service}"]
        waiting += [f"/ui/why?service={service}&instance={name}" for name in ("gone", "expired", "out")]
    node.http.post("/ui/log-in", data={"token": node.token}, headers={"origin": node.url})
    responses = fetch(node, [(path, None) for path in waiting])
    linked = {}
    links = [link for response in responses.values() for link in page_links(response)]
    while follow_links and links and len(linked) < PAGES_MAX:
        link = links.pop(0)
        if f"GET {link}" not in linked and not re.search(r"fleet|silent", link):
            linked[f"GET {link}"] = response = node.http.get(link)
            links += page_links(response)
    return responses, linked


def page_links(response):
    links = [urljoin("/ui/", html.unescape(link)) for link in re.findall(r'href="([^"#]+)', response.text)]
    return [link for link in links if link.startswith("/ui/")]


def open_sockets(node):
    """Return the WebSocket paths that accept a connection."""
    java = ("registry/heartbeat", "discovery/instance-change", "discovery/all-instance-change")
    paths = ["/ws", *(f"{prefix}/api/watch" for prefix in PREFIXES)]
    paths += [f"{prefix}/{root}/{path}" for prefix in PREFIXES for root in ("ws", "websocket") for path in java]
    accepted = set()
    for path in paths:
        try:
            with connect(node.url.replace("http", "ws") + path, proxy=None, open_timeout=60, close_timeout=0):
                accepted.add(path)
        except InvalidStatus:
            continue
    return accepted


COMMANDS = (
    "status",
    "services",
    "instances orders",
    "find 127.0.1",
    "describe billing",
    "describe orders out",
    "history --limit 1000",
    "history billing gone",
    "outages --orderly --limit 1000",
    "why orders expired",
    "traffic",
    "listeners",
    "listeners --readers",
    "wait orders --count 1",
    "member list",
    "token list",
    "machines",
    "checks",
    "region list",
    "failover list",
)


def is_supported(installation, line):
    """Whether a version has the command and the flags of ``line``."""
    command, *arguments = line.split()
    flags = [word for word in arguments if word.startswith("--")]
    return installation.has_command(command) and all(installation.has_flag(command, flag) for flag in flags)


def run_commands(node, installation, *options):
    """Run the read commands of ``installation`` against a node."""
    commands = [command for command in COMMANDS if is_supported(installation, command)]
    lines = [" ".join((command, "--timeout=60s", *options)) for command in commands]
    done = installation.run("python", Path(__file__).with_name("command_runner.py"), *lines, **node.cli_environment)
    assert done.returncode == 0, done.stderr
    results = zip(commands, json.loads(done.stdout), strict=True)
    return {command: CompletedProcess(command, *result) for command, result in results}
