"""Sends each cached read twice, with and without the response cache, and requires the same response."""

from __future__ import annotations

import asyncio
import gzip
import re
from contextlib import contextmanager
from typing import NamedTuple

import orjson

from artemis.api.server.header_cache import CachedHeaders
from artemis.api.service.bounded_cache import BoundedCache


class Read(NamedTuple):
    target: str
    body: bytes = b""
    accept: str = "application/json"

    def __str__(self):
        return f"{self.target} {self.body.decode()} {self.accept}"


class StaleResponse(AssertionError):
    def __init__(self, read, caller, cached, fresh):
        super().__init__(f"{read} as {caller}\ncached: {cached}\nfresh:  {fresh}")
        self.read = read


def cached_reads(services, nodes=(), region=None, instance="a"):
    """Return sample reads for every route that uses the cache. ``region`` names an imported region to read too."""
    first = services[0]
    targets = [
        "/api/discovery/services",
        "/artemis/api/discovery/services.json",
        "/artemis/api/discovery/services.json?rule=none",
        *(
            f"/api/discovery/{view}{query}"
            for view in ("prometheus", "traefik")
            for query in (
                "",
                "?all=true",
                "?rule=none",
                "?region=local",
                "?zone=zone1",
                f"?services={first},{services[1]}",
            )
        ),
        # Request a linearizable delta, because a stale read may get one that is a second old.
        *("/eureka/apps", "/eureka/apps/delta?consistency=linearizable"),
        *(f"/eureka/{path}" for path in (f"vips/{first}", f"svips/{first}", f"instances/{instance}")),
        *(f"/v1/{path}" for path in ("catalog/services", "catalog/nodes", "health/state/any", "health/state/critical")),
        *(f"/v1/catalog/{path}?node-meta=rack:7" for path in ("services", "nodes")),
        *(f"/v1/{path}/{node}" for node in nodes for path in ("catalog/node", "catalog/node-services", "health/node")),
        *(
            f"/v1/kv/{query}"
            for query in ("?recurse", "?keys", "?keys&separator=/", "config/?recurse", "config/a", "old")
        ),
        *(f"/v1/health/service/{first}?{query}" for query in ("tag=blue", "rule=none", "filter=Service.Port==81")),
        "/v1/health/service/consul",
    ]
    if region is not None:
        targets += [
            f"/v1/{path}?dc={region}" for path in ("catalog/services", "catalog/nodes", f"health/service/{first}")
        ]
        targets += [f"/api/discovery/{path}?from={region}" for path in ("prometheus", "services")]
        targets += [f"/eureka/apps?regions={region}"]
    reads = [Read("/eureka/apps", accept="application/xml"), Read(f"/eureka/apps/{first}", accept="application/xml")]
    for names in (services, *([each] for each in services)):
        lookup = {"discoveryConfigs": [{"serviceId": each} for each in names]}
        reads.append(Read("/artemis/api/discovery/lookup.json", orjson.dumps(lookup)))
        reads.append(Read("/v3/discovery:endpoints", orjson.dumps({"resource_names": names})))
    for name in services:
        targets += [f"/v1/health/service/{name}", f"/v1/health/service/{name}?passing", f"/v1/health/checks/{name}"]
        targets += [f"/v1/catalog/service/{name}", f"/eureka/apps/{name}", f"/api/discovery/service?service_id={name}"]
    return [*map(Read, targets), *reads]


class Comparison:
    """Compares one application's cached and fresh responses. Repeated requests reuse their parsed headers."""

    def __init__(self, app, reads):
        self._app = app
        self._reads = reads
        self._heads = {}
        self.served = set()
        """The reads that have succeeded at least once."""

    async def run(self, secrets, encodings=("gzip", "identity")):
        """Compare every read for every caller. ``secrets`` maps caller names to bearer tokens."""
        cache = self._app.state.deps.responses
        for read in self._reads:
            for caller, secret in secrets.items():
                with _emptied(cache):
                    fresh = await self._send(read, headers_of(read, secret, "identity"))
                if fresh[0] == 200:
                    self.served.add(read)
                for encoding in encodings:
                    head = self._heads.setdefault(
                        (read, secret, encoding), CachedHeaders(headers_of(read, secret, encoding))
                    )
                    cached = await self._send(read, head)
                    if cached != fresh:
                        raise StaleResponse(read, caller, cached, fresh)

    async def _send(self, read, headers):
        path, _, query = read.target.partition("?")
        scope = {
            "type": "http",
            "http_version": "1.1",
            "scheme": "http",
            "method": "POST" if read.body else "GET",
            "path": path,
            "raw_path": path.encode(),
            "root_path": "",
            "query_string": query.encode(),
            "headers": headers,
            "client": ("127.0.0.1", 40_000),
            "server": ("node.test", 80),
        }
        unread, messages = [{"type": "http.request", "body": read.body}], []

        async def receive():
            return unread.pop() if unread else await asyncio.Future()

        async def send(message):
            messages.append(message)

        await self._app(scope, receive, send)
        start, *parts = messages
        body, received = b"".join(part.get("body", b"") for part in parts), dict(start["headers"])
        if received.pop(b"content-encoding", None):
            body = gzip.decompress(body)
        received.pop(b"content-length", None)
        return start["status"], received, re.sub(rb'"timestamp":[^,}]*', b"", body)


def headers_of(read, secret, encoding):
    headers = {"host": "node.test", "accept": read.accept, "accept-encoding": encoding}
    if secret:
        headers["authorization"] = f"Bearer {secret}"
    if read.body:
        headers |= {"content-type": "application/json", "content-length": str(len(read.body))}
    return [(name.encode(), value.encode()) for name, value in headers.items()]


@contextmanager
def _emptied(cache):
    """Within the block, the cache has no entries. It gets its former ones back afterwards."""
    kept = cache._bodies, cache._lists
    cache._bodies, cache._lists = (BoundedCache(0, lambda *_: 1) for _ in kept)
    try:
        yield
    finally:
        cache._bodies, cache._lists = kept
