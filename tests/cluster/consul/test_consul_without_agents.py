"""The manual's steps for leaving Consul's agents and for naming the hosts behind HAProxy, on hosts of their own."""

import json
import shlex

import pytest

from artemis.api.protocols.consul.encoding import NODE_META
from jepsen_lite.waiting import until
from tests.differential.consul import servers
from tests.support.containers import container_network
from tests.support.estate import START_S, Estate, blocks, until_passing

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

GUIDE = "migration.md"
SERVICE_FILE = """
service {
  name = "%s"
  port = %d
  check { %s }
}
"""
AGENT_CHECKS = {
    "db": 'args = ["/bin/true"], interval = "1s"',
    "admin": 'http = "http://ann:secret@localhost:9100/", interval = "1s"',
    "stopped": 'tcp = "127.0.0.1:9101", interval = "1s"',
    "public": 'tcp = "HOST:9102", interval = "1s"',
}


def write_services(directory, checks, host):
    for port, (name, check) in enumerate(checks.items(), 80):
        (directory / f"{name}.hcl").write_text(SERVICE_FILE % (name, port, check.replace("HOST", host)))


@pytest.mark.needs("consul", "haproxy", "jq", "curl")
def test_a_host_leaves_its_agent_and_keeps_its_name_services_and_checks(tmp_path):
    with container_network(tmp_path) as network:
        estate, host = Estate(network, 1), network.new_address()
        old = f"http://{host}:8500"
        variables = {"OLD": old, "NEW": estate.url, "KIND": "consul", "CHECKPOINT_DISABLE": "1", **estate.variables}
        variables["CONSUL_HTTP_TOKEN"] = estate.create_token("artemis token create host --right register")

        def run(script):
            return estate.shell(script, host, variables, tmp_path)

        # The agent, with its own settings and its services in one directory.
        (files := tmp_path / "consul.d").mkdir()
        settings = servers.agent_settings(8500, 8300, 8301) | {
            "node_name": "db-host-1",
            "node_meta": {"rack": "r7", "note": "it's $(fine)"},
            "bind_addr": host,
            "client_addr": "0.0.0.0",
            "enable_script_checks": True,
            "checks": [{"id": "disk", "name": "disk", "args": ["/bin/true"], "interval": "1s"}],
            "server": True,
            "bootstrap_expect": 1,
            "data_dir": str(tmp_path / "consul"),
            "performance": {"raft_multiplier": 1},
        }
        (files / "agent.json").write_text(json.dumps(settings))
        write_services(files, AGENT_CHECKS, host)
        for address, port in ("127.0.0.1", 9100), (host, 9102):
            server = network.run(["python", "-m", "http.server", "--bind", address, str(port)], at=host)
            server.wait_until(lambda target=f"http://{address}:{port}": estate.responds(target, at=host), "listens", 60)
        agent = network.run(["consul", "agent", f"-config-dir={files}"], variables, at=host)

        def has_probed():
            checks = network.request(f"{old}/v1/health/state/any").json()
            return sum(bool(each["Output"]) for each in checks) >= len(AGENT_CHECKS)  # the script has no output

        agent.wait_until(has_probed, "has run its checks", START_S)
        query = {"Name": "nearest-db", "Service": {"Service": "db"}}
        network.request(f"{old}/v1/query", "POST", json=query)

        def preview():
            (command,) = blocks(GUIDE, "2. Preview", "sh")
            lines = run(f"{command.strip()} 2>&1 >stdout").splitlines()
            assert "warning" not in (tmp_path / "stdout").read_text()
            return [line.removeprefix("warning: ") for line in lines]

        remaining = [
            "the script check 'service:db' of the service 'db' on 'db-host-1' needs an agent",
            "the check 'service:admin' of the service 'admin' on 'db-host-1' probes localhost:9100",
            "the check 'service:stopped' of the service 'stopped' on 'db-host-1' probes 127.0.0.1:9101",
            "the prepared query 'nearest-db' has no counterpart",
        ]
        found = preview()
        assert "check 'disk' on 'db-host-1'" in found.pop(0)
        assert f"the node 'db-host-1' at '{host}' loses its name" in found[3]
        assert "'rack=r7'" in found.pop(3)
        assert [line.partition(";")[0] for line in found] == remaining

        (declarations,) = blocks(GUIDE, "Node names and metadata", "sh")
        run(f"{declarations}sh hosts.sh")
        assert [line.partition(";")[0] for line in preview()[1:]] == remaining

        run("consul leave")
        agent.wait(START_S)
        (proxy,) = blocks(GUIDE, "A proxy on each host", "haproxy")
        estate.run_haproxy(proxy, host, "http://127.0.0.1:8500")
        write_services(files, AGENT_CHECKS | dict.fromkeys(("db", "admin"), 'ttl = "60s"'), host)
        (register,) = blocks(GUIDE, "Files in the agent's configuration", "sh")
        run(register.replace("/etc/consul.d", shlex.quote(str(files))))
        assert until_passing(estate, "public", 1) == [("db-host-1", "public")]
        (node,) = estate.get("/v1/catalog/nodes?node-meta=rack:r7")
        assert (node["Node"], node["Address"], node["Meta"]) == ("db-host-1", host, settings["node_meta"] | NODE_META)

        script, node_check = blocks(GUIDE, "Script checks", "sh")
        estate.file("report-check", script.replace("sleep 10", "sleep 0.2")).chmod(0o755)
        estate.file("check-db", "printf 'a&b #%0244dü' 0; exit $(cat status)")  # the note ends within a character
        estate.file("status", "0")
        for arguments in "service:db sh check-db", "service:admin curl -fsS http://127.0.0.1:9100/":
            network.run(["./report-check", *arguments.split()], variables, at=host, directory=tmp_path)
        assert until_passing(estate, "admin", 1) == [("db-host-1", "admin")]

        def db_check():
            (check,) = estate.get("/v1/health/checks/db")
            return check["Status"], check["Output"][:6]

        for status, expected in (0, "passing"), (1, "warning"), (2, "critical"):
            estate.file("status", str(status))
            until(db_check, equals=(expected, "a&b #0"))

        run(node_check)
        assert estate.passing("public") == []
        network.run(["./report-check", "disk", "true"], variables, at=host, directory=tmp_path)
        until_passing(estate, "public", 1)


