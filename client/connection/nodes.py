"""Node selection and failover. No IO: the caller passes time and randomness."""

from __future__ import annotations

import math
import random
import re
from base64 import b64encode
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from urllib.parse import unquote_to_bytes, urlsplit, urlunsplit

from artemis.common.backoff import doubled
from artemis.errors import InvalidInput

AVOID_BASE_S = 1.0
"""A node is avoided for up to this many seconds after its first failure. Each further failure doubles the time."""
AVOID_S_MAX = 30.0
DISCOVERY_BELOW_NODES = 3
"""A client configured with fewer nodes discovers the others from the cluster."""
DISCOVERY_INTERVAL_S = 60.0
DISCOVERY_RETRY_S = 5.0
DISCOVERED_MAX = 50
DEFAULT_PORT = 8080


@dataclass(slots=True)
class _NodeHealth:
    failures: int = 0
    failed_at: float = -math.inf
    backoff_s: float = 0.0


class NodeSelector:
    """Sticks to one node while it works, and backs off from nodes that fail.

    Sticking reuses the connection and makes session reads cheap, because the node that handled a write has applied it.
    The first node is random, so that clients spread over the cluster.
    """

    def __init__(self, nodes: Sequence[str], rng: random.Random) -> None:
        configured = dict(map(_parse_node_url, nodes))
        self._credentials = next(filter(None, configured.values()), {})
        """The first credentials found in a configured URL. They are also sent to discovered nodes."""
        self._configured = configured
        self._order = list(configured)
        self._discover_at = -math.inf if len(configured) < DISCOVERY_BELOW_NODES else math.inf
        if not self._order:
            raise InvalidInput("nodes", "must contain at least one URL such as http://127.0.0.1:8081")
        rng.shuffle(self._order)
        self._rng = rng
        self._health = {node: _NodeHealth() for node in self._order}
        self._current = 0

    @property
    def nodes(self) -> tuple[str, ...]:
        """The URLs in the order in which they are tried."""
        return tuple(self._order)

    @property
    def all_have_failed(self) -> bool:
        """Whether the last attempt at every node has failed."""
        return all(health.failures for health in self._health.values())

    def credentials(self, node: str) -> Mapping[str, str]:
        """Return the authorization header for the ``user:password@`` part of the node's URL, if any."""
        return self._configured.get(node, self._credentials)

    def discovery_is_due(self, now: float) -> bool:
        """Return True once per interval if the client was configured with only some of the nodes."""
        if now < self._discover_at:
            return False
        self._discover_at = now + DISCOVERY_INTERVAL_S
        return True

    def disable_discovery(self) -> None:
        """Use only the configured nodes."""
        self._discover_at = math.inf

    def discovery_failed(self, now: float) -> None:
        """Try again soon if no other node is known, because the client then depends on the configured ones."""
        if len(self._order) == len(self._configured):
            self._discover_at = now + DISCOVERY_RETRY_S

    def set_discovered(self, urls: Iterable[str]) -> None:
        """Replace the discovered nodes with ``urls``. Configured nodes stay.

        URLs of another scheme are ignored, so a TLS client is never downgraded.
        """
        scheme = self._order[0].partition(":")[0]
        discovered = [url.rstrip("/") for url in urls if url.startswith(f"{scheme}://")]
        current = self._order[self._current]
        wanted = dict.fromkeys([*self._configured, *discovered[:DISCOVERED_MAX]])
        order = [node for node in self._order if node in wanted or node == current]
        order += [node for node in wanted if node not in order]
        health = {node: self._health.get(node) or _NodeHealth() for node in order}
        position = order.index(current)
        # Keep these assignments free of function calls, so that no other thread can run and fork between them.
        self._order = order
        self._health = health
        self._current = position

    def pick(self, now: float, avoid: Container[str] = (), backoff_s_max: float = math.inf) -> str:
        """Return the current node while it works, otherwise the next one without a recent failure.

        If all have failed, return the one whose backoff ends first: refusing to pick would turn three brief failures
        into an outage. If several backoffs have ended, return the node that failed longest ago. Nodes in ``avoid`` are
        the last resort.
        """
        count = len(self._order)

        def preference(position: int) -> tuple[bool, bool, float, float, int]:
            node = self._order[position]
            health = self._health[node]
            usable_at = max(now, health.failed_at + min(health.backoff_s, backoff_s_max))
            return node in avoid, health.failures > 0, usable_at, health.failed_at, (position - self._current) % count

        self._current = min(range(count), key=preference)
        return self._order[self._current]

    def move(self, node: str, url: str) -> None:
        """Leave ``node``, which has more than its share of clients, for the member that advertises ``url``.

        Only configured nodes are candidates: behind a load balancer, the advertised URLs may be unreachable. If ``url``
        is not one of them, the member may be configured under another name, so a random one is chosen.
        """
        others = [each for each in self._configured if each != node]
        if not others or node != self._order[self._current]:
            return
        target = url.rstrip("/")
        if target not in others:
            target = self._rng.choice(others)
        # Forget the target's earlier failures, or ``pick`` would move away from it again.
        self._health[target] = _NodeHealth()
        self._current = self._order.index(target)

    def succeeded(self, node: str) -> None:
        """Reset the backoff of ``node``."""
        if node in self._health:
            self._health[node] = _NodeHealth()

    def failed(self, node: str, now: float) -> None:
        """Back off from ``node`` for a jittered time that doubles with each failure."""
        health = self._health.get(node) or _NodeHealth()  # the node may have left the cluster
        ceiling_s = doubled(AVOID_BASE_S, AVOID_S_MAX, times=health.failures)
        health.failures += 1
        health.failed_at, health.backoff_s = now, self._rng.uniform(ceiling_s / 2, ceiling_s)


