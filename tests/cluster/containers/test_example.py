"""The Compose projects, with the commands that ``docs/containers.md`` prints."""

import os
import re
import shlex
import shutil
import subprocess
import sys

import httpx
import pytest
import yaml

from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.cluster.containers.sites import EXAMPLE, GUIDE, Site
from tests.support.compose import Compose
from tests.support.containers import container_network
from tests.support.image import instructions
from tests.support.paths import ROOT
from tests.support.programs import snippets

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

# Unlike the example's caller, this one depends on the drain: it uses a list that is up to a second old, and never
# tries another replica. Its first failed call ends it.
LOAD = """
import time, httpx
from artemis.client import ArtemisClient
with ArtemisClient(["registry:8080"]) as client, httpx.Client(timeout=60) as http:
    orders = client.follow("orders")
    history = []
    for count in range(100_000):
        now = time.monotonic()
        history = [entry for entry in history if entry[0] > now - 1] + [(now, orders.instances)]
        known = history[0][1]
        print("served by", http.get(known[count % len(known)].url).raise_for_status().text, flush=True)
        time.sleep(0.005)
"""


@pytest.fixture
def network(tmp_path):
    with container_network(tmp_path) as network:
        yield network


def test_the_guide_shows_the_files_of_the_example():
    files = [(EXAMPLE / name).read_text("utf-8") for name in ("Dockerfile", "compose.yml")]
    assert snippets("An example with Compose", GUIDE) == files


def until_served_by(caller, replicas):
    earlier = len(caller.log)
    caller.wait_until(lambda: set(re.findall(r"served by (.+)\n", caller.log[earlier:])) >= replicas, "is served", 60)


def test_replacing_a_replica_under_load_fails_no_call(network):
    start, replace = re.findall(r"(?m)(?:^    docker .*\n)+", GUIDE.read_text("utf-8"))
    project = Compose(network, EXAMPLE / "compose.yml")
    for line in start.splitlines():
        project.run(line)
    (caller,) = project.replicas["caller"]
    load = network.run(["python", "-c", LOAD])
    for each in (caller, load):
        until_served_by(each, {"orders-1", "orders-2"})

    for line in replace.splitlines():
        project.run(line)
    for each in (caller, load):
        until_served_by(each, {"orders-2", "orders-3"})
    assert "failed:" not in caller.log
    assert [replica.state for replica in project.replicas["orders"]] == ["dead", "running", "running"]
    assert not any("warning:" in replica.log for replica in project.replicas["orders"])
    caller.send()
    assert caller.wait(60) == 0


@pytest.mark.repetition
def test_the_dockerfile_installs_what_its_command_needs(tmp_path, package_index):
    ignored = (ROOT / ".dockerignore").read_text("utf-8").replace("**/", "").split()
    assert "!examples/containers" in ignored
    shutil.copytree(ROOT, tmp_path / "source", symlinks=True, ignore=shutil.ignore_patterns(*ignored))
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "image"], check=True)
    environment = {**os.environ, **package_index, "PATH": f"{tmp_path / 'image' / 'bin'}:{os.defpath}"}
    install = dict(instructions(EXAMPLE / "Dockerfile"))["RUN"].replace("/source", str(tmp_path / "source"))
    registry, port = free_ports(2)
    server = f"artemis run orders --server 127.0.0.1:{registry} --port {port} -- gunicorn --check-config web:app"
    for line in (install, server):
        subprocess.run(shlex.split(line), env=environment, cwd=EXAMPLE, check=True)


@pytest.mark.repetition
def test_a_container_keeps_its_lease_without_n1_only_if_it_names_all_members(network, tmp_path):
    project = Compose(network, ROOT / "configs" / "compose.yml")
    project.run("docker compose up --build --detach")
    (recipe,) = snippets("Reaching the registry", GUIDE)
    site = Site(network, "orders", tmp_path)
    for name, servers in {"all": yaml.safe_load(recipe)["environment"]["ARTEMIS_SERVERS"], "one": "n1:8080"}.items():
        site.run(f"artemis run orders --instance {name} --port 8000 --ttl 3s -- ./server", servers=servers)

    def renewals():
        url = f"http://{project.replicas['n2'][0].ip}:8080/api/instances?service=orders"
        return {row["instance_id"]: row["renewed_at"] for row in network.request(url).json()["instances"]}

    until(lambda: set(renewals()), equals={"all", "one"}, ignoring=(httpx.HTTPError,))
    project.run("docker stop artemis-n1-1")
    until(lambda: set(renewals()), equals={"all"}, ignoring=(httpx.HTTPError,))
    last = renewals().get("all", 0)
    until(lambda: renewals().get("all", 0) > last, ignoring=(httpx.HTTPError,))
