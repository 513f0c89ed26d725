"""What the releases write for the recordings in ``recorded/``. ``make record`` runs this, and adds the missing ones.

A recipe gets a release's installation, a directory and seven ports, and returns facts that fit in JSON. Recordings are
not made again when a recipe changes, so a test must not require a fact that the earlier ones lack.
"""

import shutil
import tempfile
from pathlib import Path

import httpx
import pytest

from artemis.consensus.storage.journal import SLICE_ENTRIES_MAX
from jepsen_lite.cluster import Address
from jepsen_lite.environment import isolate
from tests.releases import reads
from tests.releases.histories import SIZE_FLAG, history, outage, run_jobs, set_status
from tests.releases.installation import installation_of
from tests.releases.recordings import Recording, exchanges
from tests.releases.writes import Writer, instance
from tools.local_cluster import LocalCluster
from tools.releases import releases


def write_registry(node, exporter_port, backup, prefixes=reads.PREFIXES):
    """Write every kind of change. If the version has backups, save one, and return the registry at that time."""
    writer, backed_up = Writer(node, exporter_port), None
    writer.both_rounds()
    if node.installation.has_command("snapshot save"):
        saved = node.installation.run("artemis", "snapshot", "save", backup, **node.cli_environment)
        assert saved.returncode == 0, saved.stderr
        backed_up = reads.read_registry(node, prefixes)
    writer.mass_expiry()  # after the backup, because a restore restarts all leases
    return backed_up


def registry(old, directory, ports):
    """Every kind of change in a snapshot, a log and a backup, and what the release responds after a restart."""
    is_oldest = not old.has_command("snapshot save")
    prefixes = reads.PREFIXES if is_oldest else [""]  # the others would triple the time of each test
    with old.node(directory, ports) as node:
        backed_up = write_registry(node, ports[2], directory / "artemis.backup", prefixes)
    with tempfile.TemporaryDirectory() as copy:
        shutil.copytree(node.data_dir, Path(copy, "n1"))
        with old.node(Path(copy), ports) as node:
            return {
                "registry": exchanges(reads.read_registry(node, prefixes)),
                "backed_up": backed_up and exchanges(backed_up),
                "events": history(node, service="billing")["events"] if has_history_file(node) else None,
            }


def has_history_file(node):
    return "flag artemis-node --history-bytes" in node.installation.declared


def three_members(installation, directory, ports):
    addresses = [Address(http_port=ports[first], raft_port=ports[first + 1]) for first in (0, 2, 4)]
    command, variables = [str(installation.bin / "artemis-node")], installation.environment
    return LocalCluster(
        directory, addresses=addresses, command=command, arguments=installation.flags, environment=variables
    )


def start(cluster, *names):
    for name in names:
        cluster.restart(name)
    cluster.wait_ready(names, timeout_s=60)


def assert_no_quarantine(cluster):
    assert "quarantine" not in "".join(process.log_path.read_text() for process in cluster.nodes.values())


def write_everything(writer, service):
    for write in (writer.instances, writer.java, writer.eureka, writer.consul, writer.routing, writer.rules):
        write(service)
    writer.overrides(service, 1)
    writer.tokens(service)
    if writer.node.installation.has_command("checks"):
        writer.native_eureka(service)
        writer.native_consul(service)
    writer.coordination(service)


def stop_with_tail(cluster, label):
    """Kill all members while only the leader has stored a registration. Return the leader and the instance's id."""
    for attempt in range(10):  # on a busy machine, the leader may step down before it gets the request
        leader, instance_id = cluster.leader(), f"{label}-{attempt}"
        followers = [name for name in cluster.running() if name != leader]
        for name in followers:
            cluster.pause(name)
        body = {"instances": [instance("tails", instance_id)]}
        url = f"{cluster.urls[leader]}/api/registry/register.json"
        httpx.post(url, json=body, headers={"x-artemis-timeout-ms": "1000"}, timeout=60, trust_env=False)
        if any(instance_id.encode() in path.read_bytes() for path in cluster.data_dir(leader).glob("journal-*")):
            cluster.kill(leader, *followers)
            return leader, instance_id
        for name in followers:
            cluster.resume(name)
    raise AssertionError("no leader has stored the registration")


