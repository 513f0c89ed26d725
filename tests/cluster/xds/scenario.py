"""Clusters with xDS, gRPC backends, and real clients whose calls are counted at the backends."""

import contextlib
import itertools
import re
import shlex
import socketserver
import threading
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import dns.message
import dns.rdatatype
import dns.rrset
import grpc
import httpx

from artemis.api.programs.cli import tools
from jepsen_lite.cluster import HOST, READY_S, Cluster, free_ports
from jepsen_lite.process import NodeProcess
from jepsen_lite.proxy import ProxiedCluster
from jepsen_lite.reaper import Reaper
from jepsen_lite.waiting import DEADLINE_S, eventually, until
from tests.cluster.calls import checked
from tests.support import programs
from tests.support.grpc_callers import LANGUAGES

HOSTS = {"n1": "127.0.0.11", "n2": "127.0.0.12", "n3": "127.0.0.13"}
"""Where the members serve xDS. They share a port, as they must behind one DNS name."""
XDS_BOOTSTRAP = "artemis xds-bootstrap --ca-file ca.pem --caller-token-file "
"""How the command begins that the manual shows first."""
TOLERANCE = 0.06
"""gRPC chooses among weights at random. A sample that misses by more is taken again."""
ENVOY_LISTENER = """
  listeners:
    - address: {socket_address: {address: 127.0.0.1, port_value: PORT}}
      filter_chains:
        - filters:
            - name: http
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: orders
                route_config:
                  virtual_hosts: [{name: all, domains: ["*"], routes: [{match: {prefix: /}, route: {cluster: orders}}]}]
                http_filters:
                  - name: router
                    typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}
"""  # noqa: E501
ENVOY_RESOLVER = """
      typed_dns_resolver_config:
        name: envoy.network.dns_resolver.cares
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.network.dns_resolver.cares.v3.CaresDnsResolverConfig
          resolvers: [{socket_address: {address: 127.0.0.1, port_value: PORT}}]
"""


def without_tls(config):
    """What the manual says to leave out of Envoy's recipe for a cluster without TLS and tokens."""
    config = re.sub(r"(?m)^      transport_socket:\n(?:        .*\n)+", "", config)
    return re.sub(r"(?m)^ +initial_metadata: .*\n", "", config)


class XdsCluster(Cluster):
    def __init__(self, directory, **options):
        (self.xds_port,) = free_ports(1)
        super().__init__(directory, **options)

    def command_of(self, node):
        return [*super().command_of(node), f"--xds-listen={HOSTS[node]}:{self.xds_port}"]


class SeverableXdsCluster(XdsCluster, ProxiedCluster):
    pass


class MemberNames(socketserver.BaseRequestHandler):
    """A name server for which every name has the addresses in its server's ``hosts``."""

    def handle(self):
        query = dns.message.from_wire(self.request[0])
        response = dns.message.make_response(query, recursion_available=True)
        (question,) = query.question
        if question.rdtype == dns.rdatatype.A:
            response.answer.append(dns.rrset.from_text(question.name, 60, "IN", "A", *self.server.hosts))
        self.request[1].sendto(response.to_wire(), self.client_address)


