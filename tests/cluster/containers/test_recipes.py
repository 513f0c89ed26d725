"""The recipes of ``docs/containers.md``, each beside the mistake that it corrects."""

import shlex
import signal

import dns.message
import dns.query
import dns.rcode
import pytest

from jepsen_lite.waiting import until
from tests.cluster.containers.sites import GUIDE, REGISTRY
from tests.support import spring
from tests.support.containers import MACHINE
from tests.support.programs import SPRING_RECIPES, nginx_command, snippets

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SHELLS, STOP_SIGNAL = snippets("Stopping", GUIDE)


def assert_drains(site, container, number):
    """The container, whose drain is long, is unlisted and still serves. A second signal stops it."""
    url = site.until_listed()
    container.send(number)
    until(site.listed, equals=[])
    site.network.request(url)
    container.send(number)
    assert container.wait(60) == 0


@pytest.mark.parametrize("line", SHELLS.splitlines(), ids=["around", "inside"])
def test_with_exec_the_server_is_drained_and_gets_sigterm(site, line):
    container = site.run(line.replace(" -- ", " --drain 10m -- "))
    assert_drains(site, container, signal.SIGTERM)
    assert "terminated" in container.log


@pytest.mark.repetition
def test_a_shell_that_stays_keeps_sigterm_from_the_server(site):
    # Some shells exec their last command by themselves, hence the exit.
    container = site.run("artemis run orders --port 8000 --drain 0 -- sh -c './migrate && ./server; exit'")
    site.until_listed()
    container.send()
    container.wait(60)
    assert "terminated" not in container.log


@pytest.mark.needs("nginx")
def test_nginx_is_drained_only_with_the_stop_signal_of_the_recipe(site):
    nginx = shlex.join(nginx_command(site.directory, "server { listen 8000; return 200; }"))
    line = f"artemis run orders --port 8000 --drain 10m -- {nginx}"
    assert_drains(site, site.run(line), signal.Signals[STOP_SIGNAL.removeprefix("STOPSIGNAL").strip()])

    container = site.run(line)
    site.until_listed()
    container.send(signal.SIGQUIT)
    assert container.wait(60) == 0


def test_an_http_check_hides_a_published_port_until_its_server_responds(site):
    (recipe,) = snippets("Wrapping `docker run`", GUIDE)
    ip = site.network.new_address()
    wrapper = recipe.partition(" -- docker run ")[0]
    site.run(f"{wrapper} --check tcp --check-interval 1s -- ./proxy 0.0.0.0 18000 {ip}", at=MACHINE)
    until(lambda: [check["type"] for check in site.checks() if check["verdict"] == "passing"], equals=["tcp"])
    assert site.listed() == []
    site.run("./server", at=ip)
    site.network.request(site.until_listed())


@pytest.mark.needs("coredns")
def test_coredns_drops_a_draining_instance_at_once_only_without_its_cache(site):
    (recipe,) = snippets("CoreDNS", GUIDE)
    # One member runs, and the two others refuse.
    for number in range(3):
        recipe = recipe.replace(f"10.0.0.{number + 1}:8600", f"{MACHINE}:{8600 + number}")
    # The usual block for all zones: beside the recipe on port 53, and alone on port 54.
    usual = "".join(f".:{port} {{\n cache 30\n forward . {MACHINE}:8600\n}}\n" for port in (53, 54))
    (site.directory / "Corefile").write_text(usual + recipe)
    coredns = site.run("coredns")
    container = site.run("artemis run orders --port 8000 --drain 10m -- ./server")

    def resolve(host, port):
        query = dns.message.make_query(f"{site.service}.service.artemis", "A")
        response = site.network.call(lambda: dns.query.udp(query, host, 30, port))
        assert response.rcode() in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN)
        return [(record.address, records.ttl) for records in response.answer for record in records]

    coredns.wait_until(lambda: "CoreDNS-" in coredns.log, "has started", 60)
    site.until_listed()
    until(lambda: resolve(MACHINE, 8600), ignoring=(AssertionError,))
    assert resolve(coredns.ip, 53) == [(container.ip, 0)]
    assert resolve(coredns.ip, 54) == [(container.ip, 5)]
    container.send()
    until(lambda: resolve(MACHINE, 8600), equals=[])
    assert resolve(coredns.ip, 53) == []


def test_a_reused_address_revives_a_consul_service_unless_its_check_has_a_ttl(site):
    def passing():
        return {each["Service"]["ID"] for each in site.get(f"/v1/health/service/{site.service}?passing")}

    dead = site.serve("./server")
    checks = {"probed": {"HTTP": f"http://{dead.ip}:8000/", "Interval": "1s"}, "reporting": {"TTL": "1s"}}
    for name, check in checks.items():
        body = {"Name": site.service, "ID": name, "Port": 8000, "Check": {**check, "Status": "passing"}}
        site.network.request(f"{REGISTRY}/v1/agent/service/register", "PUT", json=body, at=dead.ip)
    dead.remove()
    until(passing, equals=set())
    site.run("./server", at=dead.ip)
    until(passing, equals={"probed"})


def run_spring(site, profile, configuration):
    """Start a Spring application with this ``application.yml``, and return its container once it is listed."""
    (site.directory / "application.yml").write_text(configuration)
    command = [
        *("java", "-Xmx256m", *spring.QUICK, "-XX:-UsePerfData", f"-Djava.io.tmpdir={site.directory}"),
        *("-cp", spring.class_path(profile), "Application"),
        *("--server.port=8000", f"--spring.application.name={site.service}"),
        f"--eureka.client.service-url.defaultZone={REGISTRY}/eureka/",
        *(f"--spring.cloud.consul.host={MACHINE}", "--spring.cloud.consul.port=8080"),
        "--spring.cloud.consul.scheme=http",  # this registry has no TLS
        # The reports in this test do not depend on Actuator's health.
        "--spring.cloud.consul.discovery.heartbeat.use-actuator-health=false",
    ]
    container = site.run(shlex.join(command))
    container.wait_until(site.listed, "is listed", spring.START_S)
    return container


@pytest.mark.repetition
@pytest.mark.parametrize("has_recipe", [False, True])
def test_spring_registers_its_host_name_with_eureka_unless_it_prefers_the_address(site, has_recipe):
    (recipe,) = snippets("Eureka clients", GUIDE)
    pod = run_spring(site, "eureka-client", recipe if has_recipe else "")
    host = pod.ip if has_recipe else pod.node_id
    assert site.listed() == [f"http://{host}:8000/"]
    assert site.get(f"/eureka/apps/{site.service}")["application"]["instance"][0]["hostName"] == host


@pytest.mark.repetition
def test_a_killed_spring_consul_client_is_removed_although_its_address_is_reused(site):
    (recipe,) = snippets(*SPRING_RECIPES["Consul"])
    pod = run_spring(site, "consul-client", recipe)
    assert site.instances()[0]["ip"] == pod.ip
    assert [check["type"] for check in site.checks()] == ["ttl"]
    # A living client returns after a removal, as after a long pause.
    site.network.request(f"{REGISTRY}/v1/agent/service/deregister/{site.service}-8000", "PUT", at=pod.ip)
    site.until_listed()
    pod.remove()
    site.serve("./server", at=pod.ip)
    until(site.listed, equals=[])
    until(site.instances, equals=[], seconds=180)
