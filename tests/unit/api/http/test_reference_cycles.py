"""No request leaves a reference cycle, whether it succeeds or fails. A cycle keeps the request's body in memory."""

import asyncio
import re
from functools import cache

import orjson
import pytest

from artemis.api.console.pages import PAGES
from artemis.api.console.site import FORMS
from artemis.api.http.routing import ApiRoute, ProtectedRoute, walk
from tests.releases import reads
from tests.support.cycles import cyclic_garbage
from tests.support.sample_site import HEADERS, Site
from tests.support.sample_writes import HOLDER, WRITES, Write

READS = [
    *("/", "/metrics", "/openapi.json", "/api/export", "/api/mirror/instances", "/api/issuers", "/api/whoami"),
    "/metrics/services",
    "/api/replication/registry/services.json?regionId=local",
    f"/api/sessions/watch?id={HOLDER}&since=0&wait_ms=0",
    *("/api/keys/version?key=old&revision=3", "/api/keys/preview-undo?revision=2", "/api/keys/preview-delete?key=old"),
    *("/api/keys/preview-restore?prefix=old&revision=2", "/api/keys/preview-purge?key=old", "/api/keys/quota"),
    *("/eureka/apps/SHOP/a", "/eureka/instances/a"),
    *(f"/v1/agent/{path}" for path in ("checks", "members", "services", "service/one")),
    "/v1/agent/health/service/id/one",
    *(f"/v1/{path}/external" for path in ("catalog/node", "catalog/node-services", "health/node", "session/node")),
    *("/v1/kv/config?recurse", "/v1/session/list", f"/v1/session/info/{HOLDER}"),
]
"""Requests for the routes that neither ``WRITES`` nor the reads of the release tests reach with success."""
ONLY_REFUSED = [
    Write("GET", "/v1/unsupported"),
    Write("GET", "/v1/agent/health/service/name/web"),  # 503, because an instance is in maintenance
    Write("POST", "/api/members/change", {}),
    Write("POST", "/api/status/reload", {}),
]
"""Requests that need not succeed: they never do, or only in a real node process."""

site = cache(Site)


def samples():
    found = [(f"/api/{path}", body) for path, body in (*reads.registry_reads("orders"), *reads.status_reads("orders"))]
    found += [(f"{path}.json", body) for path, body in found if "?" not in path]
    found.append(("/api/checks/run", {"service_id": "orders", "instance_id": "c"}))
    found += [(path, None) for path in READS]
    found += [*reads.key_reads("config"), *reads.other_reads("orders")]
    found += [(f"/ui/{page}?id=orders&service=orders&instance=a", None) for page in (*PAGES, *FORMS)]
    return [*WRITES, *ONLY_REFUSED, *(Write("GET" if body is None else "POST", path, body) for path, body in found)]


async def call(request, content, headers, *, disconnect=False):
    """Call the application directly, because httpx has cycles of its own. Returns the status."""
    path, _, query = request.path.partition("?")
    headers = {"host": "node.test", "content-type": "application/json", "accept": "application/json, */*", **headers}
    scope = {
        "type": "http",
        "http_version": "1.1",
        "scheme": "http",
        "method": request.method,
        "path": path,
        "raw_path": path.encode(),
        "query_string": query.encode(),
        "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
        "client": ("127.0.0.1", 1),
        "server": ("127.0.0.1", 2),
    }
    incoming = asyncio.Queue()
    incoming.put_nowait({"type": "http.request", "body": content, "more_body": disconnect})
    if disconnect:
        incoming.put_nowait({"type": "http.disconnect"})
    statuses = [None]

    async def send(message):
        if "status" in message:
            statuses.append(message["status"])
        else:
            incoming.put_nowait({"type": "http.disconnect"})  # ends an endless stream

    await site().api.app(scope, incoming.get, send)
    return statuses[-1]


async def send_variants(request):
    """Send a request in every way in which it can fail, and as it is. Returns the status of the latter."""
    content = b"" if request.body is None else orjson.dumps(request.body)
    headers = HEADERS
    if request.path == "/api/export":
        headers = {"authorization": f"Bearer {site().export_token}"}
    with_id = {**headers, "x-artemis-request-id": "r1"}
    for fault in ("refused", "dropped", "expired"):
        site().plan_fault(fault)
        await call(request, content, headers)
    site().plan_fault(None)
    status = await call(request, content, with_id)
    await call(request, content, with_id)  # a retry
    await call(request, content, headers)  # what it creates exists, and what it deletes is gone
    for invalid in (b"{", b"{}", b"[7]", b'{"unknown": 1}', re.sub(rb':"[^"]*"', b':""', content)):
        await call(request, invalid, headers)
    await call(request, content, {"authorization": "Bearer unknown"})
    await call(request, content, {**headers, "if-match": '"999"'})
    await call(request, content, headers, disconnect=True)
    await call(request._replace(method="PATCH"), content, headers)
    site().cluster.leader_id = None
    await call(request, content, {**headers, "x-artemis-timeout-ms": "10"})
    site().cluster.leader_id = "n1"
    return status


def run(requests):
    """Return the status of each request, and the garbage of those that leave any."""
    statuses = []
    leaks = {}
    site().cluster.cluster_id = "c1"  # exports need one
    with asyncio.Runner() as runner, cyclic_garbage() as collect:
        for request in requests:
            # Garbage of the first round alone comes from an import or a cache, and does not add up.
            for _ in range(2):
                site().reset()
                collect()
                status = runner.run(send_variants(request))
                if not (garbage := collect()):
                    break
            else:
                leaks[str(request)] = garbage
            statuses.append(status)
    return statuses, leaks


def test_consul_transactions_and_registrations_leave_no_cycle():
    statuses, leaks = run(each for each in WRITES if each.path in ("/v1/txn", "/v1/agent/service/register"))
    assert statuses == [200, 200, 200]
    assert not leaks


@pytest.mark.slow
def test_no_route_leaves_a_cycle():
    requests = samples()
    statuses, leaks = run(requests)

    served = [request for request, status in zip(requests, statuses, strict=True) if status < 400]
    served += ONLY_REFUSED
    missing = set()
    for path, route in walk(site().api.app.routes):
        # The tests of the server cover WebSockets, with real connections.
        if isinstance(route, ApiRoute | ProtectedRoute):
            pattern = re.compile(re.sub(r"\{\w+\}", "[^/]*", usual_spelling(path)))
            paths = [each.path for each in served if not route.methods or each.method in route.methods]
            if not any(pattern.fullmatch(usual_spelling(each)) for each in paths):
                missing.add(f"{min(route.methods or ['GET'])} {usual_spelling(path)} ({route.operation.name})")
    assert not leaks
    assert not missing, "add a request that succeeds to READS, or to tests/support/sample_writes.py"


def usual_spelling(path):
    path = path.partition("?")[0].removeprefix("/artemis").replace("/eureka/v2/", "/eureka/")
    return path.removesuffix("/").removesuffix(".json")
