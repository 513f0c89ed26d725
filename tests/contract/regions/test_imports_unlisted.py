"""Without a policy, a link changes no response to a request that does not name its region (``docs/regions.md``)."""

import asyncio
import re

import orjson
import pytest

from artemis.api.http.routing import ApiRoute, walk
from tests.releases import reads
from tests.support.http import ADMIN
from tests.support.linked_node import LinkedNode, at
from tests.support.regions import put

IMPORTED = re.compile(r"@eu|10\.2\.0\.|stock", re.IGNORECASE)
REVISIONS = re.compile(r'("(?:revision|version)": ?)\d+')
ABOUT_THE_NODE = re.compile(r"/(status/(node|cluster|report|debug|readers)|regions|snapshot|metrics|readyz|ui/)")
"""These describe the links, the log or the clients. They must list no import, but may change."""
BY_HAND = (
    "/api/why?service=orders&instance=db-1",
    "/api/why?ip=10.1.0.1",
    "/api/why?service=stok",
    "/api/instances?text=db",
    "/api/history?instance=db-1",
    "/api/watch?since=0&wait=0",
    "/api/discovery/prometheus?all=true&region=eu",
    "/api/discovery/services?region_id=eu",
    "/api/status/leases?appIds=orders",
    "/eureka/instances/db-2@eu",
    "/v1/catalog/node/10.2.0.1",
    "/v1/health/node/10.2.0.1",
    "/metrics",
    "/ui/services",
    "/ui/find?text=db",
    "/ui/history",
)


def read_routes(app):
    """Yield a request for each route that is not a write, with ``orders`` for each parameter of its path."""
    for pattern, route in walk(app.routes):
        if isinstance(route, ApiRoute) and not route.operation.writes:
            path = re.sub(r"\{.*?\}", "orders", pattern)
            if not path.endswith("/") and path.startswith("/artemis") == path.endswith(".json"):
                yield path, None if "GET" in route.methods else {}


def all_reads(app):
    below_api = [*reads.registry_reads("orders"), *reads.status_reads("orders")]
    in_this_region = orjson.loads(orjson.dumps(below_api).replace(b"local", b"lab"))
    with_arguments = [(f"/api/{path}", body) for path, body in in_this_region]
    by_hand = [(path, None) for path in BY_HAND]
    return [*read_routes(app), *with_arguments, *reads.other_reads("orders"), *by_hand]


async def fetch_all(linked, requests):
    headers = {**ADMIN, "accept": "application/json, */*", "content-type": "application/json"}
    return [
        await linked.api.sending("GET", path, content=None, headers=headers)
        if body is None
        else await linked.api.sending("POST", path, content=orjson.dumps(body), headers=headers)
        for path, body in requests
    ]


def comparable(response):
    headers = {name: value for name, value in response.headers.items() if name.startswith("x-")}
    headers.pop("x-artemis-revision", None)
    return response.status_code, headers, REVISIONS.sub(r"\1", response.text)


@pytest.mark.slow
def test_no_read_route_lists_an_import_or_changes_with_a_link():
    alone, linked = LinkedNode(), LinkedNode()
    for each in (alone, linked):
        each.add(at("lab", "orders"), at("lab", "billing", 3))
    linked.link("eu")
    # One import has the labels and the address of a local instance, so that no filter keeps it out by chance.
    twin = at("lab", "orders", url="http://10.2.0.9/")
    linked.batch("eu", put(at("eu", "orders"), at("eu", "stock", 2), at("eu", "stock", 3), twin))
    linked.remove(at("eu", "stock", 3))
    requests = all_reads(alone.api.app)
    assert len(requests) > 250

    without, with_link = (asyncio.run(fetch_all(each, requests)) for each in (alone, linked))
    listing, changed = [], []
    for (path, _), before, after in zip(requests, without, with_link, strict=True):
        # As in Consul, a session id that is no UUID gets 500.
        assert after.status_code not in (500, 502) or after.text.startswith("failed session lookup"), path
        if "/snapshot" not in path and IMPORTED.findall(after.text) != IMPORTED.findall(before.text):
            listing.append(path)
        names_regions = "datacenters" in path or "agent/self" in path
        if not ABOUT_THE_NODE.search(path) and not names_regions and comparable(before) != comparable(after):
            changed.append((path, comparable(before), comparable(after)))
    assert (listing, changed) == ([], [])
    assert sum("db-1" in response.text for response in with_link) > 30, "too few requests were understood"
