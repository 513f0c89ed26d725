"""Real programs that use Consul's keys, sessions and locks work with nothing but another address.

With ``AGAINST_CONSUL=1``, the tests that need only one server run against a real Consul, to check the tests themselves.
"""

import contextlib
import json
import os
import subprocess
import sys
from base64 import b64decode
from pathlib import Path

import httpx
import pytest

from jepsen_lite.cluster import HOST, Cluster, free_ports
from jepsen_lite.environment import download_environment
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.differential.consul import servers
from tests.support import recipe_tokens, spring
from tests.support.command_line import ARTEMIS
from tests.support.environment import require
from tests.support.paths import ROOT
from tests.support.standard_cluster import StandardCluster, java_options

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

GO_MODULE = ROOT / "tests" / "consul_go"
SETTLE_S = 180


def client_of(port):
    return httpx.Client(
        base_url=f"http://{HOST}:{port}/v1", timeout=30, trust_env=False, headers={"connection": "close"}
    )


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    require("consul")
    start = servers.consul if os.environ.get("AGAINST_CONSUL") else servers.artemis
    with start(tmp_path_factory.mktemp("server")) as started, client_of(started.port) as client:
        yield client


@pytest.fixture(scope="module")
def standard(tmp_path_factory):
    flags = ["--consul", f"--check-networks={HOST}", "--request-timeout-ms=20000"]
    with checked(StandardCluster(tmp_path_factory.mktemp("standard"), size=1, arguments=flags)) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def enforcing(standard):
    """A client with an admin token, for the node that requires TLS and tokens."""
    with standard.http("/v1") as client:
        yield client


@pytest.fixture(scope="module")
def go_programs():
    """The directory with ``consul-template``, and ``consul_go``, which holds a Lock or Semaphore."""
    require("go")
    directory = Path(sys.prefix) / "consul-go"
    subprocess.run(
        ["go", "build", "-buildvcs=false", "-o", f"{directory}/", ".", "tool"],
        cwd=GO_MODULE,
        env=download_environment(),
        check=True,
        timeout=900,
    )
    return directory


class Program:
    """A program that finds the server in ``CONSUL_HTTP_ADDR``."""

    def __init__(self, process, log):
        self.process, self._log = process, log

    def lines(self):
        return self._log.read_text().splitlines()

    def await_line(self, line):
        until(lambda: line if line in self.lines() else self.lines(), equals=line)

    def finish(self):
        """Close its input, on which the holders in these tests release, and wait for it."""
        self.process.stdin.close()
        assert self.process.wait(SETTLE_S) == 0, self.lines()


def environment(server):
    return {"PATH": os.environ["PATH"], "CONSUL_HTTP_ADDR": server.base_url.netloc.decode(), "CHECKPOINT_DISABLE": "1"}


@pytest.fixture
def start(tmp_path):
    """A function that starts a ``Program``. Those that still run at the end of the test are killed."""
    with contextlib.ExitStack() as stack:

        def start(server, *command, variables=None):
            variables = environment(server) | (variables or {})
            log = tmp_path / f"{len(list(tmp_path.glob('*.out')))}.out"
            with log.open("wb") as output:
                streams = {"stdin": subprocess.PIPE, "stdout": output, "stderr": output}
                process = stack.enter_context(subprocess.Popen(command, env=variables, **streams))
            stack.callback(process.kill)
            return Program(process, log)

        yield start


def consul(server, *arguments, text=None, code=0):
    options = {"env": environment(server), "input": text, "capture_output": True, "text": True, "timeout": 60}
    done = subprocess.run(["consul", *arguments], check=False, **options)
    assert done.returncode == code, done.stderr
    return done.stdout


def put(server, key, value):
    assert server.put(f"kv/{key}", content=value).json() is True


def session_ids(server):
    return {each["ID"] for each in server.get("session/list").json()}


