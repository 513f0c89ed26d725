"""The extras ``cli`` and ``testing`` in new environments, beside an application's own web framework."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from artemis.api.programs.cli import tools
from jepsen_lite.cluster import Cluster, free_ports
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support.command_line import SERVER_COMMANDS, Done
from tests.support.paths import ROOT
from tools.releases import uv

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

OLD_APPLICATION = ("fastapi==0.110.0", "uvicorn==0.30.0", "websockets==12.0")

SCRIPT = """
0 status
0 register orders o1 --url {node} --group stable --permanent
0 register orders o2 --url {node} --group next --permanent --check tcp
0 wait orders --group next
0 services
0 instances orders
0 machines
0 find o1
0 describe orders o1
0 why orders
0 history orders
0 outages --orderly
0 checks list
0 checks run orders o2
0 listeners
0 traffic orders
0 pull-out orders o1 --reason test
0 bring-back orders o1 --reason test
0 canary set orders next 10 --reason test
0 canary promote orders next --reason test
0 canary rollback orders next --reason test
0 rule set orders colors stable=3 next=1 --reason test
0 rule set orders colors stable=1 next=1 --reason test
0 rule rollback orders colors --reason test
0 release orders colors --reason test
0 rule delete orders colors --reason test
0 kv put config/limit 50
0 kv get config/limit
0 kv list config/
0 kv exec --keys-env config/ --keys-dir config/=settings -- true
0 kv history config/
0 kv export config/ > keys.json
0 kv delete config/limit
1 kv undo 1
0 kv restore config/ --to 1h --dry-run
0 kv purge config/limit
0 kv import keys.json
0 team set shop --service orders* --keys config/ --share 10%
0 team list
0 team show shop
0 export --format toml > all.toml
0 export --format yaml > all.yaml
0 apply -f all.toml
0 apply -f all.yaml --dry-run
0 apply --schema
0 team delete shop
0 host declare db-host-1 --address 10.0.0.2 --meta rack=r7
0 host list
1 host end-maintenance db-host-1
0 host undeclare db-host-1
0 lock nightly -- true
0 locks
0 run jobs --port {free} --ip 127.0.0.1 -- true
0 run jobs --port {free} --ip 127.0.0.1 --primary -- true
0 primary enable orders
0 primary list
0 primary move orders --to o2
0 primary disable orders
0 snapshot save saved.backup
0 snapshot inspect saved.backup
0 token create orders --right register --service orders*
0 token update orders --days 30
0 token rotate orders
0 token list
0 token delete orders
2 issuer add corp --url http://127.0.0.1:1 --audience artemis
0 issuer list
1 issuer remove corp
0 whoami
0 debug debug.tar.gz
0 config print
1 xds-bootstrap
0 monitoring alerts
0 context add other --server 127.0.0.1:1 --cluster other
0 context use other
0 context list
0 context remove other
0 config reload
0 region export us --service orders* > us.invitation
0 region list
2 region import us.invitation
0 region unexport us
1 region remove eu
0 failover list
2 failover set orders --to eu --reason test
0 failover unset orders
0 member list
0 leader move n1
2 member promote n9
2 member move n9 127.0.0.1:{free}
2 member replace n9 n8 127.0.0.1:{free}
2 member remove n9
2 member install missing
2 member add n1 127.0.0.1:{free}
0 bridge eureka {node}/eureka --dry-run
3 bridge consul {node} --dry-run
0 bridge artemis {node} --dry-run
0 unregister orders o1
0 lost
1 dismiss orders
0 completion bash
"""
"""Each line is an exit code and a command. The node refuses changes that need more nodes or regions. It also stands in
for the bridge's old registries, but lacks a part of Consul's API that the bridge asks for."""
STREAMS = ("watch orders", "kv watch config/")

TEST_OF_AN_APPLICATION = """
import asyncio
from artemis.client import Instance, Refused
from artemis.client.testing import registry

orders = Instance(service_id="orders", instance_id="o1", url="http://127.0.0.1:9/")
with registry() as memory, memory.client() as client:
    client.register(orders)
    assert client.follow("orders").pick().instance_id == "o1"
    assert next(iter(client.watch(["orders"]))).services
    client.keys.put("limit", "50")
    with client.lock("nightly"):
        client.pull_out(orders, by="ann", reason="test")
    assert client.why("orders", "o1")[0].code == "pulled-out"
    try:
        client.request("/api/missing")
    except Refused as error:
        print(error.code)

    async def read():
        async with memory.async_client() as other:
            return await other.keys.get("limit")

    print(asyncio.run(read()).value)
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("dist")
    build = [sys.executable, "-m", "build", "--no-isolation", "--wheel", "--outdir", directory, ROOT]
    subprocess.run(build, check=True, capture_output=True)
    return next(directory.glob("*.whl"))


def install(directory: Path, *requirements: str) -> Path:
    """Create an environment, and return its directory of programs."""
    uv("venv", "--python", sys.executable, directory)
    uv("pip", "install", "--python", directory, *requirements)
    return directory / "bin"


