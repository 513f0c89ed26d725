"""The recipe for OpenTofu in ``docs/consul.md`` works, with the real Consul provider and state backend."""

import contextlib
import os
import select
import shutil
import socket
import subprocess
from pathlib import Path

import pytest

from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support import programs
from tests.support.command_line import ARTEMIS
from tests.support.processes import signal_group_unless_gone
from tests.support.standard_cluster import StandardCluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.needs("tofu")]

CONFIGURATION, COMMANDS = programs.snippets("OpenTofu", programs.CONSUL_PAGE)
# Later commands run in other shells, and must use the recipe's variables too.
RECIPE = COMMANDS.replace("\ntofu init", "\nexport -p | grep ' CONSUL_' >token\ntofu init")
SERVICE, KEY, STATE = "billing-db", "config/billing/pool-size", "tofu/billing"
DATABASE_HOST = "127.0.0.20"
SETTLE_S = 120


class Project:
    """A directory with the recipe's ``main.tf``, and a shell environment that knows only the test's node."""

    def __init__(self, directory, cluster):
        self.cluster = cluster
        prefix = Path(shutil.which("tofu")).resolve().parents[1]
        self.directory = directory
        self.main = directory / "main.tf"
        self.main.write_text(CONFIGURATION.replace("10.0.0.20", DATABASE_HOST))
        # Without a block "direct", OpenTofu asks no registry for providers.
        settings = directory / "tofurc"
        settings.write_text(f'provider_installation {{\n  filesystem_mirror {{ path = "{prefix}/plugins" }}\n}}\n')
        self._environment = {
            "PATH": f"{ARTEMIS.parent}{os.pathsep}{os.environ['PATH']}",
            "HOME": str(directory),
            "CONDA_PREFIX": str(prefix),
            **cluster.variables,
            "CONSUL_HTTP_ADDR": f"{HOST}:{free_ports(1)[0]}",  # not port 8500, should the recipe lose its address
            "CHECKPOINT_DISABLE": "1",
            "TF_CLI_CONFIG_FILE": str(settings),
            "TF_CLI_ARGS": "-no-color",
        }

    @contextlib.contextmanager
    def shell(self, script, log):
        """Run ``script`` for the duration of the block, with its output in the file ``log``."""
        with (
            log.open("w") as output,
            subprocess.Popen(
                ["bash", "-ec", self.cluster.adapt(script)],
                cwd=self.directory,
                env=self._environment,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                text=True,
                start_new_session=True,
            ) as process,
        ):
            try:
                yield process
            finally:
                if process.poll() is None:
                    signal_group_unless_gone(process.pid)

    def run(self, script, status=0):
        """Run ``script``, confirm its prompt if it has one, and return its output."""
        log = self.directory / "run.log"
        with self.shell(script, log) as process:
            process.communicate("yes\n", SETTLE_S)
        assert process.returncode == status, log.read_text()
        return log.read_text()


@pytest.fixture
def project(tmp_path):
    flags = ["--consul", "--check-networks=127.0.0.0/8"]
    with checked(StandardCluster(tmp_path / "cluster", size=1, arguments=flags)) as cluster:
        yield Project(tmp_path, cluster)


@pytest.fixture
def client(project):
    with project.cluster.client() as client:
        yield client


@pytest.fixture
def consul(project):
    with project.cluster.http("/v1") as http:
        yield http


def test_the_recipe_applies_under_a_state_lock_and_destroys(project, client):
    log = project.directory / "apply.log"
    with project.shell(RECIPE, log) as apply:
        until(lambda: "Enter a value" in log.read_text() or apply.poll() is not None, "apply prompts", SETTLE_S)
        assert apply.poll() is None, log.read_text()
        assert client.keys.get(f"{STATE}/.lock").session
        assert "Error acquiring the state lock" in project.run(". ./token; tofu plan", status=1)
        apply.communicate("yes\n", SETTLE_S)
    assert apply.returncode == 0, log.read_text()

    (instance,) = client.lookup(SERVICE).instances
    assert (instance.ip, instance.port, instance.status) == (DATABASE_HOST, 5432, "up")
    assert client.keys.get(KEY).value == b"20"
    assert SERVICE.encode() in client.keys.get(STATE).value
    assert not (project.directory / "terraform.tfstate").exists()
    assert "No changes." in project.run(". ./token; tofu plan -detailed-exitcode")

    project.main.write_text(project.main.read_text().replace(DATABASE_HOST, "127.0.0.21"))
    project.run(". ./token; tofu apply")
    assert [each.ip for each in client.lookup(SERVICE).instances] == ["127.0.0.21"]

    assert "3 destroyed" in project.run(". ./token; tofu destroy")
    assert not client.lookup(SERVICE).instances
    assert client.keys.get(KEY) is None
    assert SERVICE.encode() not in client.keys.get(STATE).value


def test_a_check_block_is_not_run_and_keeps_its_status(project, client, consul):
    with socket.create_server((HOST, 0)) as target, socket.create_server((HOST, 0)) as control:
        check = f"""port = 5432
          check {{
            check_id = "tcp"
            name     = "tcp"
            tcp      = "{HOST}:{target.getsockname()[1]}"
            interval = "1s"
            timeout  = "1s"
          }}"""
        project.main.write_text(project.main.read_text().replace("port = 5432", check))
        project.run(RECIPE)

        # The node probes a later check with the same interval three times, so it has had time for the first one.
        probed = {"Name": "control", "Check": {"TCP": f"{HOST}:{control.getsockname()[1]}", "Interval": "1s"}}
        consul.put("/agent/service/register", json=probed).raise_for_status()
        control.settimeout(SETTLE_S)
        for _ in range(3):
            control.accept()[0].close()
        assert select.select([target], [], [], 0)[0] == []

    assert [each["Status"] for each in consul.get(f"/health/checks/{SERVICE}").json()] == ["critical"]
    assert [each.status for each in client.lookup(SERVICE).instances] == ["down"]

    project.main.write_text(project.main.read_text().replace("check {", 'check {\nstatus = "passing"'))
    # The provider plans no change if only the status differs.
    project.run(". ./token; tofu apply -replace=consul_service.db")
    assert [each.status for each in client.lookup(SERVICE).instances] == ["up"], "although the port is closed"


def test_a_service_cannot_be_created_with_a_token_that_has_a_read_limit(project, consul):
    output = project.run(COMMANDS.replace("--right register", "--right register --read-service billing-"), status=1)
    assert "node does not exist" in output
    assert "consul_service.db" in output.partition("Error:")[2]
    assert consul.get("/catalog/node/db1").json()["Node"]["Address"] == DATABASE_HOST