def test_consul_kv(server):
    consul(server, "kv", "put", f"-flags={2**64 - 1}", "cli/a", "one")
    consul(server, "kv", "put", "-base64", "cli/dir/binary", "AP8K")
    consul(server, "kv", "put", "cli/empty")
    assert consul(server, "kv", "get", "cli/a") == "one\n"
    assert consul(server, "kv", "get", "-keys", "cli/").split() == ["cli/a", "cli/dir/", "cli/empty"]
    details = dict(line.split() for line in consul(server, "kv", "get", "-detailed", "cli/a").splitlines())
    assert details["Flags"] == str(2**64 - 1)

    exported = consul(server, "kv", "export", "cli/")
    assert [each["value"] for each in json.loads(exported)] == ["b25l", "AP8K", ""]
    for code in (0, 1):
        consul(server, "kv", "put", "-cas", f"-modify-index={details['ModifyIndex']}", "cli/a", "two", code=code)
    consul(server, "kv", "delete", "-cas", f"-modify-index={details['ModifyIndex']}", "cli/a", code=1)
    consul(server, "kv", "delete", "-recurse", "cli/")
    consul(server, "kv", "get", "cli/a", code=1)
    consul(server, "kv", "import", "-", text=exported)
    assert consul(server, "kv", "export", "cli/") == exported


IMPORTED_BY_BOTH = [
    "null",
    '[{"Key": "a", "VALUE": "eA==", "fLags": 18446744073709551615}]',
    '[{"key": "a"}, {"key": "b", "value": null, "flags": null}, {"key": "folder/", "value": ""}]',
    '[{"key": "a", "value": "e\\r\\nA=\\n=\\n"}, {"key": "b ?#%2F", "value": "eB=="}]',
    '[{"key": "a", "namespace": "", "partition": null}]',
]
REFUSED_BY_BOTH = [
    '[{"key": "a", "namespace": "team"}]',  # it takes Consul Enterprise, or --force
    "",
    '{"key": "a"}',
    '[{"value": "eA=="}]',
    '[{"key": "a", "flags": "1"}]',
    '[{"key": "a", "namespace": 3}]',
    *(json.dumps([{"key": "a", "value": value}]) for value in ("eA ==", "eA", "eA==eA==", "-_-_")),
]
DIFFERENCES = {
    '[{"key": "a", "vaule": "eA=="}]': "consul",  # it writes an empty value
    '[{"key": "a"}, {"key": "a", "value": "eA=="}]': "consul",  # the last entry wins
    '[{"key": "a", "Key": "b"}]': "consul",
    '[{"key": "/a"}]': "artemis",
}
"""Files that only one of the commands imports."""


@pytest.mark.needs("consul")
def test_artemis_kv_import_reads_files_as_consul_kv_import_does(tmp_path_factory):
    def imported(server, command, text):
        assert server.delete("kv/?recurse").json() is True
        variables = {**os.environ, **environment(server), "ARTEMIS_SERVERS": server.base_url.netloc.decode()}
        options = {"env": variables, "input": text, "capture_output": True, "text": True, "timeout": 60}
        if subprocess.run([command, "kv", "import", "-"], check=False, **options).returncode:
            return None
        return json.loads(consul(server, "kv", "export"))

    with (
        servers.consul(tmp_path_factory.mktemp("consul")) as real,
        servers.artemis(tmp_path_factory.mktemp("artemis")) as own,
        client_of(real.port) as theirs,
        client_of(own.port) as ours,
    ):
        put(theirs, "folder/", b"")
        put(theirs, "binary?flags=7", bytes(range(256)))
        put(theirs, f"lock?acquire={theirs.put('session/create').json()['ID']}", b"holder")
        dump = theirs.get("kv/?recurse").text
        for text in (dump, *IMPORTED_BY_BOTH, *REFUSED_BY_BOTH, *DIFFERENCES):
            results = {"consul": imported(theirs, "consul", text), "artemis": imported(ours, ARTEMIS, text)}
            if text in DIFFERENCES:
                assert [name for name, keys in results.items() if keys is not None] == [DIFFERENCES[text]], text
            else:
                assert results["artemis"] == results["consul"], text
                assert (results["artemis"] is None) == (text in REFUSED_BY_BOTH), text


def test_consul_watch(server, start):
    of_key = start(server, "consul", "watch", "-type=key", "-key=watched/a", "cat")
    of_prefix = start(server, "consul", "watch", "-type=keyprefix", "-prefix=watched/", "cat")

    def last_seen(watcher):
        with contextlib.suppress(IndexError, ValueError):
            found = json.loads(watcher.lines()[-1]) or []
            return [b64decode(each["Value"]) for each in (found if isinstance(found, list) else [found])]
        return None

    def await_values(*expected):
        until(lambda: (last_seen(of_key), last_seen(of_prefix)), equals=expected)

    put(server, "watched/a", "1")
    await_values([b"1"], [b"1"])
    put(server, "watched/b", "2")
    await_values([b"1"], [b"1", b"2"])
    server.delete("kv/watched/a")
    await_values([], [b"2"])
    server.delete("kv/watched/?recurse")
    await_values([], [])


