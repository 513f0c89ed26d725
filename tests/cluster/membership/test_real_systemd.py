"""``install`` under the real systemd, on machines whose own names resolve to loopback, as on Debian and Ubuntu."""

from __future__ import annotations

import json
import re

import pytest

from jepsen_lite.cluster import READY_S
from jepsen_lite.waiting import until
from tests.support.systemd_machines import Network

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.slow,
    pytest.mark.repetition(
        of="cluster/membership/test_life_cycle.py::test_a_cluster_is_founded_changed_and_restored_as_the_manual_says"
    ),
]

INSTALLED = "cd /etc; sha256sum artemis/* artemis/.inst* systemd/system/artemis.service"


class Site:
    """An operator's machine with the directory ``cluster``, and the machines of the members."""

    def __init__(self, network):
        self.network, self.admin = network, network.admin
        self.machines = {}

    def artemis(self, line, server="host1"):
        return self.admin.attempt(
            f"ARTEMIS_SERVERS={server}:443 ARTEMIS_CACERT=cluster/ca.pem ARTEMIS_TOKEN_FILE=token artemis {line}"
        )

    def ask(self, line, server="host1"):
        done = self.artemis(line, server)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def install(self, name, host, options="", *files):
        """Copy a member's directory to a machine, which is booted if it is new, and install it with a strict umask."""
        if host not in self.machines:
            self.machines[host] = self.network.boot(host)
        self.admin.copy_to(self.machines[host], f"cluster/{name}", *files)
        return self.machines[host].attempt(f"umask 027; {name}/install {options}")

    def installed(self, *arguments):
        done = self.install(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stderr

    def set(self, name, key, value=None):
        path = self.admin.root / f"root/cluster/{name}/member.toml"
        text = re.sub(rf"(?m)^{key} = .*\n", "", path.read_text())
        path.write_text(text if value is None else f"{text}{key} = {json.dumps(value)}\n")

    def log_in(self):
        own = "--server host1:443 --cacert /etc/artemis/ca.pem --token-file /var/lib/artemis/admin-token"
        token = self.machines["host1"].run(f"artemis token create operator --right admin {own}")
        self.admin.run(f"umask 077; echo {token} >token")

    def wait_until_healthy(self):
        until(lambda: self.artemis("status").returncode, equals=0, seconds=2 * READY_S)


@pytest.fixture
def site(tmp_path):
    with Network(tmp_path) as network:
        yield Site(network)


def test_a_cluster_starts_by_host_name_changes_its_machines_and_is_restored(site):
    site.admin.run("artemis tls init cluster n1=host1:443 n2=host2:443 n3=host3:443 --cluster-name shop --raft-port 90")
    site.set("n1", "readers", 1)
    assert "waiting for other members: no data yet: waiting for n2, n3" in site.installed("n1", "host1")
    site.installed("n2", "host2")
    site.installed("n3", "host3")
    site.log_in()
    site.wait_until_healthy()
    assert "\nfirst certificate to expire: n1, at 20" in site.ask("status")
    site.ask("kv put currency EUR")

    # A replacement machine
    del site.machines["host2"]
    failed = site.install("n2", "host2")
    assert (failed.returncode, failed.stdout, "once with --rejoin" in failed.stderr) == (1, "", True), failed.stderr
    assert site.machines["host2"].service("LoadState") == "not-found"
    site.installed("n2", "host2", "--rejoin")
    site.wait_until_healthy()

    # A new member, and one at a new address
    site.ask("member add n4 host4:90 --directory cluster")
    site.installed("n4", "host4")
    site.wait_until_healthy()
    for line in ("$ a protection = false", "/^protection/ d"):
        for machine in site.machines.values():
            machine.run(f"sed -i '{line}' /etc/artemis/member.toml")
        assert "Not reloaded: n2 at https://host2:443, n3 at" in site.artemis("config reload").stderr
        assert site.ask("config reload --all").count("applied:") == 4
        settings = "curl -sf --cacert cluster/ca.pem --oauth2-bearer $(cat token) https://host1:443/api/status/config"
        value = "false" if "false" in line else "true"
        until(lambda shown=settings: json.loads(site.admin.run(shown))["properties"]["protection"], equals=value)
    site.ask("member remove n4 --directory cluster")
    site.machines["host3"].run("systemctl stop artemis; cp -r /var/lib/artemis kept")
    refused = site.artemis("member move n2 host4:90 --directory cluster")
    assert (refused.returncode, "without a response from n3" in refused.stderr) == (1, True), refused.stderr
    site.ask("member move n3 host4:90 --directory cluster")
    site.machines["host4"] = site.network.boot("host4")
    site.machines["host3"].copy_to(site.machines["host4"], "kept")
    site.machines["host4"].run("mv kept /var/lib/artemis")
    site.installed("n3", "host4")
    site.wait_until_healthy()

    # A restore, on one machine that has data and on new ones. The first attempt has a setting that cannot start.
    site.ask("snapshot save saved")
    site.ask("kv put currency USD")
    site.installed("n1", "host1")
    for host in ("host2", "host4"):
        site.machines[host] = site.network.boot(host)
    site.machines["host1"].run("systemctl stop artemis")
    site.set("n1", "probe_listen", "10.78.0.99:8081")
    failed = site.install("n1", "host1", "--restore saved --replace", "saved")
    assert "the member runs with them. The restored data stays" in failed.stderr
    site.set("n1", "probe_listen")
    site.installed("n1", "host1")
    site.installed("n2", "host2", "--restore saved", "saved")
    site.installed("n3", "host4", "--restore saved", "saved")
    site.wait_until_healthy()
    assert site.ask("kv get currency").strip() == "EUR"


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_member_of_two_moves_with_force(site, role):
    site.admin.run("artemis tls init cluster n1=host1:443 n2=host2:443")
    site.installed("n1", "host1")
    site.installed("n2", "host2")
    site.log_in()
    site.wait_until_healthy()
    site.ask(f"leader move {'n2' if role == 'leader' else 'n1'}")
    assert "use --force" in site.artemis("member move n2 host2:2443 --directory cluster").stderr
    done = site.artemis("member move n2 host2:2443 --directory cluster --force")
    assert (done.returncode, "install cluster/n2 at host2:2443" in done.stderr) == (5, True), done.stderr
    site.installed("n2", "host2")
    site.wait_until_healthy()
    site.ask("member move n2 host2:2443 --directory cluster")
    assert " host2:2443 " in site.ask("member list")
    assert ":2443 " in site.machines["host2"].run("ss -lnt")


def test_a_failed_change_is_undone_and_its_correction_installs(site):
    site.admin.run("artemis tls init cluster n1=host1:443 --backup-dir /srv/new/backups")
    site.set("n1", "dns_allowed", "10.78.0.0/24")

    # The first installation
    site.set("n1", "dns_listen", "10.78.0.99:53")
    failed = site.install("n1", "host1")
    host = site.machines["host1"]
    assert (failed.returncode, "dns_listen = 10.78.0.99:53: cannot listen" in failed.stderr) == (1, True), failed.stderr
    assert (host.service("LoadState"), host.run("ls -A /etc/artemis")) == ("not-found", "")
    site.set("n1", "dns_listen", "10.78.0.1:53")
    assert site.installed("n1", "host1") == ""
    site.log_in()
    until(lambda: host.run("ls /srv/new/backups"), seconds=READY_S)

    # A later one
    before = host.run(INSTALLED)
    site.set("n1", "dns_listen", "10.78.0.99:53")
    failed = site.install("n1", "host1")
    assert (failed.returncode, "dns_listen = 10.78.0.99:53: cannot listen" in failed.stderr) == (1, True), failed.stderr
    assert (host.run(INSTALLED), site.artemis("status").returncode) == (before, 0)
    site.set("n1", "dns_listen", "10.78.0.1:54")
    site.set("n1", "check_ca_file", "/srv/missing.pem")  # an exit code after which systemd does not restart
    failed = site.install("n1", "host1")
    assert (failed.returncode, "check_ca_file = /srv/missing.pem" in failed.stderr) == (1, True), failed.stderr
    site.set("n1", "check_ca_file")
    site.installed("n1", "host1")
    assert "10.78.0.1:54 " in host.run("ss -lnu")

    # A new certificate needs no restart, and one that the member would reject changes nothing.
    pid = host.service("MainPID")
    site.admin.run("artemis tls issue cluster n1 registry.example --days 1000")
    expiry = json.loads(site.ask("status --json"))["members"][0]["certificate_expires_ms"]
    site.installed("n1", "host1")
    until(lambda: json.loads(site.ask("status --json"))["members"][0]["certificate_expires_ms"] > expiry)
    before = host.run(INSTALLED)
    site.admin.run("cp cluster/n1/key.pem good.pem; cp cluster/ca-key.pem cluster/n1/key.pem")
    assert site.install("n1", "host1").returncode == 2
    assert (host.run(INSTALLED), host.service("MainPID")) == (before, pid)
    site.admin.run("cp good.pem cluster/n1/key.pem")

    # A backup directory never stops the member.
    for damage in ("chmod 700 /srv/new", "rm -r /srv/new", "touch /srv/new"):
        host.run(f"{damage}; systemctl restart artemis")
        until(lambda: "backups to /srv/new/backups are failing" in site.artemis("status").stdout, seconds=READY_S)
        assert host.service("NRestarts") == "0"
    assert "cannot save backups" in site.installed("n1", "host1")
    host.run("mkdir -p /srv/disk/lost+found")
    site.set("n1", "backup_dir", "/srv/disk")
    site.installed("n1", "host1")
    until(lambda: ".backup" in host.run("ls /srv/disk"), seconds=READY_S)


@pytest.mark.parametrize(
    ("python", "mode", "cause"),
    [
        ("/home/ann/.pyenv", 755, "the service cannot use /home"),
        ("/srv/private/python", 700, "the user artemis cannot run /srv/artemis/bin/artemis-node"),
    ],
)
def test_a_python_that_the_service_cannot_use_is_refused_first(site, python, mode, cause):
    admin = site.admin
    admin.run(f"mkdir -p {python}; mount --bind /opt/python {python}; chmod {mode} $(dirname {python})")
    site.network.create_environment(admin, python, "/srv/artemis")
    admin.run("artemis tls init cluster n1=admin:443")
    failed = admin.attempt("PATH=/srv/artemis/bin:$PATH cluster/n1/install")
    assert (failed.returncode, cause in failed.stderr, python in failed.stderr) == (2, True, True), failed.stderr
    assert (admin.service("LoadState"), (admin.root / "etc/artemis").exists()) == ("not-found", False)
