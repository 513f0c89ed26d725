"""Patroni, with its default timing, keeps one PostgreSQL primary through faults of Artemis and of the primary.

Each database host is a network namespace with PostgreSQL, Patroni, and an HAProxy where Patroni expects its agent.
"""

import contextlib
import itertools
import json
import shutil
import subprocess
import time
from pathlib import Path

import dns.message
import dns.query
import httpx
import pytest

from jepsen_lite.namespaces import NETWORK, NamespaceCluster, obstacle
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support import postgres, programs, recipe_tokens
from tests.support.estate import blocks
from tests.support.standard_cluster import StandardCluster, with_ca_file

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SETTLE_S = 180
LOOP_S = 10
"""Patroni's default ``loop_wait``. Its default ``ttl`` is 30 s."""
DNS_PORT = 8600
WRITER = Path(postgres.__file__).with_name("patroni_writer.py")
AS_A_MACHINE = ("unshare", "--user", "--map-user=1", "--map-group=1", "--ipc", "--pid", "--kill-child", "--mount-proc")
"""Killing this command kills all that it has started. PostgreSQL refuses to run with the user id 0."""

(HAPROXY,) = blocks("migration.md", "A proxy on each host", "haproxy")


class StandardNamespaceCluster(StandardCluster, NamespaceCluster):
    pass


class Database:
    """A host with Patroni and PostgreSQL."""

    def __init__(self, cluster, name, stack):
        self.name, self._token = name, cluster.token(recipe_tokens.recipe("consul.md", "patroni"))
        namespace, self.address = cluster.add_host(name)
        # Before it promotes, Patroni asks the other server whether it is still the primary. That would hide a lock that
        # was given away too early, so the servers cannot reach each other's REST API.
        subprocess.run(["ip", "-n", namespace, "rule", "add", "dport", "8008", "prohibit"], check=True, timeout=60)
        directory = cluster.directory / name
        directory.mkdir()
        config = with_ca_file(HAPROXY, cluster.ca_file)
        for number, (node, at) in enumerate(cluster.addresses.items(), 1):
            config = config.replace(f" 10.0.0.{number}:8443", f" {cluster.ip_of(node)}:{at.http_port}")
        (directory / "haproxy.cfg").write_text(config)
        (directory / "patroni.yml").write_text(json.dumps(self._settings(directory)))

        def start(log, *command):
            (directory / log).mkdir()
            return stack.enter_context(programs.running(directory / log, "ip", "netns", "exec", namespace, *command))

        start("haproxy", "haproxy", "-db", "-f", str(directory / "haproxy.cfg"))
        self.patroni = start("patroni", *AS_A_MACHINE, "patroni", str(directory / "patroni.yml"))

    def _settings(self, directory):
        return {
            "scope": "db",
            "name": self.name,
            "consul": {"host": "127.0.0.1:8500", "register_service": True, "token": self._token},
            "restapi": {"listen": f"{self.address}:8008", "connect_address": f"{self.address}:8008"},
            "bootstrap": {"dcs": {}, "initdb": ["no-sync", "no-locale"]},
            "watchdog": {"mode": "off"},  # by default Patroni would use the device of the machine that runs the tests
            "postgresql": {
                "listen": f"{self.address}:5432",
                "connect_address": f"{self.address}:5432",
                "data_dir": str(directory / "data"),
                "bin_dir": str(Path(postgres.find_program("postgres")).resolve().parent),
                "pgpass": str(directory / "pgpass"),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "pg_hba": [f"host {database} all {NETWORK}.0/24 trust" for database in ("all", "replication")],
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
                "parameters": {
                    "unix_socket_directories": "",
                    "fsync": "off",
                    "dynamic_shared_memory_type": "sysv",
                    "log_min_messages": "log",
                },
            },
        }

    def log(self):
        return self.patroni.log_path.read_text()

    def await_loop(self):
        """Return when Patroni has next renewed its session as the primary."""
        line = "the leader with the lock"
        before = self.log().count(line)
        until(lambda: self.log().count(line) > before, f"{self.name} renews its lock", SETTLE_S)


