"""No proxy that the manual or ``configs/`` puts in front of a node ends a request that the node still holds.

The recipes of Envoy and Traefik, and those that resolve SRV records, make the proxy a client of Artemis.
"""

from __future__ import annotations

import re
import tomllib

import pytest

from artemis.api.config.settings import HttpSettings
from artemis.api.console.live import KEEPALIVE_S
from artemis.api.protocols.admin.export import WAIT_MS_MAX as EXPORT_WAIT_MS_MAX
from artemis.api.server.socket_protocol import PING_S
from artemis.checks.definitions import TIMEOUT_MS_MAX as PROBE_MS_MAX
from artemis.client.discovery.watch_cursor import WAIT_S_MAX as CLIENT_WAIT_S_MAX
from tests.support.paths import ROOT

SETTINGS = HttpSettings()
REQUEST_S = SETTINGS.request_timeout_ms_max / 1000
CONSOLE_S = max(REQUEST_S + PROBE_MS_MAX / 1000, KEEPALIVE_S)  # "Probe now", and live updates
ANY_CLIENT_S = max(
    CONSOLE_S,
    REQUEST_S + SETTINGS.watch_wait_ms_max / 1000,  # watches, locks and blocking queries may wait for a leader first
    REQUEST_S + EXPORT_WAIT_MS_MAX / 1000,
    CLIENT_WAIT_S_MAX,  # between the lines of a streamed watch
    PING_S * 1.25,  # WebSockets, with jitter
    600 * 17 / 16,  # Consul's own maximum with its jitter, which its clients allow for
)

LONGEST_WAIT_S = {
    ("docs/load-balancers.md", "haproxy"): ANY_CLIENT_S,
    ("docs/migration.md", "haproxy"): ANY_CLIENT_S,
    ("docs/console.md", "nginx"): ANY_CLIENT_S,  # it forwards the API too
    ("configs/oauth2-proxy.cfg", "oauth2-proxy"): CONSOLE_S,
}
FORWARDS = {
    "haproxy": r"^ +server \w+ \S+:\d+",
    "nginx": r"(proxy|grpc)_pass ",
    "oauth2-proxy": r"^upstreams =",
    "envoy": r"route:\s+\{?cluster: artemis",
    "traefik": r"loadBalancer:",
    "ingress": r"^kind: (Ingress|HTTPRoute|GRPCRoute)",
}
"""What each proxy's configuration has if it forwards requests to fixed addresses."""


def seconds(duration: str) -> float:
    return int(duration[:-1]) * {"s": 1, "m": 60, "h": 3600}[duration[-1]]


def timeout_s(proxy: str, text: str) -> float:
    """The shortest silence after which the proxy gives up, with its default where the recipe sets none."""
    if proxy == "haproxy":
        return min(map(seconds, re.findall(r"timeout (?:client|server|tunnel) (\w+)", text)))
    if proxy == "nginx":
        return min(map(seconds, re.findall(r"proxy_read_timeout (\w+)", text)), default=60)
    return seconds(tomllib.loads(text).get("upstream_timeout", "30s"))


@pytest.mark.parametrize(("path", "proxy"), LONGEST_WAIT_S)
def test_a_recipe_outlasts_the_longest_wait_of_its_clients(path: str, proxy: str) -> None:
    assert timeout_s(proxy, (ROOT / path).read_text("utf-8")) > LONGEST_WAIT_S[path, proxy]


def test_the_advice_for_nginx_outlasts_every_client() -> None:
    assert timeout_s("nginx", (ROOT / "docs/load-balancers.md").read_text("utf-8")) > ANY_CLIENT_S


def test_every_recipe_is_checked() -> None:
    found = set()
    for path in (*ROOT.glob("docs/**/*.md"), *ROOT.glob("configs/**/*.*")):
        text = path.read_text("utf-8")
        name = path.relative_to(ROOT).as_posix()
        found |= {(name, proxy) for proxy, pattern in FORWARDS.items() if re.search(pattern, text, re.MULTILINE)}
    assert found == LONGEST_WAIT_S.keys()
