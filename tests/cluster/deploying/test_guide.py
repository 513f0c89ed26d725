"""Real callers lose no request during the procedures of ``docs/deploying.md``.

Recipes and scripts are read from the manual, and only their addresses, paths and names are replaced. Do not tune a
client here: if it needs a setting, so do the manual's readers. ``pytest -s`` prints each caller's counts.
"""

import contextlib
import json
import shlex
import socketserver
import subprocess
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from jepsen_lite.cluster import HOST
from jepsen_lite.waiting import until
from tests.cluster.deploying import callers
from tests.cluster.deploying.load import Load
from tests.cluster.deploying.scenario import GUIDE, Scenario, substitute
from tests.support.backends import checked_backend, until_none_reaches
from tests.support.programs import snippets

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

MACHINE = "127.0.0.7"
OTHER_MACHINE = "127.0.0.8"


@pytest.fixture
def scenario(tmp_path, request):
    with contextlib.ExitStack() as stack:
        yield Scenario(stack, tmp_path, has_java_sdk="class_path" in request.fixturenames)


@pytest.mark.needs("curl", "envoy", "haproxy", "nginx", "traefik")
def test_no_request_through_a_proxy_or_spring_fails_unless_the_drain_is_too_short(scenario):
    old = scenario.start_orders(MACHINE)
    other = scenario.start_orders(OTHER_MACHINE)
    spring = scenario.start_spring("shop", "Consul")
    of_orders = callers.proxies(scenario) | {"Spring with Consul": partial(callers.get, f"{spring.url}/call/orders")}
    deploy_orders(scenario, of_orders, old, other)


@pytest.mark.repetition(
    of="cluster/deploying/test_guide.py::test_no_request_through_a_proxy_or_spring_fails_unless_the_drain_is_too_short"
)
@pytest.mark.needs("curl", "envoy", "haproxy", "nginx", "traefik")
def test_no_request_fails_unless_the_drain_is_too_short(class_path, scenario):
    """All procedures are in one test, because starting the callers takes most of its CPU time."""
    old = scenario.start_orders(MACHINE)
    other = scenario.start_orders(OTHER_MACHINE)
    of_orders = callers.proxies(scenario) | callers.xds_clients(scenario)
    applications = callers.Applications(scenario, class_path)
    of_orders |= applications.calling("orders")
    billing = [scenario.start_spring("billing", registry) for registry in ("Eureka", "Consul")]
    for instance in billing:
        instance.wait_until_serving()

    # The procedures mostly wait, so the two services are deployed at the same time.
    with ThreadPoolExecutor(1) as pool:
        ports = [instance.port for instance in billing]
        billing_deploy = pool.submit(deploy_billing, scenario, applications.calling("billing"), ports)
        deploy_orders(scenario, of_orders, old, other)
        billing_deploy.result()


@pytest.mark.repetition
def test_spring_at_its_defaults_needs_the_long_drain(scenario):
    assert "`--drain 70s`" in GUIDE.read_text("utf-8")
    old = scenario.start_orders(MACHINE, drain="70s")
    other = scenario.start_orders(OTHER_MACHINE)
    scenario.shell("artemis wait orders --count 2")
    of_orders = {}
    for registry in ("Eureka", "Consul"):
        application = scenario.start_spring("shop", registry, with_recipe=False)
        of_orders[f"Spring with {registry}"] = partial(callers.get, f"{application.url}/call/orders")

    with Load(of_orders) as load:
        new = replace(scenario, load, old, other)
    assert load.failures() == {}

    # The control. The caches may happen to expire during one drain of 5 s, but not during two in a row.
    with Load(of_orders) as load:
        last = scenario.start_orders(MACHINE)
        scenario.shell("artemis wait orders --count 3")
        for port in (new, other):
            scenario.systemctl("stop", f"orders@{port}")
        load.wait_until_served_by(last)
    assert load.failures().keys() == of_orders.keys()


@pytest.mark.needs("curl")
def test_the_wait_for_a_restarted_instance_outlasts_its_errors():
    """A starting server may close a connection without a response, and then respond with an error page."""
    responses = [b"", b"HTTP/1.0 503 Starting\r\n\r\nnot yet", b"HTTP/1.0 200 OK\r\n\r\n"]

    class Starting(socketserver.BaseRequestHandler):
        def handle(self):
            self.request.recv(4096)
            self.request.sendall(responses.pop(0))

    (script,) = snippets("Instances that register themselves", GUIDE)
    (line,) = [line for line in script.splitlines() if line.startswith("curl ")]
    with socketserver.TCPServer((HOST, 0), Starting) as server, ThreadPoolExecutor(1) as pool:
        pool.submit(server.serve_forever)
        try:
            command = substitute(line, {"10.0.0.7:8080": f"{HOST}:{server.server_address[1]}"})
            subprocess.run(shlex.split(command), check=True, timeout=60)
        finally:
            server.shutdown()
    assert responses == []


