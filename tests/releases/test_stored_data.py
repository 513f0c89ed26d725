"""Data that a release wrote opens in this version, and every read of it works.

CI opens a recording of every release. It runs only the previous release and the working tree as writers.
"""

import contextlib
import shutil

import pytest
from packaging.version import Version

from artemis.commands import LOG_FORMAT
from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.releases import reads, recipes
from tests.releases.content import assert_same_registry, lost_values
from tests.releases.histories import history
from tests.releases.installation import WORKING_TREE, as_cases
from tests.releases.recordings import Recording, assert_responds_as_recorded
from tests.releases.writes import Writer, instance
from tools.releases import previous_release, releases

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

OLDEST = releases()[0].version
FIRST_WITH_HISTORY_FILE = Version("0.8.0")


@pytest.fixture
def comparison(any_comparison):
    return any_comparison


def failed_reads(responses):
    return {label: response.text[:200] for label, response in responses.items() if response.is_server_error}


def failed_commands(results):
    assert list(results) == list(reads.COMMANDS)
    return {command: done.stderr or done.stdout for command, done in results.items() if done.returncode}


def restore(current, ports, backup, directory):
    """Inspect a backup with this version, and restore it as the data of a node in ``directory``."""
    settings = ("--node-id=n1", f"--peers=n1=127.0.0.1:{ports[1]}", f"--data-dir={directory / 'n1'}")
    for command in (("inspect", backup), ("restore", backup, *settings)):
        done = current.run("artemis", "snapshot", *command)
        assert done.returncode == 0, done.stderr


def check_versions_of_keys(version, responses):
    found = responses["GET /api/keys/history"].json()
    is_upgraded = version != WORKING_TREE.version and Version(version) < Version("0.6.0")
    assert (found["versions_since"]["revision"] > 0) == is_upgraded
    assert all(each["replaced"] == "dropped" for each in found["events"]) == is_upgraded


def check_events(recorded, found):
    """The events of ``billing`` precede the snapshot, so a node that has lost its history cannot record them again."""
    assert len(recorded) > 10
    assert list(lost_values(recorded, found)) == []


def check_reads_and_pages(responses):
    assert failed_reads(responses) == {}
    pages = {label: it.status_code for label, it in responses.items() if label.startswith("GET /ui/")}
    assert len(pages) > 30, "the links of the console were not followed"
    assert {label for label, status in pages.items() if status != 200} == set()


@contextlib.contextmanager
def after_writes_and_a_crash(current, directory, ports):
    """Yield a node that has taken writes into a snapshot and a log, was killed, and has undone them."""
    with current.node(directory, ports) as node:
        writer = Writer(node)
        writer.by_key("heartbeat", [instance("billing", "plain"), instance("orders", "plain")])
        writer.register(instance("stock", "in-snapshot"))
        writer.force_snapshot()
        writer.register(instance("stock", "in-log"))
    with current.node(directory, ports) as node:
        writer = Writer(node)
        assert writer.listed("stock") == {"in-snapshot", "in-log"}
        writer.by_key("unregister", [instance("stock", "in-snapshot"), instance("stock", "in-log")])
        yield node
        assert failed_reads(reads.read_status(node)) == {}


@recipes.cases(recipes.registry)
def test_a_recorded_registry_opens_from_snapshot_log_and_backup(data, tmp_path):
    with data.current.node(data.directory, data.ports) as node:
        assert_responds_as_recorded(node, data.facts["registry"])
        if Version(data.version) >= FIRST_WITH_HISTORY_FILE:
            check_events(data.facts["events"], history(node, service="billing")["events"])
        responses = reads.read_status(node, [""]) | reads.read_console(node, follow_links=False)[0]
        assert failed_commands(reads.run_commands(node, data.current, "--json")) == {}
    assert failed_reads(responses) == {}
    assert "Traceback" not in node.log_path.read_text()
    check_versions_of_keys(data.version, responses)

    if data.version != OLDEST:  # it has no backups
        restore(data.current, data.ports, data.directory / "artemis.backup", tmp_path / "restored")
        with data.current.node(tmp_path / "restored", data.ports) as node:
            assert_responds_as_recorded(node, data.facts["backed_up"])