class Scenario:
    """Backends, and callers that call them all the time."""

    def __init__(self, stack, directory, commands, capsys):
        self.stack, self.directory, self._commands, self._capsys = stack, directory, commands, capsys
        self._reaper = stack.enter_context(contextlib.closing(Reaper()))
        self.backends, self.ports, self.callers = {}, {}, {}
        self._calls = defaultdict(list)
        """By caller, the backend of each call."""
        self.connections = set()
        """The caller, the backend and the source address of each connection that has carried a call."""
        self.stderr = ""
        """The stderr of the last command."""
        self._runs = itertools.count()
        # Java cannot be given a name server, and Node uses one only with this variable.
        hosts = directory / "hosts"
        hosts.write_text("".join(f"{host} xds.example\n" for host in HOSTS.values()))
        self.environment = {
            "JAVA_TOOL_OPTIONS": f"-Djdk.net.hosts.file={hosts}",
            "GRPC_NODE_USE_ALTERNATIVE_RESOLVER": "true",
        }

    def artemis(self, line):
        self._capsys.readouterr()
        code = tools.main(shlex.split(line))
        output = self._capsys.readouterr()
        assert code == 0, output.err
        self.stderr = output.err
        return output.out

    def start_backend(self, name, host=HOST, methods=None, threads=2):
        def count(_request, context):
            caller = dict(context.invocation_metadata())["caller"]
            self._calls[caller].append(name)
            self.connections.add((caller, name, context.peer()))
            return b""

        handlers = {
            key: grpc.unary_unary_rpc_method_handler(each) for key, each in (methods or {"Count": count}).items()
        }
        server = self.backends[name] = grpc.server(
            self.stack.enter_context(ThreadPoolExecutor(threads)),
            [grpc.method_handlers_generic_handler("Orders", handlers)],
            options=[("grpc.server.max_pending_requests", 3_000)],
        )
        self.ports[name] = server.add_insecure_port(f"{host}:0")
        server.start()
        self.stack.callback(lambda: server.stop(0).wait())
        return f"{host}:{self.ports[name]}"

    def deploy(self, name, options="", host=HOST):
        self.artemis(f"register orders {name} --url grpc://{self.start_backend(name, host)} {options}")

    def run(self, name, command, bootstrap=None):
        environment = dict(self.environment)
        if bootstrap is not None:
            environment["GRPC_XDS_BOOTSTRAP_CONFIG"] = bootstrap
        process = NodeProcess(name, command, self.directory / f"{name}.log", environment)
        process.start(self._reaper)
        self.stack.callback(process.reap)
        self.stack.callback(process.strike)
        return process

    def start_grpc_callers(self, bootstrap, target="orders", suffix="", languages=LANGUAGES):
        for language in languages:
            name = language + suffix
            self.callers[name] = self.run(name, [*self._commands[language], f"xds:///{target}", name], bootstrap)
        return [language + suffix for language in languages]

    def failed_calls(self, language, target, arguments, bootstrap=None):
        """Run a caller to its end, and count its failures by method and status code."""
        name = f"{language}-{next(self._runs)}"
        process = self.run(name, [*self._commands[language], target, name, *arguments], bootstrap)
        assert process.wait(180) == 0, process.log_tail()
        return Counter(re.findall(r"call failed: (\w+ \d+)", process.log_path.read_text()))

    def preload_in_node(self, source):
        """Have Node's callers run this code first."""
        path = self.directory / "preload.js"
        path.write_text(source)
        modules = Path(self._commands["node"][-1]).with_name("node_modules")
        self.environment |= {"NODE_OPTIONS": f"--require {path}", "NODE_PATH": str(modules)}

    def stop_callers(self, names):
        for name in names:
            self.callers.pop(name).strike()

    def start_name_server(self, cluster):
        server = self.stack.enter_context(socketserver.UDPServer((HOST, 0), MemberNames))
        server.hosts = [HOSTS[node] for node in cluster.ids]
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        self.stack.callback(server.shutdown)
        return server.server_address[1]

    def start_envoy(self, cluster, dns_port, edit):
        """Envoy with the configuration of the manual, and a caller in front of it."""
        port, self._admin_port = free_ports(2)
        (config,) = programs.snippets("Envoy with xDS")
        config = config.replace("8502", str(cluster.xds_port))
        config = config.replace("static_resources:\n", "static_resources:" + ENVOY_LISTENER.replace("PORT", str(port)))
        config = config.replace("STRICT_DNS\n", "STRICT_DNS" + ENVOY_RESOLVER.replace("PORT", str(dns_port)))
        config += f"admin: {{address: {{socket_address: {{address: {HOST}, port_value: {self._admin_port}}}}}}}\n"
        path = self.directory / "envoy.yml"
        path.write_text(edit(config))
        self.run("proxy", ["envoy", "-c", str(path), "--concurrency", "1", "--disable-hot-restart", "-l", "warn"])
        eventually(lambda: self.envoy_admin("ready"), "Envoy is ready")
        self.callers["envoy"] = self.run("envoy", [*self._commands["python"], f"{HOST}:{port}", "envoy"])

    def start_all_callers(self, cluster, envoy_extra="", languages=LANGUAGES):
        """They reach the members by one DNS name."""
        dns_port = self.start_name_server(cluster)
        address = f"dns://{HOST}:{dns_port}/xds.example:{cluster.xds_port}"
        bootstrap = self.artemis(f"xds-bootstrap --address {address}")
        self.start_grpc_callers(bootstrap, languages=languages)
        self.start_envoy(cluster, dns_port, lambda config: without_tls(config) + envoy_extra)
        return bootstrap

    def envoy_admin(self, path):
        response = httpx.get(f"http://{HOST}:{self._admin_port}/{path}", trust_env=False, timeout=READY_S)
        assert response.status_code == 200
        return response.text

    def expect(self, callers=None, seconds=DEADLINE_S, **parts):
        """Wait until each caller divides a sample of its calls among exactly these backends, in these parts."""
        wanted = {name: part / sum(parts.values()) for name, part in parts.items()}
        size = 60 if len(set(parts.values())) == 1 else 300
        starts = {caller: len(self._calls[caller]) for caller in callers or self.callers}
        samples = {}

        def lagging():
            for caller, start in list(starts.items()):
                sample = Counter(self._calls[caller][start:][-size:])
                samples[caller] = dict(sample)
                is_close = all(abs(sample[name] / size - part) <= TOLERANCE for name, part in wanted.items())
                if sample.total() == size and sample.keys() == wanted.keys() and is_close:
                    del starts[caller]
            return {caller: samples[caller] for caller in starts}

        until(lagging, equals={}, seconds=seconds)

    def failures(self):
        lines = {name: process.log_path.read_text().splitlines() for name, process in self.callers.items()}
        return [(name, line) for name in lines for line in lines[name] if line.startswith("call failed")]


def start_cluster(scenario, monkeypatch, kind=XdsCluster, **options):
    cluster = scenario.stack.enter_context(checked(kind(scenario.directory / "here", **options)))
    monkeypatch.setenv("ARTEMIS_SERVERS", ",".join(address.url for address in cluster.addresses.values()))
    return cluster


def metric(cluster, node, name):
    found = re.search(rf"^{re.escape(name)} (\S+)$", cluster.text(node, "/metrics", 10), re.MULTILINE)
    return found and float(found[1])
