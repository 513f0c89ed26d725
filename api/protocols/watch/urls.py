"""The routes of the watch: a long poll, which may be streamed, and a WebSocket at the same path."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from starlette.routing import BaseRoute, Mount

from artemis.api.http.routing import GET, SocketRoute
from artemis.api.protocols.common.routing import BARE, RouteSpec, api_mounts, dialects_at, prefixes
from artemis.api.protocols.components import Components
from artemis.api.protocols.dialects import Dialect
from artemis.api.protocols.dialects.java import JAVA
from artemis.api.protocols.dialects.snake import RUST, SNAKE
from artemis.api.protocols.watch.common import BatchEncoder
from artemis.api.protocols.watch.poll import WatchPoll
from artemis.api.protocols.watch.stream import WatchSocket
from artemis.api.service import operations


def routes(components: Components) -> Iterator[BaseRoute]:
    deps = components.deps
    encoders: dict[Dialect, BatchEncoder] = {dialect: BatchEncoder(deps, dialect) for dialect in (JAVA, SNAKE, RUST)}
    poll = RouteSpec(GET, "/watch", WatchPoll(deps, encoders).get, operations.WATCH, response="watch", fast=True)
    yield from api_mounts(deps, "", [poll])
    stream = WatchSocket(deps, encoders)
    for prefix in prefixes(deps.settings):
        handler = partial(stream.serve, dialects_at(prefix, BARE, deps.settings))
        yield Mount(f"{prefix}/api", routes=[SocketRoute("/watch", handler, operation=operations.WATCH)])