def split_nodes(lists: Iterable[str]) -> list[str]:
    """Return the nodes in comma-separated lists, such as the values of ``--server``."""
    return [node.strip() for text in lists for node in text.split(",") if node.strip()]


def node_urls(nodes: Iterable[str], *, tls: bool) -> list[str]:
    """Complete each ``HOST:PORT`` or ``HOST`` to a URL, with https if ``tls`` is set. Raises ``InvalidInput``."""
    if isinstance(nodes, str) or not isinstance(nodes, Iterable):
        raise InvalidInput("nodes", f"must be a list of URLs, not {redact_credentials(repr(nodes))}")
    urls = []
    for node in nodes:
        if not isinstance(node, str):
            raise InvalidInput("nodes", f"must be a list of URLs, not of {type(node).__name__}")
        if "://" in node:
            urls.append(node)
            continue
        address, slash, path = node.partition("/")
        port = "" if ":" in address.rpartition("]")[2] else f":{DEFAULT_PORT}"
        urls.append(f"{'https' if tls else 'http'}://{address}{port}{slash}{path}")
    return urls


def _parse_node_url(node: str) -> tuple[str, Mapping[str, str]]:
    """Split a node's URL into ``http(s)://host[:port][/prefix]`` and the authorization header for its credentials."""
    try:
        parts = urlsplit(node)
        port_is_valid = parts.port is None or parts.port > 0
    except ValueError:
        port_is_valid = False
    if not port_is_valid or parts.scheme not in ("http", "https") or not parts.hostname or parts.query or " " in node:
        shown = redact_credentials(repr(node))
        raise InvalidInput("nodes", f"{shown} is not a URL such as http://127.0.0.1:8081")
    userinfo, at, netloc = parts.netloc.rpartition("@")
    url = urlunsplit((parts.scheme, netloc, parts.path.rstrip("/"), "", ""))
    user, _, password = userinfo.partition(":")
    encoded = b64encode(unquote_to_bytes(user) + b":" + unquote_to_bytes(password)).decode()
    return url, {"authorization": f"Basic {encoded}"} if at else {}


def redact_credentials(text: str) -> str:
    """Remove from ``text`` anything that could be a password in a URL."""
    return re.sub(r".*@", "…@", text, flags=re.DOTALL)
