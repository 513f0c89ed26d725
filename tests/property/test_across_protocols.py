"""An instance that registers through any protocol can be called through every view.

Each view is read as its real clients read it, and the address that results is called. Only the right server responds
with its own URL: there is one for each loopback host and scheme.
"""

import asyncio
import contextlib
import socket
import ssl
import threading
from functools import cache
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import NamedTuple
from xml.etree import ElementTree

import httpx
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from artemis.api.config.settings import HttpSettings
from artemis.api.programs.cli.authority import CertificateAuthority
from tests.differential.eureka.registrations import MY_CLASS, encode
from tests.support.examples import examples
from tests.support.http import Api
from tests.support.loopback import LoopbackCluster
from tests.support.name_server import name_server

HOSTS = ("127.0.0.1", "127.0.0.2", "::1")
PLACE = {"region_id": "lab", "zone_id": "z1"}


class Endpoint(NamedTuple):
    scheme: str
    host: str
    port: int

    @property
    def url(self):
        return f"{self.scheme}://{f'[{self.host}]' if ':' in self.host else self.host}:{self.port}"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(self.server.endpoint.url.encode())

    def log_message(self, *_):
        pass


class Server6(HTTPServer):
    address_family = socket.AF_INET6


@pytest.fixture(scope="module")
def endpoints(tmp_path_factory):
    issued, path = CertificateAuthority.create("tests").issue("server", list(HOSTS)), tmp_path_factory.mktemp("tls")
    (path / "server.pem").write_bytes(issued.certificate + issued.key)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(path / "server.pem")
    found = []
    with contextlib.ExitStack() as stack:
        for host, scheme in ((host, scheme) for host in HOSTS for scheme in ("http", "https")):
            try:
                server = stack.enter_context((Server6 if ":" in host else HTTPServer)((host, 0), Handler))
            except OSError:
                assert host != HOSTS[0]  # not every system has the other loopback addresses
                continue
            if scheme == "https":
                server.socket = tls.wrap_socket(server.socket, server_side=True)
            server.endpoint = Endpoint(scheme, host, server.server_port)
            threading.Thread(target=server.serve_forever, args=(0.02,)).start()
            stack.callback(server.shutdown)
            found.append(server.endpoint)
        yield found


@cache
def call(url):
    assert httpx.URL(url).host in HOSTS
    return httpx.get(url, verify=False, trust_env=False, timeout=30).text


# Registering. ``draw`` chooses between the forms that real clients send.


def register_snake_case(api, service, at, draw):
    address = draw(st.sampled_from([{}, {"ip": at.host, "port": at.port}]))
    url = at.url + draw(st.sampled_from(["", "/", "/shop"]))
    instance = {**PLACE, "service_id": service, "instance_id": "i1", "ip": "", "port": 0, "url": url, **address}
    return api.post("/api/registry/register", {"instances": [instance | {"status": "up"}]})


def register_java(api, service, at, draw):
    address = draw(st.sampled_from([{}, {"ip": at.host, "port": at.port, "protocol": at.scheme}]))
    url = at.url + draw(st.sampled_from(["", "/", "/shop"]))
    instance = {"regionId": "lab", "zoneId": "z1", "serviceId": service, "instanceId": "i1", "url": url, **address}
    return api.post("/artemis/api/registry/register.json", {"instances": [instance | {"status": "up"}]})


def register_eureka(api, service, at, draw):
    used, unused = ("securePort", "port") if at.scheme == "https" else ("port", "securePort")
    fields = {
        "app": service.upper(),
        "hostName": at.host,
        "ipAddr": at.host,
        "vipAddress": service,
        "dataCenterInfo": {"@class": MY_CLASS, "name": "MyOwn"},
        used: {"$": at.port, "@enabled": "true"},
        unused: draw(st.sampled_from([None, *({"$": port, "@enabled": "false"} for port in (80, 443, at.port))])),
        "homePageUrl": draw(st.sampled_from([None, at.url, at._replace(scheme="http").url, "https://www.test/"])),
    }
    is_xml = draw(st.booleans())
    headers = {"content-type": "application/xml" if is_xml else "application/json"}
    return api.send("POST", f"/eureka/apps/{service}", content=encode(fields, is_xml=is_xml), headers=headers)


