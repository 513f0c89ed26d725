"""Node selection of the Java SDK (``java-client-and-push.md``, section 7.1).

A client's HTTP calls and WebSocket share the selected node and its ``available`` flag.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(slots=True)
class AddressContext:
    """One chosen node."""

    url: str
    created: float
    available: bool = True

    def mark_unavailable(self) -> None:
        self.available = False


class AddressManager:
    """The latest node list, and the node in use. Failures are not remembered, so a dead node may be picked again."""

    def __init__(self, domain_url: str, ttl_s: float, clock: Callable[[], float], choose: random.Random) -> None:
        self._domain_url = domain_url.rstrip("/")
        self._ttl_s = ttl_s
        self._clock = clock
        self._random = choose
        self._urls: list[str] = []
        self._context = self._new()

    @property
    def domain_url(self) -> str:
        return self._domain_url

    @property
    def urls(self) -> list[str]:
        return list(self._urls)

    def heard(self, answer: dict[str, object]) -> None:
        """Update the node list from an ``up-*-nodes.json`` response. A response without URLs is ignored."""
        nodes = answer.get("nodes")
        listed = [node.get("url") for node in nodes if isinstance(node, dict)] if isinstance(nodes, list) else []
        urls = list(dict.fromkeys(url.rstrip("/") for url in listed if isinstance(url, str) and url.strip()))
        if urls:
            self._urls = urls

    def get(self) -> AddressContext:
        if not self._context.available or self._clock() - self._context.created > self._ttl_s:
            self._context = self._new()
        return self._context

    def _new(self) -> AddressContext:
        return AddressContext(self._random.choice(self._urls) if self._urls else self._domain_url, self._clock())
