"""Real clusters of earlier releases: stopped members start on this version, and running ones are refused."""

import contextlib

import httpx
import pytest

from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT, PREVIOUS_RELEASE
from artemis.commands import LOG_FORMAT
from jepsen_lite.waiting import until
from tests.releases import recipes
from tests.releases.recipes import assert_no_quarantine, start
from tests.releases.recordings import assert_responds_as_recorded
from tests.releases.writes import Writer, instance
from tools.local_cluster import LocalCluster
from tools.releases import releases

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

RELEASES = {release.version: release for release in releases()}


@contextlib.contextmanager
def old_cluster(old, directory, *flags):
    arguments = [*old.flags, *flags]
    cluster = LocalCluster(directory, arguments=arguments, environment=old.environment, older=old.bin / "artemis-node")
    for name in cluster.ids:
        cluster.change_version(name)
    with cluster:
        yield cluster
    assert_no_quarantine(cluster)


def readiness(cluster, name):
    return cluster.text(name, "/readyz?verbose", 5)


@recipes.cases(recipes.members_with_tails, *RELEASES)
def test_stopped_members_with_different_tails_start_with_all_their_data(data):
    current, expected, overwritten = data.current, data.facts["registry"], data.facts["overwritten"]
    first, second, missing = data.facts["members"]
    with contextlib.closing(recipes.three_members(current, data.directory, data.ports)) as cluster:
        start(cluster, first, second)
        assert f"log format {PREVIOUS_FORMAT}" in readiness(cluster, first)
        with current.client_of(cluster, first) as node:
            writer = Writer(node)
            tails = writer.listed("tails")
            assert ("acknowledged" in tails, overwritten in tails) == (True, False)
            writer.by_key("unregister", [instance("tails", each) for each in tails])
            assert_responds_as_recorded(node, expected)

        start(cluster, missing)
        for name in cluster.ids:
            until(lambda name=name: f"log format {LOG_FORMAT}" in readiness(cluster, name), "the newest format")
            with current.client_of(cluster, name) as node:
                assert_responds_as_recorded(node, expected)
    assert_no_quarantine(cluster)


def assert_refuses_the_others(cluster, old, message):
    """Start ``n1`` with this version. It must serve nothing, and leave its data to the old one."""
    cluster.restart("n1")
    process = cluster.nodes["n1"]
    until(lambda: message in process.log_path.read_text(), "the refusal is logged")
    with old.client_of(cluster, "n2") as node:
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
        with old.client_of(cluster, "n1") as node:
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
        with old.client_of(cluster, "n1") as node:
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
        with old.client_of(cluster, "n1") as node:
            assert Writer(node).listed("orders") == {"later"}
