"""Real programs that expect a Consul agent: Nomad, Micronaut, Spring and Kiwi's client, with the manual's recipes."""

import shlex
import sys
import time

import httpx
import pytest
import yaml

from jepsen_lite.cluster import HOST
from jepsen_lite.waiting import until
from tests.differential.consul import servers
from tests.support import consul_java, programs, recipe_tokens, spring
from tests.support.containers import container_network
from tests.support.estate import START_S, Estate, blocks, until_passing
from tests.support.standard_cluster import java_options

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

OUTAGE_S = 120
JOB = """
job "web" {
  type = "system"
  group "web" {
    network {
      port "http" {}
    }
    task "web" {
      driver = "raw_exec"
      config {
        command = "PYTHON"
        args    = ["-m", "http.server", "--directory", "${NOMAD_TASK_DIR}", "${NOMAD_PORT_http}"]
      }
      service {
        name = "web"
        port = "http"
        check {
          name     = "page"
          type     = "http"
          path     = "/"
          interval = "2s"
          timeout  = "2s"
          check_restart {
            limit = 5
            grace = "60s"
          }
        }
        check {
          name     = "script"
          type     = "script"
          command  = "/bin/true"
          interval = "2s"
          timeout  = "2s"
        }
      }
      template {
        destination = "local/peers"
        change_mode = "noop"
        data        = <<-END
        {{ with node }}{{ .Node.Node }} {{ .Node.Meta.rack }}{{ end }}:{{ range service "web" }} {{ .Node }}{{ end }}
        END
      }
    }
  }
}
""".replace("PYTHON", sys.executable)


