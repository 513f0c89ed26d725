"""The callers of the guide's table, configured with the manual's recipes.

Each is a function that sends one request and returns the port of the instance that served it. None adds a retry.
"""

import itertools
import shutil
import sys
import threading
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import dns.message
import dns.query
import httpx
from anyio.from_thread import start_blocking_portal

from artemis.client import ServiceTransport
from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.waiting import eventually
from tests.cluster.deploying.scenario import substitute
from tests.cluster.xds.scenario import ENVOY_LISTENER, XDS_BOOTSTRAP
from tests.support import programs, recipe_tokens
from tests.support.java_sdk import Sdk

REQUEST_S = 30


def get(url, **headers):
    parts = urlsplit(url)
    with closing(HTTPConnection(parts.netloc, timeout=REQUEST_S)) as connection:
        connection.request("GET", parts.path, headers=headers)
        response = connection.getresponse()
        body = response.read()
    assert response.status == 200, f"{response.status} {response.reason}"
    return int(body)


def round_robin(find_urls):
    """A caller for a library that finds instances, but leaves the requests to the application."""
    numbers = itertools.count()

    def call():
        urls = find_urls()
        assert urls, "no instances"
        return get(urls[next(numbers) % len(urls)])

    return call


def proxies(scenario):
    callers = {}
    for name in ("HAProxy", "nginx", "Traefik", "Traefik as Consul", "Envoy"):
        place = scenario.place()
        scenario.start(name, programs.COMMANDS[name](place))
        callers[name] = partial(get, f"http://{HOST}:{place.port}/", host="orders.example")
    return callers


def xds_clients(scenario):
    envoy = scenario.place()
    (recipe,) = envoy.snippets("Envoy with xDS")
    listener = "static_resources:" + ENVOY_LISTENER.replace("PORT", str(envoy.port))
    config = substitute(recipe, {"xds.example": HOST, "8502": scenario.xds_port, "static_resources:\n": listener})
    flags = ["--concurrency", "1", "--disable-hot-restart", "--log-level", "warn"]
    scenario.start("Envoy with xDS", ["envoy", "-c", envoy.file("envoy.yml", config), *flags])

    shutil.copy(scenario.cluster.reader_token_file, scenario.directory / "caller.token")
    bootstrap = scenario.cluster.adapt(recipe_tokens.command_line("integrations.md", XDS_BOOTSTRAP))
    eventually(lambda: scenario.shell(bootstrap), "a member serves xDS")
    (port,) = free_ports(1)
    gateway = [sys.executable, "-P", str(Path(__file__).with_name("grpc_gateway.py")), str(port)]
    scenario.start("gRPC", gateway, GRPC_XDS_BOOTSTRAP=str(scenario.directory / "xds.json"))
    return {
        "gRPC": partial(get, f"http://{HOST}:{port}/xds:///orders"),
        "Envoy with xDS": partial(get, f"http://{HOST}:{port}/ipv4:{HOST}:{envoy.port}"),
    }


class Applications:
    """The callers that can call any service, unlike the proxies, whose recipes name ``orders``."""

    def __init__(self, scenario, class_path):
        stack = scenario.stack
        self._dns_port = scenario.dns_port
        self._eureka = scenario.start_spring("shop", "Eureka")
        self._consul = scenario.start_spring("shop", "Consul")
        self._http = stack.enter_context(httpx.Client(transport=ServiceTransport(scenario.client), timeout=REQUEST_S))

        (recipe,) = scenario.place().snippets("Java clients", programs.PAGE.with_name("migration.md"))
        recipe = substitute(recipe, {"10.0.0.1:8080": f"{HOST}:{scenario.plain_port}"})
        settings = dict(line.removeprefix("artemis.client.NAME.").split("=") for line in recipe.splitlines())
        self._sdk = Sdk(scenario.directory / "sdk.log")
        self._sdk_lock = threading.Lock()  # its driver takes one call at a time
        self._portal = stack.enter_context(start_blocking_portal())
        stack.enter_context(self._portal.wrap_async_context_manager(self._sdk.running(class_path, "lab", "a")))
        self._portal.call(self._sdk.open, "shop", settings.pop("service.domain.url"), settings)

    def calling(self, service):
        return {
            "Spring with Eureka": partial(get, f"{self._eureka.url}/call/{service}"),
            "Spring with Consul": partial(get, f"{self._consul.url}/call/{service}"),
            "Python": lambda: self._http.get(f"http://{service}/").raise_for_status().json(),
            "Java SDK": round_robin(partial(self._ask_sdk, service)),
            "DNS": round_robin(partial(self._resolve, service)),
        }

    def _ask_sdk(self, service):
        with self._sdk_lock:
            return self._portal.call(self._sdk.urls, "shop", service)

    def _resolve(self, service):
        query = dns.message.make_query(f"{service}.service.artemis", "SRV", use_edns=0)
        response = dns.query.udp(query, HOST, REQUEST_S, self._dns_port)
        addresses = {records.name: records[0].address for records in response.additional}
        return sorted(f"http://{addresses[each.target]}:{each.port}/" for each in response.answer[0])