def register_consul(api, service, at, draw):
    body = {"Name": service, "ID": "i1", "Address": at.host, "Port": at.port}
    body["Meta"] = {"secure": "true" if at.scheme == "https" else "false"}  # as Spring Cloud Consul sends it
    body |= draw(st.sampled_from([{}, {"Check": {"TTL": "30s", "Status": "passing"}}]))
    return api.send("PUT", "/v1/agent/service/register", body=body)


# Reading. A view without schemes is given the right one, as its users configure it.


def urls_by_view(api, node, service, scheme):
    def json_of(response):
        assert response.status_code == 200, response.text
        return response.json()

    lookup = {"serviceId": service, "regionId": "lab", "zoneId": "z1"}
    body = {"discoveryConfig": lookup, "regionId": "lab", "zoneId": "z1"}
    (java,) = json_of(api.post("/artemis/api/discovery/service.json", body))["service"]["instances"]
    (snake,) = json_of(api.get(f"/api/discovery/service?service_id={service}"))["service"]["instances"]
    (traefik,) = json_of(api.get("/api/discovery/traefik"))["http"]["services"].values()
    (group,) = json_of(api.get("/api/discovery/prometheus"))
    (assignment,) = json_of(api.post("/v3/discovery:endpoints", {"resource_names": [service]}))["resources"]
    envoy = assignment["endpoints"][0]["lb_endpoints"][0]["endpoint"]["address"]["socket_address"]
    return {
        "Java": java["url"],
        "snake_case": snake["url"],
        "Eureka in JSON": eureka_json_url(json_of(api.get(f"/eureka/vips/{service}", accept="application/json"))),
        "Eureka in XML": eureka_xml_url(api.get("/eureka/apps").content),
        "Consul": consul_url(json_of(api.get(f"/v1/health/service/{service}?passing"))),
        "Traefik": traefik["loadBalancer"]["servers"][0]["url"],
        "Prometheus": f"{group['labels'].get('__scheme__', 'http')}://{group['targets'][0]}",
        "Envoy": Endpoint(scheme, envoy["address"], envoy["port_value"]).url,
        "DNS": Endpoint(scheme, *asyncio.run(resolve(node, service))).url,
    }


def eureka_json_url(body):
    (instance,) = body["applications"]["application"][0]["instance"]
    assert instance["status"] == "UP"
    is_secure = instance["securePort"]["@enabled"] == "true"
    port = instance["securePort" if is_secure else "port"]["$"]
    return Endpoint("https" if is_secure else "http", instance["hostName"], port).url


def eureka_xml_url(content):
    (instance,) = ElementTree.fromstring(content).iterfind("application/instance")
    is_secure = instance.find("securePort").get("enabled") == "true"
    port = int(instance.findtext("securePort" if is_secure else "port"))
    return Endpoint("https" if is_secure else "http", instance.findtext("hostName"), port).url


def consul_url(rows):
    (row,) = rows
    service = row["Service"]
    scheme = "https" if (service["Meta"] or {}).get("secure") == "true" else "http"
    return Endpoint(scheme, service["Address"] or row["Node"]["Address"], service["Port"]).url


async def resolve(node, service):
    async with name_server(node) as server:
        response = await server.ask(f"{service}.service.artemis.", "SRV")
    ((srv,),), ((address,),) = response.answer, response.additional
    return address.address, srv.port


@pytest.mark.parametrize("register", [register_java, register_snake_case, register_eureka, register_consul])
@settings(max_examples=examples(15), suppress_health_check=[HealthCheck.too_slow])
@given(data=st.data(), service=st.sampled_from(["orders", "Stock-2", "eu.shop"]))
@pytest.mark.slow
def test_every_view_leads_to_the_instance(endpoints, register, data, service):
    at = data.draw(st.sampled_from(endpoints))
    node = LoopbackCluster()["n1"]
    api = Api(node, HttpSettings(consul=True, region_id="lab", zone_id="z1"))
    response = register(api, service, at, data.draw)
    assert response.is_success, response.text
    urls = urls_by_view(api, node, service, at.scheme)
    origins = {view: Endpoint(url.scheme, url.host, url.port) for view in urls for url in [httpx.URL(urls[view] or "")]}
    assert {view: origin for view, origin in origins.items() if origin != at} == {}
    assert {call(url) for url in urls.values()} == {at.url}