@pytest.mark.needs("haproxy", "jq", "curl")
def test_existing_registrations_move_from_the_load_balancer_to_their_hosts(tmp_path):
    with container_network(tmp_path) as network:
        estate = Estate(network, 1, trusts_proxy=False)
        hosts = [network.new_address() for _ in range(2)]
        ids = {host: f"web/{number} ü" for number, host in enumerate(hosts)}
        balancer = estate.run_load_balancer(lambda config: config.replace("    option forwardfor\n", ""))
        url = f"https://{estate.proxy}:8443"
        token = estate.create_token("artemis token create web --right register --exact-service web --write-keys web/")

        def put(host, path, body=None):
            return network.request(f"{url}/v1/{path}", "PUT", at=host, token=token, json=body)

        def register(host):
            check = {"TTL": "10m", "Status": "passing"}
            return put(
                host, "agent/service/register", {"Name": "web", "ID": ids[host], "Address": host, "Check": check}
            )

        assert not any("warning" in register(host).headers for host in hosts)
        lock = put(hosts[0], "session/create", {"TTL": "10m"}).json()["ID"]
        of_proxy = [(estate.proxy, each) for each in ids.values()]
        assert estate.passing("web") == of_proxy

        # Step 1. The finding has to get from the worker that served the request to all others.
        estate.kill("n1")
        estate.trusts_proxy = True
        estate.start("n1", "--readers=2")
        estate.wait_until_ready()
        until(lambda: estate.responds(f"{url}/readyz"))
        assert "no X-Forwarded-For" in register(hosts[0]).headers["warning"]
        until(lambda: all("proxy-hides-hosts" in estate.findings() for _ in range(6)))
        assert "X-Forwarded-For" in estate.as_admin("artemis status || true")

        # Steps 2 and 3
        balancer.remove()
        estate.run_load_balancer()
        for host in hosts:
            put(host, f"agent/check/pass/service:{ids[host]}")
        assert estate.passing("web") == of_proxy
        assert not any("warning" in register(host).headers for host in hosts)

        # Step 4
        (script,) = blocks("load-balancers.md", "Consul clients", "sh")
        estate.shell(estate.adapt(script).replace("10.0.0.9", estate.proxy), hosts[0], {"CONSUL_HTTP_TOKEN": token})
        assert estate.passing("web") == sorted(ids.items())
        for host in hosts:
            assert list(network.request(f"{url}/v1/agent/services", at=host, token=token).json()) == [ids[host]]
            put(host, f"agent/check/pass/service:{ids[host]}")
        assert estate.get(f"/v1/session/info/{lock}")