HOLD = "echo held; cat"


def holder_command(kind, go_programs, key):
    return {
        "Lock": (go_programs / "consul_go", "lock", key),
        "Semaphore": (go_programs / "consul_go", "semaphore", key, "2"),
        "consul lock": ("consul", "lock", "-pass-stdin", key, HOLD),
        "consul lock -n": ("consul", "lock", "-pass-stdin", "-n=2", key, HOLD),
    }[kind]


LIMITS = {"Lock": 1, "Semaphore": 2, "consul lock": 1, "consul lock -n": 2}


@pytest.mark.parametrize("kind", LIMITS)
def test_a_contender_waits_until_a_holder_releases(server, start, go_programs, kind):
    command, others = holder_command(kind, go_programs, f"turns/{kind.replace(' ', '')}"), session_ids(server)
    holders = [start(server, *command) for _ in range(LIMITS[kind])]
    for holder in holders:
        holder.await_line("held")
    waiter = start(server, *command)
    until(lambda: len(session_ids(server) - others), equals=len(holders) + 1)
    with pytest.raises(AssertionError, match="not within"):
        until(waiter.lines, seconds=0.5)
    holders[0].finish()
    waiter.await_line("held")
    for each in (*holders[1:], waiter):
        each.finish()
    assert all("lost" not in each.lines() for each in (*holders, waiter))


@pytest.mark.parametrize("kind", ["Lock", "Semaphore"])
def test_a_holder_learns_that_its_session_was_destroyed(server, start, go_programs, kind):
    others = session_ids(server)
    holder = start(server, *holder_command(kind, go_programs, f"destroyed/{kind}"))
    holder.await_line("held")
    (session,) = session_ids(server) - others
    server.put(f"session/destroy/{session}")
    holder.await_line("lost")


def test_holders_keep_their_locks_while_other_members_die_and_restart(start, go_programs, tmp_path):
    """The report hashicorp/consul#1290. The Go client gives a lock up at the first error of its blocking query."""
    require("consul")
    with checked(Cluster(tmp_path / "cluster", arguments=["--consul"])) as cluster:
        leader, (own, other) = cluster.leader(), cluster.followers()
        with client_of(cluster.addresses[own].http_port) as member:
            holders = [start(member, *holder_command(kind, go_programs, f"kept/{n}")) for n, kind in enumerate(LIMITS)]
            for holder in holders:
                holder.await_line("held")
            held = member.get("kv/kept/?recurse").json()
            cluster.kill(leader)
            # A holder that starts now sends its first requests during the election.
            holders.append(start(member, *holder_command("Lock", go_programs, "late")))
            holders[-1].await_line("held")
            cluster.heal()
            for node in (other, leader):
                cluster.nodes[node].terminate(SETTLE_S)
                cluster.heal()
            assert member.get("kv/kept/?recurse").json() == held
            for holder in holders:
                assert (holder.process.poll(), holder.lines()) == (None, ["held"])
                holder.finish()


TEMPLATE = (
    '{{ range service "web" }}{{ .Port }} {{ end }}'
    '{{ key "tpl/name" }} {{ keyOrDefault "tpl/limit" "10" }} {{ keyExists "tpl/flag" }}'
    '{{ range ls "tpl/hosts" }} {{ .Key }}={{ .Value }}{{ end }};{{ range tree "tpl/hosts" }} {{ .Key }}{{ end }}'
)