class Application:
    """A host that writes to both servers all the time, and looks them up in DNS."""

    def __init__(self, cluster, addresses, stack):
        self._cluster = cluster
        namespace, _ = cluster.add_host("app")
        python = Path(shutil.which("patroni")).resolve().with_name("python")
        command = ("ip", "netns", "exec", namespace, str(python), "-I", str(WRITER), *addresses)
        self._writer = stack.enter_context(programs.running(cluster.directory, *command))

    def writes(self):
        """The server, beginning and end of each committed write, by its beginning."""
        lines = [line.split() for line in self._writer.log_path.read_text().split("\n")[:-1]]
        return sorted(((server, float(began), float(ended)) for server, began, ended in lines), key=lambda w: w[1])

    def primaries(self):
        """The servers that have accepted writes, one after the other."""
        return [server for server, _ in itertools.groupby(write[0] for write in self.writes())]

    def resolve(self, tag):
        query = dns.message.make_query(f"{tag}.db.service.artemis", "A")
        response = self._cluster.call_inside("app", dns.query.udp, query, self._cluster.ip_of("n1"), 30, DNS_PORT)
        return sorted(record.address for records in response.answer for record in records)


def read_key(cluster, name):
    url = f"{cluster.addresses[cluster.leader()].url}/v1/kv/service/db/{name}"
    return httpx.get(
        url, headers={"x-consul-token": cluster.admin_token}, verify=cluster.tls, timeout=30, trust_env=False
    ).text


@pytest.fixture
def cluster(tmp_path):
    if reason := obstacle():
        pytest.skip(f"no network namespaces: {reason}")
    if not all(map(postgres.find_program, ("patroni", "postgres", "haproxy", "unshare"))):
        pytest.skip("needs patroni, postgres, haproxy and unshare")
    flags = ("--consul", f"--check-networks={NETWORK}.0/24", f"--dns-listen=0.0.0.0:{DNS_PORT}")
    cluster = StandardNamespaceCluster(tmp_path, arguments=[*flags, f"--dns-allowed={NETWORK}.0/24"])
    for node, process in cluster.nodes.items():
        process.command += (f"--listen=0.0.0.0:{cluster.addresses[node].http_port}",)  # of its namespace
    with checked(cluster):
        yield cluster


@pytest.mark.repetition(
    of="cluster/consul/test_consul_key_clients.py::test_holders_keep_their_locks_while_other_members_die_and_restart"
)
def test_only_faults_of_the_primary_cause_a_failover_and_there_are_never_two_primaries(cluster):
    with contextlib.ExitStack() as stack:
        first = Database(cluster, "pg1", stack)
        stack.callback(lambda: print(first.log()))  # noqa: T201 (shown if the test fails)
        until(lambda: "initialized a new cluster" in first.log(), "the first server starts", SETTLE_S)
        second = Database(cluster, "pg2", stack)
        stack.callback(lambda: print(second.log()))  # noqa: T201
        application = Application(cluster, [first.address, second.address], stack)

        def await_roles(primary, replicas):
            expected = [primary.address], [each.address for each in replicas]
            until(
                lambda: (application.resolve("primary"), application.resolve("replica")),
                equals=expected,
                seconds=SETTLE_S,
            )
            until(lambda: application.primaries()[-1:], equals=[primary.address], seconds=SETTLE_S)
            for each in replicas:
                until(lambda each=each: "streaming" in read_key(cluster, f"members/{each.name}?raw"), seconds=SETTLE_S)

        await_roles(first, [second])
        lock = read_key(cluster, "leader")

        # The leader of Artemis dies just before Patroni renews its session, so that the renewal meets the election.
        leader = cluster.leader()
        first.await_loop()
        time.sleep(LOOP_S - 0.3)
        cluster.kill(leader)
        first.await_loop()
        cluster.heal()

        # The rolling restart goes on until Patroni has renewed during it.
        renewals = first.log().count("the leader with the lock")
        for number, node in enumerate(itertools.islice(itertools.cycle(cluster.ids), 60)):
            if number >= len(cluster.ids) and first.log().count("the leader with the lock") > renewals:
                break
            assert cluster.nodes[node].terminate(SETTLE_S) == 0
            cluster.heal()
        first.await_loop()
        assert read_key(cluster, "leader") == lock, "the same session has held the lock throughout"
        assert "demot" not in first.log().lower()
        assert application.primaries() == [first.address]
        await_roles(first, [second])

        # The primary loses Artemis, but the application and the replica still reach it.
        for node in cluster.ids:
            cluster.links.cut(first.name, node)
            cluster.links.cut(node, first.name)
        await_roles(second, [])
        assert application.primaries() == [first.address, second.address]
        cluster.links.heal()
        await_roles(second, [first])

        second.patroni.strike()
        await_roles(first, [])

        assert application.primaries() == [first.address, second.address, first.address]
        for earlier, later in itertools.pairwise(application.writes()):
            assert earlier[0] == later[0] or earlier[2] < later[1], "two servers accepted writes at the same time"
            if earlier[0] != later[0]:
                print(f"no writes for {later[1] - earlier[2]:.1f} s")  # noqa: T201
