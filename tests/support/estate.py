"""Hosts in network namespaces around a cluster of Artemis, for programs that expect a Consul agent.

No route leads out of the namespaces.
"""

import json
import re

import httpx

from jepsen_lite.waiting import until
from tests.support.paths import ROOT
from tests.support.standard_cluster import tls_init, with_ca_file

DOCS = ROOT / "docs"
START_S = 180


def blocks(page, heading, language):
    """The fenced blocks in one language below a heading of the manual, up to the next heading."""
    section = re.search(rf"^#+ {re.escape(heading)}\n(.*?)(?=^#+ |\Z)", (DOCS / page).read_text("utf-8"), re.M | re.S)
    assert section is not None, f"{page} has no heading {heading!r}"
    return re.findall(rf"^```{language}\n(.*?)^```$", section[1], re.M | re.S)


class Estate:
    """A standard cluster with a machine for each member, and an address for a load balancer.

    The members trust the load balancer unless told otherwise.
    """

    def __init__(self, network, size, *, trusts_proxy=True):
        self.network = network
        self.proxy = network.new_address()
        self.members = {f"n{number}": network.new_address() for number in range(1, size + 1)}
        self.url = f"https://{self.members['n1']}:8443"
        self.trusts_proxy = trusts_proxy
        self._home = network.directory / "cluster"
        self.ca_file = self._home / "ca.pem"
        tls_init(self._home, {name: f"{address}:8443" for name, address in self.members.items()})
        network.trust(self.ca_file)
        self._running = {}
        for name in self.members:
            self.start(name)
        self.wait_until_ready()
        # The token of a node is valid only there, and only until it restarts.
        self._admin_token = (self._home / "n1" / "data" / "admin-token").read_text().strip()
        self._admin_token = self.create_token("artemis token create tests --right admin")

    @property
    def variables(self):
        """The environment of an operator's commands."""
        return {"ARTEMIS_SERVERS": self.url, "ARTEMIS_CACERT": str(self.ca_file), "ARTEMIS_TOKEN": self._admin_token}

    def as_admin(self, script):
        """Run a script with commands of Artemis, and return its output."""
        return self.shell(script, self.members["n1"], self.variables, self.network.directory)

    def create_token(self, command):
        return re.search(r"artemis_\S+", self.as_admin(command))[0]

    def adapt(self, recipe, address=None):
        """Put the CA into a recipe, and in place of the first member ``address``, by default that of this one."""
        recipe = re.sub(r"\b10\.0\.0\.1\b", address or self.members["n1"], recipe)
        return with_ca_file(recipe, self.ca_file)

    def start(self, name, *further_flags):
        address = self.members[name]
        flags = [
            *("--consul", "--check-networks=10.0.0.0/24"),
            *(f"--dns-listen={address}:8600", "--dns-allowed=10.0.0.0/24", "--dns-domain=consul"),
        ]
        if len(self.members) == 1:
            flags.append("--bootstrap")
        settings = (self._home / name / "member.toml").read_text()
        if self.trusts_proxy:
            (trust,) = blocks("load-balancers.md", "HAProxy", "toml")
            settings = trust.replace("10.0.0.9", self.proxy) + settings
        file = self._home / name / "running.toml"
        file.write_text(settings)
        self._running[name] = self.network.run(["artemis-node", f"--config={file}", *flags, *further_flags], at=address)

    def kill(self, name):
        self._running.pop(name).remove()

    def wait_until_ready(self):
        for name, container in self._running.items():
            container.wait_until(
                lambda name=name: self.responds(f"https://{self.members[name]}:8443/readyz"), "is ready", 60
            )

    def responds(self, url, **options):
        try:
            return self.network.request(url, **options).is_success
        except httpx.HTTPError:
            return False

    def file(self, name, text):
        path = self.network.directory / name
        path.write_text(text)
        return path

    def get(self, path, **options):
        return self.network.request(self.url + path, token=self._admin_token, **options).json()

    def run_haproxy(self, config, at, url):
        """Run a configuration of the manual, with the addresses of these members, until it serves ``url``."""
        head = re.sub(r"^ +server n\d .*\n", "", config, flags=re.M)
        servers = ""
        for name, address in self.members.items():
            options = re.search(rf"^ +server {name} 10.0.0.\d(:8443.*)$", config, re.M)[1]
            servers += f"    server {name} {address}{options}\n"
        file = self.file(f"haproxy-{len(self.network.containers)}.cfg", self.adapt(head) + servers)
        container = self.network.run(["haproxy", "-db", "-f", str(file)], at=at)
        container.wait_until(lambda: self.responds(f"{url}/readyz", at=at), "passes requests on", 60)
        return container

    def run_load_balancer(self, edit=lambda config: config):
        (certificate,) = blocks("load-balancers.md", "HAProxy", "sh")
        self.as_admin(certificate.replace("10.0.0.9", self.proxy))
        (config,) = blocks("load-balancers.md", "HAProxy", "haproxy")
        config = config.replace("/etc/haproxy/artemis.pem", str(self.network.directory / "artemis.pem"))
        return self.run_haproxy(edit(config), self.proxy, f"https://{self.proxy}:8443")

    def passing(self, service):
        """The sorted (node, service id) of the instances that get traffic."""
        rows = self.get(f"/v1/health/service/{service}?passing")
        return sorted((row["Node"]["Node"], row["Service"]["ID"]) for row in rows)

    def findings(self):
        urls = [f"https://{each}:8443/api/status/report" for each in self.members.values()]
        reports = [self.network.request(url, token=self._admin_token) for url in urls]
        return {finding["code"] for report in reports for finding in report.json()["findings"]}

    def shell(self, script, at, environment=None, directory=None):
        """Run a script on a host until it ends, and return its output."""
        container = self.network.run(["sh", "-ec", script], environment, at=at, directory=directory)
        assert container.wait(START_S) == 0, container.log
        return container.log

    def run_nomad(self, address, consul, token, *, is_server):
        """Run a Nomad client, which finds its server through Consul's API."""
        (recipe,) = blocks("consul.md", "Nomad", "hcl")
        directory = self.network.directory / f"nomad-{address}"
        settings = {
            "name": f"nomad-{address}",
            "data_dir": str(directory),
            "bind_addr": address,
            "disable_update_check": True,
            "disable_anonymous_signature": True,
            "server": {"enabled": is_server, "bootstrap_expect": 1 if is_server else 0},
            "client": {
                "enabled": True,
                "network_interface": "eth0",
                "cpu_total_compute": 2000,
                "options": {
                    # These would probe the metadata addresses of clouds.
                    "fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean",
                    "driver.allowlist": "raw_exec",
                    "driver.raw_exec.enable": "1",
                },
            },
        }
        files = (
            self.file(f"nomad-{address}.json", json.dumps(settings)),
            self.file(f"nomad-{address}.hcl", self.adapt(recipe, consul)),
        )
        command = ["nomad", "agent", *(f"-config={file}" for file in files)]
        return self.network.run(command, {"CHECKPOINT_DISABLE": "1", "CONSUL_HTTP_TOKEN": token}, at=address)


def until_passing(estate, service, count):
    until(lambda: len(estate.passing(service)), equals=count, seconds=START_S)
    return estate.passing(service)