def run(*command: str | Path, cwd: Path, **environment: str) -> Done:
    done = subprocess.run(
        command, cwd=cwd, env=os.environ | environment, capture_output=True, text=True, timeout=120, check=False
    )
    return Done(done.returncode, done.stdout, done.stderr)


def command_paths(command: click.Command, *path: str) -> Iterator[str]:
    if not isinstance(command, click.Group):
        yield " ".join(path)
        return
    for name, each in command.commands.items():
        yield from command_paths(each, *path, name)


def test_the_script_has_every_command() -> None:
    lines = [line[2:] for line in SCRIPT.splitlines()] + [*STREAMS, *SERVER_COMMANDS]
    paths = command_paths(tools.command)
    assert [path for path in paths if not any(f"{line} ".startswith(f"{path} ") for line in lines)] == []


@pytest.mark.repetition
def test_with_only_the_extra_cli_every_command_works_or_says_what_to_install(wheel: Path, tmp_path: Path) -> None:
    artemis = install(tmp_path / "environment", f"{wheel}[cli]") / "artemis"
    (free,) = free_ports(1)
    settings = ["--consul", "--region", "lab", "--check-networks", "127.0.0.0/8"]
    with checked(Cluster(tmp_path / "cluster", size=1, arguments=settings)) as cluster:
        node = cluster.addresses["n1"].url
        environment = {"ARTEMIS_SERVERS": node, "ARTEMIS_TOKEN_FILE": str(cluster.data_dir("n1") / "admin-token")}
        environment["XDG_CONFIG_HOME"] = str(tmp_path / "config")
        wrong = {}
        for line in SCRIPT.format(node=node, free=free).strip().splitlines():
            command, _, output = line[2:].partition(" > ")
            done = run(artemis, "--timeout", "30s", *shlex.split(command), cwd=tmp_path, **environment)
            if done.code != int(line[0]) or "Traceback" in done.err or "pip install" in done.err:
                wrong[line] = done
            if output:
                (tmp_path / output).write_text(done.out)
        assert not wrong, "\n".join(f"{line}: {done}" for line, done in wrong.items())
        for line in STREAMS:
            command = [artemis, *line.split(), "--server", node]
            with subprocess.Popen(command, stdout=subprocess.PIPE) as watch:
                first_line = watch.stdout.readline()
                watch.send_signal(signal.SIGTERM)
            assert first_line, line
        words = {"COMP_WORDS": "artemis instances or", "COMP_CWORD": "2", "_ARTEMIS_COMPLETE": "bash_complete"}
        until(lambda: run(artemis, cwd=tmp_path, ARTEMIS_SERVERS=node, **words).out == "plain,orders\n")

    helps = "import sys; from artemis.api.programs.cli import tools;"
    helps += "print(sum(tools.main(x.split()) for x in sys.argv[1:]))"
    lines = [f"{path} --help" for path in ("", *command_paths(tools.command))]
    done = run(artemis.with_name("python"), "-c", helps, *lines, cwd=tmp_path)
    assert (done.out.count("Usage: "), done.out.splitlines()[-1], done.err) == (len(lines), "0", "")


def test_the_extra_cli_leaves_an_applications_uvicorn_alone(wheel: Path, tmp_path: Path, cluster: Cluster) -> None:
    programs = install(tmp_path / "environment", *OLD_APPLICATION, f"{wheel}[cli]")
    artemis = programs / "artemis"
    (tmp_path / "old.toml").touch()
    for command, code in [([artemis, *line.split()], 2) for line in SERVER_COMMANDS] + [([f"{artemis}-node"], 1)]:
        done = run(*command, cwd=tmp_path)
        assert (done.code, done.err.count("\n")) == (code, 1), done
        assert "pip install 'artemis-registry[server]'" in done.err

    (tmp_path / "shop.py").write_text("import fastapi; app = fastapi.FastAPI()")
    (port,) = map(str, free_ports(1))
    node = cluster.addresses["n1"].url
    server = [programs / "uvicorn", "shop:app", "--port", port]
    command = [artemis, "run", "shop", "--server", node, "--ip", "127.0.0.1", "--port", port, "--drain", "1ms"]
    with subprocess.Popen([*command, "--", *server], cwd=tmp_path) as running:
        waited = run(artemis, "wait", "shop", "--server", node, "--timeout", "60s", cwd=tmp_path)
        running.send_signal(signal.SIGTERM)
    assert waited.code == 0, waited
    assert run(artemis, "lock", "nightly", "--server", node, "--", server[0], "--version", cwd=tmp_path).out.startswith(
        "Running uvicorn 0.30.0"
    )


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("beside", [(), OLD_APPLICATION, ("fastapi", "uvicorn")], ids=["alone", "old", "newest"])
def test_the_extra_testing_works_beside(beside: tuple[str, ...], wheel: Path, tmp_path: Path) -> None:
    python = install(tmp_path / "environment", *beside, f"{wheel}[testing]") / "python"
    done = run(python, "-c", TEST_OF_AN_APPLICATION, cwd=tmp_path)
    assert done == (0, "http-404\nb'50'\n", "")
