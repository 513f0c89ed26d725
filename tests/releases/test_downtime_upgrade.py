"""Real clusters of earlier releases: stopped members start on this version, and running ones are refused."""

import contextlib

import httpx
import pytest

from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT, PREVIOUS_RELEASE
from artemis.commands import LOG_FORMAT
from jepsen_lite.waiting import until
from tests.releases import reads
from tests.releases.content import assert_same_registry
from tests.releases.installation import FLAGS, TIMEOUT_S, Node
from tests.releases.writes import Writer, instance
from tools.local_cluster import LocalCluster
from tools.releases import releases

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

RELEASES = {release.version: release for release in releases()}
IN_CI = "0.3.0"
"""Its data needs the longest migration."""


@contextlib.contextmanager
def old_cluster(old, directory, *flags):
    known = [flag for flag in FLAGS if f"flag artemis-node {flag.partition('=')[0]}" in old.declared]
    arguments = [*known, *flags]
    cluster = LocalCluster(directory, arguments=arguments, environment=old.environment, older=old.bin / "artemis-node")
    for name in cluster.ids:
        cluster.change_version(name)
    with cluster:
        yield cluster
    logs = "".join(process.log_path.read_text() for process in cluster.nodes.values())
    assert "quarantine" not in logs


@contextlib.contextmanager
def client_of(cluster, name, installation):
    token_file = cluster.data_dir(name) / "admin-token"
    token = token_file.read_text().strip() if token_file.exists() else ""
    headers = {"x-artemis-timeout-ms": "30000"} | ({"authorization": f"Bearer {token}"} if token else {})
    with httpx.Client(base_url=cluster.urls[name], headers=headers, timeout=TIMEOUT_S, trust_env=False) as http:
        yield Node(installation, cluster.urls[name], cluster.data_dir(name), cluster.nodes[name].log_path, token, http)


def readiness(cluster, name):
    return cluster.text(name, "/readyz?verbose", 5)


def start(cluster, *names):
    for name in names:
        cluster.restart(name)
    cluster.wait_ready(names, timeout_s=60)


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


@pytest.mark.parametrize(
    "version", [pytest.param(each, marks=() if each == IN_CI else pytest.mark.repetition) for each in RELEASES]
)
def test_stopped_members_with_different_tails_start_with_all_their_data(version, comparisons, current, tmp_path):
    old = comparisons[RELEASES[version]].old
    with old_cluster(old, tmp_path) as cluster:
        with client_of(cluster, "n1", old) as node:
            write_everything(Writer(node), "orders")
            expected = reads.read_registry(node, [""])

        # The first leader's tail is never committed. The other two go on, and their leader gets another tail.
        first, overwritten = stop_with_tail(cluster, "overwritten")
        others = [name for name in cluster.ids if name != first]
        start(cluster, *others)
        with client_of(cluster, others[0], old) as node:
            Writer(node).register(instance("tails", "acknowledged"))
        second, _ = stop_with_tail(cluster, "unknown")
        (missing,) = set(others) - {second}

        for name in cluster.ids:
            cluster.change_version(name)
        start(cluster, first, second)
        assert f"log format {PREVIOUS_FORMAT}" in readiness(cluster, first)
        with client_of(cluster, first, current) as node:
            writer = Writer(node)
            tails = writer.listed("tails")
            assert ("acknowledged" in tails, overwritten in tails) == (True, False)
            writer.by_key("unregister", [instance("tails", each) for each in tails])
            assert_same_registry(expected, reads.read_registry(node, [""]))

        start(cluster, missing)
        for name in cluster.ids:
            until(lambda name=name: f"log format {LOG_FORMAT}" in readiness(cluster, name), "the newest format")
            with client_of(cluster, name, current) as node:
                assert_same_registry(expected, reads.read_registry(node, [""]))


def assert_refuses_the_others(cluster, old, message):
    """Start ``n1`` with this version. It must serve nothing, and leave its data to the old one."""
    cluster.restart("n1")
    process = cluster.nodes["n1"]
    until(lambda: message in process.log_path.read_text(), "the refusal is logged")
    with client_of(cluster, "n2", old) as node:
        Writer(node).register(instance("orders", "later"))
    with httpx.Client(base_url=cluster.urls["n1"], timeout=60, trust_env=False) as http:
        until(lambda: f"runs version {PREVIOUS_RELEASE} or later" in readiness(cluster, "n1"), "readiness says why")
        assert http.get("/readyz").status_code == 503
        for level in ("linearizable", "stale"):
            response = http.get("/api/discovery/service?service_id=orders", headers={"x-artemis-consistency": level})
            assert "service-unavailable" in response.text
        response = http.post("/api/registry/register", json={"instances": [instance("orders", "refused")]})
        assert response.headers["x-artemis-outcome"] == "not-applied"

    cluster.stop("n1")
    cluster.change_version("n1")


def test_a_cluster_that_is_held_at_an_older_format_is_refused(comparisons, tmp_path):
    old, hold = comparisons[RELEASES[PREVIOUS_RELEASE]].old, f"--upgrade-hold={releases()[-2].version}"
    with old_cluster(old, tmp_path, hold) as cluster:
        with client_of(cluster, "n1", old) as node:
            Writer(node).register(instance("orders", "earlier"))
        cluster.stop("n1")
        cluster.change_version("n1")
        process, data_dir = cluster.nodes["n1"], cluster.data_dir("n1")

        files = {path: path.read_bytes() for path in data_dir.rglob("*") if path.is_file()}
        cluster.restart("n1")
        assert process.wait(60) == 2
        assert f"first finalize its upgrade with version {PREVIOUS_RELEASE}" in process.log_path.read_text()
        assert {path: path.read_bytes() for path in data_dir.rglob("*") if path.is_file()} == files

        # The operator changes the setting only on this member.
        process.command = tuple(each for each in process.command if each != hold)
        assert_refuses_the_others(cluster, old, "its upgrade_hold keeps log format")
        cluster.restart("n1", hold)
        cluster.wait_ready()
        assert f"log format {PREVIOUS_FORMAT - 1}" in readiness(cluster, "n1")
        with client_of(cluster, "n1", old) as node:
            assert Writer(node).listed("orders") == {"earlier", "later"}


@pytest.mark.repetition(
    of="releases/test_downtime_upgrade.py::test_a_cluster_that_is_held_at_an_older_format_is_refused"
)
@pytest.mark.parametrize("version", list(RELEASES)[:-1])
def test_a_rolling_upgrade_from_an_older_release_is_refused(version, comparisons, tmp_path):
    old = comparisons[RELEASES[version]].old
    with old_cluster(old, tmp_path) as cluster:
        cluster.stop("n1")
        cluster.change_version("n1")
        assert_refuses_the_others(cluster, old, "stop all members")
        start(cluster, "n1")
        with client_of(cluster, "n1", old) as node:
            assert Writer(node).listed("orders") == {"later"}
