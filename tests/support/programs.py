"""Real programs that read the registry, started with the configuration that the manual shows.

What a page leaves to its reader is added here: where a program listens, and that it stays in the foreground.
"""

from __future__ import annotations

import contextlib
import re
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from jepsen_lite.cluster import HOST
from jepsen_lite.process import NodeProcess
from jepsen_lite.reaper import Reaper
from tests.support.environment import require
from tests.support.standard_cluster import StandardCluster

PAGE = Path(__file__).resolve().parents[2] / "docs" / "integrations.md"
CONSUL_PAGE = PAGE.with_name("consul.md")
EUREKA_PAGE = PAGE.with_name("eureka.md")
SPRING_RECIPES = {"Consul": ("Spring Cloud Consul", CONSUL_PAGE), "Eureka": ("Spring Cloud Netflix", EUREKA_PAGE)}
"""The section and the page of each registry's recipe for Spring."""
SETTLE_S = 30.0


def snippets(section: str, page: Path = PAGE) -> list[str]:
    """The indented or fenced configuration files in a section of the page, in order."""
    text = page.read_text("utf-8").partition(f"\n## {section}\n")[2].partition("\n## ")[0]
    found = re.findall(r"^```\w+\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    assert found, f"{page.name} shows no configuration under {section}"
    return found


@contextlib.contextmanager
def running(directory: Path, name: str, *arguments: str) -> Iterator[NodeProcess]:
    """Run the program ``name`` from ``PATH`` for the duration of the block. Skips the test if it is missing."""
    require(name)
    process = NodeProcess(name, [shutil.which(name), *arguments], directory / f"{name}.log", {})
    reaper = Reaper()
    process.start(reaper)
    try:
        yield process
    finally:
        process.strike()
        process.reap()
        reaper.close()


@dataclass(frozen=True, slots=True)
class Place:
    """Where a program runs, and the registry that it reads."""

    cluster: StandardCluster | None
    """None for a program that uses only DNS."""
    dns_port: int
    directory: Path
    port: int
    """The port on which the program listens."""

    def snippets(self, section: str, page: Path = PAGE) -> list[str]:
        """Return the configuration files in a section of ``page``, with this registry's addresses, CA and token."""
        found = [text.replace("8600", str(self.dns_port)) for text in snippets(section, page)]
        return found if self.cluster is None else list(map(self.cluster.adapt, found))

    def file(self, name: str, text: str) -> str:
        """Write a configuration file."""
        path = self.directory / name
        path.write_text(text)
        return str(path)


def prometheus(at: Place) -> list[str]:
    (config,) = at.snippets("Prometheus")
    often = config.replace("/prometheus\n", "/prometheus\n        refresh_interval: 1s\n")
    data, address = str(at.directory / "data"), f"{HOST}:{at.port}"
    file = at.file("prometheus.yml", often)
    return ["prometheus", "--config.file", file, "--storage.tsdb.path", data, "--web.listen-address", address]


def _traefik(at: Place, config: str) -> list[str]:
    quiet = "global: {checkNewVersion: false, sendAnonymousUsage: false}\n"
    entry = f"entryPoints:\n  web:\n    address: {HOST}:{at.port}\n"
    return ["traefik", "--configfile", at.file("traefik.yml", quiet + entry + config)]


def traefik(at: Place) -> list[str]:
    config, routers = at.snippets("Traefik")
    return _traefik(at, config.replace("routers.yml", at.file("routers.yml", routers)))


def traefik_as_consul(at: Place) -> list[str]:
    return _traefik(at, at.snippets("Traefik", CONSUL_PAGE)[0])


LISTENER = """
  listeners:
    - address: {{socket_address: {{address: {host}, port_value: {port}}}}}
      filter_chains:
        - filters:
            - name: envoy.filters.network.tcp_proxy
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
                stat_prefix: orders
                cluster: orders
"""


def envoy(at: Place) -> list[str]:
    (config,) = at.snippets("Envoy")
    listener = LISTENER.format(host=HOST, port=at.port)
    file = at.file("envoy.yml", config.replace("static_resources:\n", f"static_resources:{listener}"))
    return ["envoy", "-c", file, "--concurrency", "1", "--use-dynamic-base-id", "--log-level", "warn"]


def haproxy(at: Place) -> list[str]:
    backend = at.snippets("DNS")[0]
    times = "".join(f"    timeout {name} 5s\n" for name in ("connect", "client", "server"))
    frontend = f"frontend web\n    bind {HOST}:{at.port}\n    default_backend orders\n"
    return ["haproxy", "-db", "-f", at.file("haproxy.cfg", f"defaults\n    mode http\n{times}\n{backend}\n{frontend}")]


def nginx(at: Place) -> list[str]:
    upstream = at.snippets("DNS")[1]
    server = f"server {{ listen {HOST}:{at.port}; location / {{ proxy_pass http://orders; }} }}"
    return nginx_command(at.directory, f"{upstream}\n{server}")


def nginx_command(directory: Path, http: str) -> list[str]:
    """The command that runs nginx in ``directory``, with these directives in its ``http`` block."""
    folders = "".join(f"{name}_temp_path {name}; " for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    # Run a single process, because workers would outlive a killed master.
    process = "user root root; daemon off; master_process off; pid nginx.pid; events {}\n"
    config = directory / "nginx.conf"
    config.write_text(f"{process}http {{ access_log off; {folders}\n{http} }}\n", encoding="utf-8")
    return ["nginx", "-e", "stderr", "-p", str(directory), "-c", str(config)]


COMMANDS: dict[str, Callable[[Place], list[str]]] = {
    "Prometheus": prometheus,
    "Traefik": traefik,
    "Traefik as Consul": traefik_as_consul,
    "Envoy": envoy,
    "HAProxy": haproxy,
    "nginx": nginx,
}


def require_programs() -> None:
    """Skip the test if a program is missing. ``.ci/install`` installs them."""
    require("prometheus", "traefik", "envoy", "haproxy", "nginx")
