"""Three members with the variables of the chart, each in a network namespace that has only IPv6 to the others."""

import shlex
import shutil
import subprocess

import pytest

from tests.kubernetes.helm import rendered
from tests.kubernetes.kubelet import BIN, UNSHARE, WITH_NAMES, environment_of, is_supported
from tools.releases import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

NETWORK = """
mount -t tmpfs none /run
ip link set lo up
ip link add pods type bridge
ip link set pods up
ip address add fd00::100/64 dev pods nodad
"""
POD = """
ip netns add {name}
ip link add {name} type veth peer name eth0 netns {name}
ip link set {name} master pods up
ip -n {name} link set lo up
ip -n {name} link set eth0 up
ip -n {name} address add {ip}/64 dev eth0 nodad
ip netns exec {name} {command} &
"""
CLIENT = """
import dns.message, dns.query, httpx
from artemis.client import ArtemisClient, Instance, RetryPolicy
from jepsen_lite.waiting import until

def is_ready(ip):
    try:
        return httpx.get(f"http://[{ip}]:8081/readyz?stale", trust_env=False).is_success
    except httpx.TransportError:
        return False

def addresses():
    response = dns.query.tcp(dns.message.make_query("orders.service.artemis.", "AAAA"), "fd00::3", 30, 8600)
    return [record.address for records in response.answer for record in records]

until(lambda: [is_ready(f"fd00::{number}") for number in (1, 2, 3)], equals=[True] * 3, seconds=120)
with ArtemisClient(["http://[fd00::1]:8080"], policy=RetryPolicy(budget_s=30)) as client:
    client.register(Instance(service_id="orders", instance_id="1", url="http://[fd00::99]:80"))
    until(addresses, equals=["fd00::99"])
"""


def test_members_serve_an_ipv6_only_network(tmp_path):
    if not (is_supported() and shutil.which("helm") and shutil.which("ip")):
        pytest.skip("needs helm, ip and user namespaces")
    values = {
        "ipFamily": "IPv6",
        "advertise": "http://$(POD_IP):8080",
        "dns": {"enabled": True, "allowed": ["fd00::/64"]},
    }
    (container,) = rendered(values)["StatefulSet", "artemis"]["spec"]["template"]["spec"]["containers"]
    pods = {f"artemis-{ordinal}": f"fd00::{ordinal + 1}" for ordinal in range(3)}
    (tmp_path / "hosts").write_text("".join(f"{ip} {name}.artemis-members\n" for name, ip in pods.items()))
    (tmp_path / "nsswitch.conf").write_text("hosts: files\n")
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text("the secret of all members")
    script = NETWORK
    for name, ip in pods.items():
        variables = environment_of(container, {"metadata.name": name, "metadata.namespace": "a", "status.podIP": ip})
        variables |= {"ARTEMIS_DATA_DIR": tmp_path / name, "ARTEMIS_SECRET_FILE": tmp_path / "secret"}
        command = ["env", *(f"{key}={value}" for key, value in variables.items()), str(BIN / "artemis-node")]
        script += POD.format(name=name, ip=ip, command=shlex.join(command))
    script += shlex.join([str(BIN / "python"), "-c", CLIENT]) + "\n"
    script += shlex.join([str(BIN / "artemis"), "status", "--server=[fd00::2]:8080", "--timeout=60s"])
    # The nodes end with the first process of their PID namespace.
    isolated = [*UNSHARE, "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", WITH_NAMES, tmp_path]
    done = subprocess.run(
        [*isolated, "sh", "-ec", script], cwd=ROOT, capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "http://[fd00::3]:8080" in done.stdout