@pytest.mark.parametrize("flags", [[], ["-dedup"]], ids=["plain", "dedup"])
def test_consul_template(standard, enforcing, start, go_programs, tmp_path, flags):
    """With ``-dedup``, one of the two processes holds a lock and passes the data on through the locked key."""
    server, command = enforcing, recipe_tokens.recipe("consul.md", "templates").replace("config/", "tpl/")
    token = standard.token(f"{command} --force {'--write-keys consul-template/dedup/' if flags else ''}")
    variables = standard.consul_variables(token)
    server.delete("kv/tpl/?recurse")
    server.put("agent/service/register", json={"Name": "web", "Port": 80}).raise_for_status()
    template, outputs = tmp_path / "template", [tmp_path / "first", tmp_path / "second"]
    template.write_text(TEMPLATE)
    for output in outputs:
        start(server, go_programs / "consul-template", *flags, f"-template={template}:{output}", variables=variables)

    def await_text(text):
        until(lambda: [each.exists() and each.read_text() for each in outputs], equals=[f"80 {text}"] * 2)

    put(server, "tpl/name", "shop")
    await_text("shop 10 false;")
    for key, value in {"limit": "50", "flag": "", "hosts/a": "1", "hosts/eu/b": "2"}.items():
        put(server, f"tpl/{key}", value)
    await_text("shop 50 true a=1; a eu/b")
    server.delete("kv/tpl/limit")
    server.delete("kv/tpl/hosts/?recurse")
    await_text("shop 10 true;")
    server.put("agent/service/deregister/web").raise_for_status()  # the last instance
    until(lambda: [each.read_text() for each in outputs], equals=["shop 10 true;"] * 2)
    if flags:
        (shared,) = server.get("kv/consul-template/dedup/?recurse").json()
        assert shared["Session"] in session_ids(server)
    else:
        # A key that the token may not read is an error, and is not replaced by its default.
        template.write_text('{{ keyOrDefault "secret/limit" "10" }}')
        once = "-once", "-consul-retry=false", f"-template={template}:{tmp_path / 'third'}"
        denied = start(server, go_programs / "consul-template", *once, variables=variables)
        assert (denied.process.wait(SETTLE_S) != 0, (tmp_path / "third").exists()) == (True, False)
        assert "Permission denied" in "".join(denied.lines())


def test_traefik_takes_its_routes_from_keys(server, start):
    require("traefik")
    (port,) = free_ports(1)

    def status(path):
        with contextlib.suppress(httpx.TransportError):
            return server.get(f"http://{HOST}:{port}{path}").status_code
        return None

    with servers.check_target() as target:
        put(server, "traefik/http/services/shop/loadbalancer/servers/0/url", f"http://{target}")
        put(server, "traefik/http/routers/shop/service", "shop")
        put(server, "traefik/http/routers/shop/rule", "Path(`/201`)")
        quiet = ("--global.checkNewVersion=false", "--global.sendAnonymousUsage=false")
        provider = f"--providers.consul.endpoints={server.base_url.netloc.decode()}"
        start(server, "traefik", *quiet, f"--entryPoints.web.address={HOST}:{port}", provider)
        until(lambda: (status("/201"), status("/202")), equals=(201, 404))
        put(server, "traefik/http/routers/shop/rule", "Path(`/202`)")
        until(lambda: (status("/201"), status("/202")), equals=(404, 202))
        server.delete("kv/traefik/http/routers/?recurse")
        until(lambda: status("/202"), equals=404)


@pytest.mark.repetition(of="cluster/consul/test_consul_key_clients.py::test_consul_template")
def test_spring_cloud_consul_config_refreshes(standard, enforcing, tmp_path):
    """Spring watches four prefixes in turn, each for 55 s. A change shows sooner only if missing prefixes wake too."""
    server = enforcing
    put(server, "config/application/greeting", "shared")
    token = standard.token(recipe_tokens.recipe("consul.md", "shop"))
    properties = {
        "spring.application.name": "shop",
        "spring.profiles.active": "live",
        "spring.cloud.consul.scheme": "https",
        "spring.cloud.consul.config.acl-token": token,
        "spring.config.import": f"consul:{server.base_url.netloc.decode()}",
    }
    with spring.running(
        "consul-config", *free_ports(1), tmp_path, properties, java_options(standard.ca_file)
    ) as application:
        application.wait_until_serving()

        def await_greeting(text):
            until(lambda: server.get(application.url).text, equals=text, seconds=45)

        await_greeting("shared")
        assert server.get(f"{application.url}/actuator/health").json() == {"status": "UP"}
        put(server, "config/application/greeting", "changed")
        await_greeting("changed")
        put(server, "config/shop/greeting", "own")
        await_greeting("own")
