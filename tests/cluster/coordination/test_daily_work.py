"""The manual's contexts and settings for any program, as an operator of two clusters with TLS and tokens uses them."""

import asyncio
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack

import pytest

from artemis.api.common.coordination.limits import PAGE_ROWS_MAX
from artemis.client import ArtemisClient, AsyncArtemisClient, Put
from jepsen_lite.cluster import Cluster, free_ports
from jepsen_lite.waiting import until, until_async
from tests.cluster.calls import checked
from tests.support.command_line import ARTEMIS
from tests.support.paths import ROOT
from tests.support.processes import signal_group_unless_gone
from tests.support.recipe_tokens import command_line
from tests.support.standard_cluster import StandardCluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

PAGE = "program-settings.md"


class Shell:
    """An operator's shell in an empty directory, without any variable of Artemis."""

    def __init__(self, directory, stack):
        self.directory = directory
        self._stack = stack
        self.variables = {
            **os.environ,
            "PATH": f"{ARTEMIS.parent}:{os.environ['PATH']}",
            "XDG_CONFIG_HOME": str(directory / "config"),
        }

    def run(self, line, code=0):
        done = subprocess.run(
            ["bash", "-c", line], cwd=self.directory, env=self.variables, capture_output=True, text=True, timeout=120
        )
        assert done.returncode == code, done.stderr
        return done.stdout if code == 0 else done.stderr

    def start(self, line):
        """Start a command in the background. Return it, and a function that returns the lines of its output."""
        log = self.directory / f"{len(list(self.directory.glob('*.log')))}.log"
        with log.open("w") as output, log.with_suffix(".err").open("w") as errors:
            process = subprocess.Popen(
                ["bash", "-c", f"exec {line}"],
                cwd=self.directory,
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
                start_new_session=True,
            )
        self._stack.callback(process.wait)
        self._stack.callback(signal_group_unless_gone, process.pid)
        process.errors = log.with_suffix(".err").read_text
        return process, lambda: log.read_text().splitlines()


@pytest.fixture
def shell(tmp_path):
    (tmp_path / "home").mkdir()
    with ExitStack() as stack:
        yield Shell(tmp_path / "home", stack)


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    with checked(Cluster(tmp_path_factory.mktemp("cluster"), size=1)) as cluster:
        yield cluster


def rebuild(cluster):
    cluster.kill(*cluster.running())
    for node in cluster.ids:
        shutil.rmtree(cluster.data_dir(node))
    cluster.heal()