def deploy_billing(scenario, of_billing, ports):
    with Load(of_billing, pause_s=0.1) as load:
        hide_a_running_instance(scenario, load, ports)
        restart_spring_instances(scenario, load, ports)
    assert load.failures() == {}


def deploy_orders(scenario, of_orders, old, other):
    with Load(of_orders) as load:
        new = replace(scenario, load, old, other)
        assert load.failures() == {}
        restart_in_place(scenario, load, [new, other])
        assert load.failures() == {}
        patch_machine(scenario, load, [new, other])
    assert load.failures() == {}

    # The control. All callers may happen to poll just in time for one stop, but not for three.
    assert any(stop_without_drain(scenario, of_orders, [new, other]) for _ in range(3))
    remove_last_instance(scenario, of_orders, [new, other])


def remove_last_instance(scenario, of_orders, others):
    """An empty service is a special case for most callers: NXDOMAIN, a missing application, or an empty list."""
    last = scenario.start_orders(MACHINE, drain="1h")
    scenario.shell("artemis wait orders --count 3")
    for port in others:
        scenario.unregister(port)
    with Load(of_orders, pause_s=0.03) as load:
        load.wait_until_served_by(last)
    scenario.unregister(last)
    until_none_reaches(of_orders)
    assert callers.get(f"http://{MACHINE}:{last}/") == last


def stop_without_drain(scenario, of_orders, others):
    """Start and stop an instance with ``--drain 0s``, and return the failures."""
    port = scenario.start_orders(MACHINE, drain="0s")
    # The callers lag by under a second on average, so they send faster to hit the stopped instance.
    with Load(of_orders, pause_s=0.03) as load:
        load.wait_until_served_by(port, *others)
        assert load.failures() == {}
        scenario.systemctl("stop", f"orders@{port}")
        load.wait_until_served_by(*others)
    return load.failures()


def replace(scenario, load, old, other):
    """Replace the instance at the port ``old``, and return the port of its successor."""
    load.wait_until_served_by(old, other)
    new = scenario.install_orders(MACHINE)
    scenario.follow("Replacing an instance", {"8000": old, "8001": new})
    load.wait_until_served_by(new, other)
    return new


def restart_in_place(scenario, load, ports):
    # No pause in between: the second instance leaves before the callers know that the first is back.
    for port in ports:
        scenario.follow("Restarting in place", {"8000": port})
    load.wait_until_served_by(*ports)


def patch_machine(scenario, load, ports):
    """Patch a machine that also has a primary and a service's only instance."""

    def available(service):
        return [each.ip for each in scenario.client.lookup(service).instances if each.status == "up"]

    def candidates():
        (election,) = json.loads(scenario.shell("artemis primary list scheduler --json").stdout)["primaries"]
        return election["candidates"]

    def start_scheduler(ip):
        scenario.start(
            f"scheduler@{ip}", ["artemis", "run", "scheduler", "--ip", ip, "--primary", "--", "sleep", "900"]
        )

    start_scheduler(MACHINE)
    scenario.shell(f"artemis register reports reports-1 --ip {MACHINE} --port 9000")
    until(lambda: available("scheduler"), equals=[MACHINE])
    start_scheduler(OTHER_MACHINE)
    until(candidates, "the standby competes")

    refusal = scenario.shell(f"artemis pull-out --ip {MACHINE} --min-available 1 --reason patching", succeeds=False)
    assert "scheduler" in refusal.stderr
    assert "reports" in refusal.stderr

    scenario.follow("Patching a machine", block=1)
    scenario.follow("Patching a machine", {"10.0.0.7": MACHINE})
    assert available("reports") == []
    scenario.follow("Patching a machine", block=2)
    assert available("reports") == [MACHINE]
    until(lambda: available("scheduler"), equals=[OTHER_MACHINE])
    load.wait_until_served_by(*ports)


def hide_a_running_instance(scenario, load, others):
    """Callers leave an instance that is pulled out or fails its check. By default, Spring Cloud Consul does not."""
    server = scenario.stack.enter_context(checked_backend())
    port = server.server_port
    scenario.shell(f"artemis register billing extra --ip {HOST} --port {port} --check http=/health --check-interval 1s")
    load.wait_until_served_by(port, *others)
    scenario.shell("artemis pull-out billing extra --reason test")
    load.wait_until_served_by(*others)
    scenario.shell("artemis bring-back billing extra --reason test")
    load.wait_until_served_by(port, *others)
    server.healthy = False
    load.wait_until_served_by(*others)


def restart_spring_instances(scenario, load, ports):
    ids = {each.port: each.instance_id for each in scenario.client.lookup("billing").instances}
    for port in ports:
        replacements = {
            "$INSTANCE": ids[port],
            "restart billing": f"restart billing@{port}",
            "10.0.0.7:8080": f"{HOST}:{port}",
        }
        scenario.follow("Instances that register themselves", replacements)
    load.wait_until_served_by(*ports)