@pytest.mark.parametrize("data", [Recording(recipes.registry, OLDEST)], ids=[OLDEST], indirect=True)
def test_the_oldest_recording_serves_every_read_and_takes_new_writes(data):
    with data.current.node(data.directory, data.ports) as node:
        pages, linked_pages = reads.read_console(node)
        check_reads_and_pages(pages | linked_pages | reads.read_status(node) | reads.read_openapi_routes(node))
        assert failed_commands(reads.run_commands(node, data.current)) == {}
    with after_writes_and_a_crash(data.current, data.directory, data.ports) as node:
        assert_responds_as_recorded(node, data.facts["registry"])
    assert "Traceback" not in node.log_path.read_text()


@pytest.mark.parametrize("any_comparison", as_cases(releases()), indirect=True)
def test_the_registry_has_the_same_content(comparison):
    assert_same_registry(comparison.before.registry, comparison.after.registry)


@pytest.mark.parametrize(
    "any_comparison",
    as_cases(each for each in releases() if Version(each.version) >= FIRST_WITH_HISTORY_FILE),
    indirect=True,
)
def test_the_history_has_the_same_events(comparison):
    label = "GET /api/history?service=billing"
    check_events(*(each.responses[label].json()["events"] for each in (comparison.before, comparison.after)))


def test_no_read_route_or_console_page_fails(comparison):
    check_reads_and_pages(comparison.after.responses)
    assert "Traceback" not in comparison.after.log


def test_every_listed_read_reaches_a_route(comparison):
    """A typo in ``reads.py`` would be a 404 on both sides, and compare as equal."""

    def route(label):
        method, path = label.split()[:2]
        return method, path.partition("#")[0].partition("?")[0].rpartition("/api/")[2].removesuffix(".json")

    responses = {label: it for label, it in comparison.after.responses.items() if "/api/" in label}
    served = {route(label) for label, response in responses.items() if response.status_code not in (404, 405)}
    assert set(map(route, responses)) == served


@pytest.mark.ci_sample(1)
def test_the_read_commands_work(comparison, tmp_path):
    shutil.copytree(comparison.data, tmp_path / "n1")
    with comparison.new.node(tmp_path, comparison.ports) as node:
        as_text = reads.run_commands(node, comparison.new)
    assert failed_commands(comparison.after.commands) == failed_commands(as_text) == {}


def test_versions_of_keys_begin_with_the_upgrade_and_the_history_says_so(comparison):
    check_versions_of_keys(comparison.release.version, comparison.after.responses)


@pytest.mark.ci_sample(1)
def test_the_data_takes_new_writes_and_survives_a_crash(comparison, tmp_path):
    expected = comparison.before.registry  # may start a node, so it must not run while ours has the same ports
    shutil.copytree(comparison.data, tmp_path / "n1")
    with after_writes_and_a_crash(comparison.new, tmp_path, comparison.ports) as node:
        assert_same_registry(expected, reads.read_registry(node))


# 0.1.0 has no backups.
@pytest.mark.parametrize("any_comparison", as_cases([*releases()[1:], WORKING_TREE]), indirect=True)
def test_backups_can_be_inspected_and_restored(comparison, tmp_path):
    assert comparison.data.exists()
    directory = tmp_path / comparison.release.version
    restore(comparison.new, comparison.ports, comparison.backup, directory)
    with comparison.new.node(directory, comparison.ports) as node:
        assert_same_registry(comparison.backed_up, reads.read_registry(node))
        responses = reads.read_status(node) | reads.read_console(node, follow_links=False)[0]
    assert not [label for label, response in responses.items() if response.is_server_error]


@pytest.mark.parametrize("release", as_cases([previous_release()]))
def test_the_command_of_the_previous_release_saves_a_backup_of_this_version(release, comparisons, current, tmp_path):
    old = comparisons[release].old
    ports = free_ports(2)
    with current.node(tmp_path / "source", ports) as node:
        Writer(node).register(instance("stock", "saved"))
        until(lambda: f"log format {LOG_FORMAT}" in node.http.get("/readyz?verbose").text, "the newest format")
        script = "artemis snapshot save file.backup && artemis snapshot save - > piped.backup"
        saved = old.run("sh", "-c", script, cwd=tmp_path, **node.cli_environment)
        assert saved.returncode == 0, saved.stderr

    settings = ("--node-id=n1", f"--peers=n1=127.0.0.1:{ports[1]}", f"--data-dir={tmp_path / 'n1'}")
    for command in (("inspect", "piped.backup"), ("restore", "file.backup", *settings)):
        done = current.run("artemis", "snapshot", *command, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
    with current.node(tmp_path, ports) as node:
        assert Writer(node).listed("stock") == {"saved"}