def test_two_contexts_and_a_script_that_knows_nothing_of_artemis(tmp_path, shell):
    prod = StandardCluster(tmp_path / "prod", size=1, arguments=["--cluster-name=prod"])
    staging = StandardCluster(tmp_path / "staging", size=1, arguments=["--cluster-name=staging"])
    with checked(prod), checked(staging):
        for name, cluster in (("prod", prod), ("staging", staging)):
            (shell.directory / f"{name}.token").write_text(cluster.admin_token)
            line = command_line("reference/command-line.md", f"artemis context add {name} ")
            line = re.sub(r"(?<=--server )\S+", cluster.urls[0].removeprefix("https://"), line)
            shell.run(re.sub(r"(?<=--cacert )\S+", str(cluster.ca_file), line))
        shell.run(command_line("reference/command-line.md", "artemis context use "))
        assert "(cluster prod)" in shell.run(command_line("reference/command-line.md", "artemis status --context"))
        assert shell.run("artemis whoami").startswith("token operator (cluster staging)")
        with prod.http() as http:
            page = http.get("/ui/", headers={"authorization": f"Bearer {prod.admin_token}"}).text
        assert re.search(r"<title>[^<]* prod .*cluster <strong>prod</strong>", page, re.S)

        # Neither cluster gets what is meant for the other.
        assert "nor a member" in shell.run(f"artemis status --context prod --server {staging.urls[0]}", code=2)
        wrong = f"--server {prod.urls[0]} --cacert {prod.ca_file} --token-file prod.token"
        shell.run(f"artemis context add moved {wrong} --cluster staging")
        for command in ("kv put a 1", "snapshot save backup", "status"):
            done = subprocess.run(
                [ARTEMIS, "--context=moved", *command.split()], env=shell.variables, capture_output=True, text=True
            )
            assert done.returncode != 0
            assert "but this is 'prod'" in done.stderr, command

        (shell.directory / "set.toml").write_text('cluster = "prod"\n[[keys]]\nkey = "a"\nvalue = "1"\n')
        assert "is for the cluster 'staging'" in shell.run("artemis apply -f set.toml --context moved", code=2)
        nested = f"ARTEMIS_SERVERS={staging.urls[0]} artemis --context prod {{}} -- artemis whoami"
        for wrapper in ("lock job", "run job --port 1 --primary"):
            assert "(cluster prod)" in shell.run(nested.format(wrapper))

        text = (ROOT / "docs" / PAGE).read_text("utf-8")
        (shell.directory / "report.sh").write_text(text.partition("```sh\n")[2].partition("```")[0])
        (shell.directory / "report.sh").chmod(0o755)
        *setup, execute = re.findall(r"^    (artemis .*)$", text.partition("```sh")[0], re.M)
        assert "no keys" in shell.run(execute.replace("--token-file report.token", ""), code=1)
        shell.variables["ARTEMIS_CONTEXT"] = "staging"  # --token-file would switch the default off
        for line in setup:
            shell.run(line)
        shell.run(execute.replace("config/report/", "config/other/"), code=4)
        assert shell.run("artemis kv list --context prod").split() == ["KEY", "BYTES", "REVISION", "SESSION"]
        assert re.search(r"config/report/limit .* 50\n", shell.run("artemis kv list --values"))

        with_token = "artemis kv exec --context staging --token-file report.token --keys-env config/report/"
        assert shell.run(f"{with_token} -- artemis whoami").startswith("token report (cluster staging)")

        program, lines = shell.start(execute)
        until(lines, equals=["database 10.0.0.9, limit 50"])
        shell.run("artemis kv put config/report/limit 60")
        until(lambda: lines()[1:], equals=["database 10.0.0.9, limit 60"])

        # In an outage, only a program without variables can start.
        staging.kill(*staging.ids)
        shell.run(execute.replace(" -- ", " --timeout 1s -- "), code=3)
        files_only = execute.replace("--keys-env config/report/", "")
        second, second_lines = shell.start(files_only)
        until(second_lines, equals=["database , limit 60"])
        staging.heal()
        shell.run("artemis kv put config/report/limit 70")
        until(lambda: lines()[2:], equals=["database 10.0.0.9, limit 70"])
        until(lambda: second_lines()[1:], equals=["database , limit 70"])
        second.terminate()
        assert second.wait(60) == 128 + signal.SIGTERM

        rebuild(staging)
        admin = f"--token-file {staging.data_dir('n1') / 'admin-token'} --context staging"
        shell.run(f"artemis token create operator --right admin {admin} > staging.token")
        shell.run(f"{setup[-1].replace(' --output ', ' > ')}.new && mv report.token.new report.token")
        until(lambda: "the cluster was rebuilt" in program.errors())
        assert shell.run(files_only.replace("./report.sh", "cat settings/limit")) == "70"
        shell.run("artemis kv put config/report/limit 80")
        until(lambda: lines()[3:], equals=["database 10.0.0.9, limit 80"])
        assert program.poll() is None


LISTENER = """
import os, signal, socket, sys
show = lambda *_: print(os.environ["LIMIT"], os.environ["COLOR"], open("files/limit").read(), flush=True)
signal.signal(signal.SIGUSR1, show)
show()
server = socket.create_server(("127.0.0.1", int(sys.argv[1])))
while True:
    server.accept()[0].close()
"""


@pytest.mark.parametrize("is_primary", [False, True])
def test_run_gives_a_registered_program_its_keys(cluster, shell, service, is_primary):
    url = cluster.addresses["n1"].url
    shell.variables |= {"ARTEMIS_SERVERS": url, "LIMIT": "from the shell"}
    keys = f"--keys-env {service}/all/ --keys-env {service}/own/ --keys-dir {service}/own/=files --keys-signal usr1"

    def start():
        (port,) = free_ports(1)
        options = f"--ip 127.0.0.1 --port {port} {'--primary' if is_primary else '--drain 0'} {keys}"
        return shell.start(f"artemis run {service} {options} -- {sys.executable} -c {shlex.quote(LISTENER)} {port}")

    with ArtemisClient([url]) as client:
        values = {"all/limit": "1", "all/color": "red", "own/limit": "2"}
        client.keys.transaction([Put(f"{service}/{name}", value) for name, value in values.items()])
        first, lines = start()
        until(lambda: client.lookup(service).instances)
        if is_primary:
            standby, standby_lines = start()
            until(lambda: "waiting to become" in standby.errors())
        client.keys.put(f"{service}/own/limit", "3")
        until(lines, equals=["2 red 2", "2 red 3"])
        first.terminate()
        assert first.wait(60) == 128 + signal.SIGTERM
        if is_primary:  # it gets the keys as of its election
            until(lambda: standby_lines()[:1], equals=["3 red 3"])
            standby.terminate()
            standby.wait(60)

        client.keys.put(f"{service}/own/path", "/tmp")
        refused, lines = start()
        assert (refused.wait(60), lines()) == (2, [])
        assert "must not set PATH" in refused.errors()