def members_with_tails(old, directory, ports):
    """Three killed members, of which two have different entries that are not committed."""
    with three_members(old, directory, ports) as cluster:
        with old.client_of(cluster, "n1") as node:
            write_everything(Writer(node), "orders")
            expected = reads.read_registry(node, [""])

        # The first leader's tail is never committed. The other two go on, and their leader gets another tail.
        first, overwritten = stop_with_tail(cluster, "overwritten")
        others = [name for name in cluster.ids if name != first]
        start(cluster, *others)
        with old.client_of(cluster, others[0]) as node:
            Writer(node).register(instance("tails", "acknowledged"))
        second, _ = stop_with_tail(cluster, "unknown")
        (third,) = set(others) - {second}
    assert_no_quarantine(cluster)
    return {"registry": exchanges(expected), "members": [first, second, third], "overwritten": overwritten}


def faulty_recovery(old, directory, ports):
    """A member after ``artemis recover``, which has lost the end of its log."""
    with old.node(directory, ports) as node:
        writer = Writer(node)
        for name in ("revoked", "kept"):
            writer.send("POST", "/api/tokens/create", {"id": name, "right": "read"})
        for _ in range(SLICE_ENTRIES_MAX):
            writer.register(instance("stock", "a"))
        writer.send("POST", "/api/tokens/delete", {"id": "revoked"})
        late = ["pull-out stock a --reason lost-reason", "kv put lost-key lost-value"]
        for line in late if old.has_command("kv put") else late[:1]:
            assert old.run("artemis", *line.split(), **node.cli_environment).returncode == 0
    settings = "--node-id=n1", f"--peers=n1=127.0.0.1:{ports[1]}", f"--data-dir={node.data_dir}"
    assert old.run("artemis", "recover", "--confirm=artemis", *settings).returncode == 0
    return {"has_keys": old.has_command("kv put")}


def full_history(old, directory, ports):
    """A history near its size limit, with a password in a URL and a service that is down."""
    with old.node(directory, ports, SIZE_FLAG) as node:
        run_jobs(node, "first", 10)
        outage(node, "cache", ip=None, port=None, url="redis://cache.example,password=SECRET")
        outage(node, "before")
        before = history(node, service="before")["events"]
        set_status(node, "up", "early")
        set_status(node, "down", "early")
    return {"before": before}


def history_after_rollback(old, directory, ports):
    """After a rollback from 0.9.0, version 0.8.0 has recorded events in the same file, but no outages."""
    with old.node(directory, ports) as node:
        set_status(node, "up", "early", "ends", "lasts", "begins", "brief")
        set_status(node, "down", "early")

    with installation_of("0.9.0").node(directory, ports, "--upgrade-hold=0.8.0") as node:
        set_status(node, "down", "ends", "lasts")

    with old.node(directory, ports) as node:
        set_status(node, "down", "begins", "brief")
        set_status(node, "up", "ends", "brief")
        return {"brief_ms": history(node, service="brief")["events"][1]["at"]}


RECORDINGS = [
    *(Recording(registry, release.version) for release in releases()),
    Recording(members_with_tails, "0.3.0"),  # its data needs the longest migration
    Recording(faulty_recovery, "0.6.0"),
    Recording(full_history, "0.8.0"),
    Recording(history_after_rollback, "0.8.0"),
]


def cases(recipe, *more_versions):
    """Give the fixture ``data`` each recording of ``recipe``. Repetitions run those releases, and ``more_versions``."""
    stored = [each for each in RECORDINGS if each.recipe is recipe]
    params = [pytest.param(each, id=f"{each.version}-recorded") for each in stored]
    for version in dict.fromkeys((*more_versions, *(each.version for each in stored))):
        params.append(pytest.param(Recording(recipe, version, False), id=version, marks=pytest.mark.repetition))
    return pytest.mark.parametrize("data", params, indirect=True)


if __name__ == "__main__":
    isolate()
    for recording in RECORDINGS:
        if not recording.path.exists():
            recording.record(recording.path)