def flattened(settings, prefix=""):
    for name, value in settings.items():
        if isinstance(value, dict):
            yield from flattened(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", str(value).lower() if isinstance(value, bool) else value


def application_variables(estate, name):
    token = estate.create_token(recipe_tokens.recipe("consul.md", "shop").replace("shop", name))
    return {"CONSUL_TOKEN": token, "JAVA_TOOL_OPTIONS": " ".join(java_options(estate.ca_file))}


def run_micronaut(estate, consul, name, *overrides):
    (recipe,) = blocks("consul.md", "Micronaut", "properties")
    settings = dict(line.split("=") for line in (*estate.adapt(recipe, consul).split(), *overrides))
    settings |= {"micronaut.application.name": name, "micronaut.server.port": 8000}
    command = consul_java.command("micronaut", *(f"--{key}={each}" for key, each in settings.items()))
    return estate.network.run(command, {"HOSTNAME": name, **application_variables(estate, name)}, name=name)


def run_spring(estate, consul):
    (recipe,) = blocks("consul.md", "Spring Cloud Consul", "yaml")
    settings = dict(flattened(yaml.safe_load(estate.adapt(recipe, consul))))
    settings |= {"spring.application.name": "spring", "server.port": 8000}
    variables = application_variables(estate, "spring")
    java = ["java", "-Xmx256m", *spring.QUICK, "-cp", spring.class_path("consul-client"), "Application"]
    return estate.network.run([*java, *(f"--{key}={each}" for key, each in settings.items())], variables)


@pytest.mark.repetition(
    of="contract/consul/test_consul_replayed_clients.py::test_two_nomad_clients_keep_their_services"
)
@pytest.mark.needs("nomad", "haproxy")
@pytest.mark.parametrize("route", ["directly", "behind-haproxy"])
def test_nomad_deploys_a_job_from_two_hosts_and_applications_outlast_two_minutes_without_a_quorum(route, tmp_path):
    with container_network(tmp_path) as network:
        estate = Estate(network, 3)
        consul = estate.members["n1"]
        if route == "behind-haproxy":
            estate.run_load_balancer()
            consul = estate.proxy
        first, second = network.new_address(), network.new_address()
        estate.as_admin(f"artemis host declare db-host-1 --address {first} --meta rack=r7")
        token = estate.create_token(recipe_tokens.recipe("consul.md", "nomad"))

        estate.run_nomad(first, consul, token, is_server=True)
        until_passing(estate, "nomad", 3)  # its HTTP, RPC and gossip ports
        estate.run_nomad(second, consul, token, is_server=False)
        until_passing(estate, "nomad-client", 2)
        nomad = f"http://{first}:4646"

        def ready_clients():
            return [node["Status"] for node in network.request(f"{nomad}/v1/nodes").json()]

        until(ready_clients, equals=["ready", "ready"], seconds=START_S)
        job = shlex.quote(str(estate.file("web.hcl", JOB)))
        estate.shell(f"nomad job run -detach {job}", first, {"NOMAD_ADDR": nomad, "CHECKPOINT_DISABLE": "1"})
        deployed = until_passing(estate, "web", 2)
        assert [node for node, _ in deployed] == [second, "db-host-1"]
        tasks = {
            row["Node"]["Node"]: f"http://{row['Service']['Address']}:{row['Service']['Port']}"
            for row in estate.get("/v1/health/service/web")
        }

        def rendered():
            return {node: network.request(f"{task}/peers").text.strip() for node, task in tasks.items()}

        peers = f"{second} db-host-1"
        expected = {"db-host-1": f"db-host-1 r7: {peers}", second: f"{second} : {peers}"}
        until(rendered, equals=expected, seconds=START_S)

        applications = {"micronaut": run_micronaut(estate, consul, "micronaut"), "spring": run_spring(estate, consul)}
        control = run_micronaut(estate, consul, "control", "consul.client.registration.fail-fast=true")
        registered = {name: until_passing(estate, name, 1) for name in (*applications, "control")}
        (row,) = estate.get("/v1/health/service/micronaut")
        assert row["Service"]["Address"] == applications["micronaut"].ip
        targets = [*tasks.values(), f"http://{applications['spring'].ip}:8000/"]
        health = f"http://{applications['spring'].ip}:8000/actuator/health"
        assert estate.responds(health), "Spring's health indicator sends no token"

        def serves(container):
            """Whether its HTTP server responds. The status of /health depends on the registry."""
            try:
                network.request(f"http://{container.ip}:8000/nothing")
            except httpx.HTTPStatusError:
                return True
            except httpx.TransportError:
                return False
            return True

        estate.kill("n2")
        estate.kill("n3")
        ends_at = time.monotonic() + OUTAGE_S
        while time.monotonic() < ends_at:  # the length of the outage is the subject
            assert all(map(estate.responds, targets))
            assert serves(applications["micronaut"]), applications["micronaut"].log
            time.sleep(2)
        if route == "directly":  # behind HAProxy, the read that precedes its fatal registration fails too
            assert not serves(control), "without the recipe's setting, Micronaut stops"
        control.remove()
        estate.start("n2")
        estate.start("n3")
        estate.wait_until_ready()

        def listed():
            return {name: estate.passing(name) for name in ("web", *applications)}

        # TTL checks do not expire during the outage. Once that of the stopped application has, the other applications
        # are listed only if they have reported again.
        until_passing(estate, "control", 0)
        del registered["control"]
        until(listed, equals={"web": deployed, **registered}, seconds=START_S)
        allocations = network.request(f"{nomad}/v1/job/web/allocations").json()
        states = [(each["ClientStatus"], each["TaskStates"]["web"]["Restarts"]) for each in allocations]
        assert states == [("running", 0)] * 2
        assert rendered() == expected
        events = estate.get("/api/history?service=web")["events"]
        assert "unregistered" not in {event["event"] for event in events}, events
        assert "proxy-hides-hosts" not in estate.findings()


@pytest.mark.repetition(
    of="contract/consul/test_consul_replayed_clients.py::test_every_node_has_the_address_that_kiwi_requires"
)
def test_kiwi_follows_a_pull_out_of_a_native_instance(tmp_path):
    with servers.artemis(tmp_path) as server, httpx.Client(base_url=f"http://{HOST}:{server.port}", timeout=30) as http:
        for name in "ab":
            fields = {"service_id": "orders", "instance_id": name, "ip": HOST, "port": 80, "lease_ttl_ms": 600_000}
            body = {"instances": [{"region_id": "", "zone_id": "", **fields}]}
            http.post("/api/registry/register", json=body).raise_for_status()
        external = {"Node": "ext", "Address": "127.0.0.5", "Service": {"Service": "orders", "ID": "c", "Port": 80}}
        http.put("/v1/catalog/register", json=external).raise_for_status()

        with programs.running(tmp_path, *consul_java.command("kiwi", f"{HOST}:{server.port}", "orders")) as kiwi:

            def last_seen():
                lines = [line for line in kiwi.log_path.read_text().splitlines() if line.startswith("instances: ")]
                return lines[-1].removeprefix("instances: ") if lines else None

            until(last_seen, equals="[a, b, c]", seconds=START_S)
            target = {"instance": {"service_id": "orders", "instance_id": "a"}, "by": "ann", "reason": "a test"}
            for verb, expected in ("pull-out", "[b, c]"), ("bring-back", "[a, b, c]"):
                http.post(f"/api/{verb}", json=target).raise_for_status()
                until(last_seen, equals=expected)
            until(lambda: "nodes: 3" in kiwi.log_path.read_text(), "it parses the list of nodes")