def test_a_program_gets_more_keys_than_one_page_holds(cluster, shell):
    url = shell.variables["ARTEMIS_SERVERS"] = cluster.addresses["n1"].url
    count = PAGE_ROWS_MAX + 100
    with ArtemisClient([url]) as client:
        for first in range(0, count, 100):
            client.keys.transaction([Put(f"many/key/{number}", str(number)) for number in range(first, first + 100)])
    script = "env | grep -c ^KEY_; ls files/key | wc -l"
    assert (
        shell.run(f"artemis kv exec --keys-env many/ --keys-dir many/=files -- sh -c '{script}'").split()
        == [str(count)] * 2
    )
    with ArtemisClient([url]) as client:
        for number in range(os.sysconf("SC_ARG_MAX") // 100_000 + 1):
            client.keys.put(f"large/{number}", "x" * 100_000)
    assert "use --keys-dir" in shell.run("artemis kv exec --keys-env large/ -- true", code=2)
    assert len(shell.run("artemis kv list many/ --values").splitlines()) == 1 + count


def test_the_command_of_a_watch_is_retried_and_not_run_for_a_rebuilt_cluster(cluster, shell):
    shell.variables["ARTEMIS_SERVERS"] = cluster.addresses["n1"].url
    shell.run("artemis kv put app/a 1")
    watch, lines = shell.start("artemis kv watch app/ --exec 'cat; echo null; test ! -e broken'")

    def runs():
        batches = [[]]
        for each in map(json.loads, lines()):
            if each is None:
                batches.append([])
            else:
                batches[-1].append(f"{each['type']} {each['key']}")
        return batches[:-1]

    until(runs, equals=[["present app/a"]])
    shell.run("touch broken; artemis kv put app/b 2")
    until(lambda: runs()[1:3], equals=[["put app/b"], ["present app/a", "present app/b"]])
    rebuild(cluster)
    until(lambda: "The cluster was rebuilt" in watch.errors())
    shell.run("rm broken; artemis kv put app/c 3")
    until(lambda: runs()[-1], equals=["present app/c"])
    shell.run("artemis kv delete app/c")
    until(lambda: runs()[-1], equals=["delete app/c"])
    assert all(runs())


def test_closing_a_view_ends_its_thread_and_its_long_poll(cluster, caplog, monkeypatch):
    monkeypatch.setattr("artemis.client.connection.cursor.RevisionCursor.__init__.__defaults__", (3_600.0,))

    def threads():
        return sum(each.name == "artemis-client-keys" for each in threading.enumerate())

    with ArtemisClient([cluster.addresses["n1"].url]) as client:
        kept = client.keys.follow("kept/")
        views = [client.keys.follow(f"view/{number}/") for number in range(10)]
        until(threads, equals=11)
        for number, view in enumerate(views):
            view.close()
            client.keys.follow(f"brief/{number}/").close()
        until(threads, equals=1, seconds=20)
        client.keys.put("kept/a", "1")
        until(lambda: "a" in kept)
    assert not caplog.records


@pytest.mark.anyio
async def test_closing_a_view_ends_its_task(cluster, caplog, monkeypatch):
    monkeypatch.setattr("artemis.client.connection.cursor.RevisionCursor.__init__.__defaults__", (3_600.0,))

    def tasks():
        return sum(each.get_name() == "artemis-client-keys" for each in asyncio.all_tasks())

    async with AsyncArtemisClient([cluster.addresses["n1"].url]) as client:
        async with await client.keys.follow("task/") as view:
            await client.keys.put("task/a", "1")
            await until_async(lambda: "a" in view)
            await client.keys.put("other", "1")
            assert tasks() == 1
        await until_async(tasks, equals=0, seconds=20)
    assert not caplog.records
