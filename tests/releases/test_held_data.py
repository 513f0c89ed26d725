"""Under an upgrade hold, the previous release opens the data and the backups that this version writes."""

import re

import pytest

from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT, PREVIOUS_RELEASE
from artemis.commands import LOG_FORMAT
from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.releases import reads
from tests.releases.content import assert_same_registry
from tests.releases.installation import Installation
from tests.releases.writes import Writer, instance
from tools.releases import previous_release

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

PREVIOUS = previous_release()


def artemis(installation, *arguments, **environment):
    done = installation.run("artemis", *arguments, **environment)
    assert done.returncode == 0, done.stderr
    return done


def settings_of(directory, ports):
    return "--node-id=n1", f"--peers=n1=127.0.0.1:{ports[1]}", f"--data-dir={directory / 'n1'}"


def test_a_hold_can_name_the_release_with_its_format(comparisons):
    assert PREVIOUS.version == PREVIOUS_RELEASE
    code = "from artemis.commands import LOG_FORMAT; print(LOG_FORMAT)"
    assert int(comparisons[PREVIOUS].old.run("python", "-c", code).stdout) == PREVIOUS_FORMAT


def test_the_release_opens_log_backup_and_restored_data(comparisons, current, exporter_port, tmp_path):
    old, hold = comparisons[PREVIOUS].old, f"--upgrade-hold={PREVIOUS.version}"
    ports, written, backup = free_ports(2), tmp_path / "written", tmp_path / "artemis.backup"
    with current.node(written, ports, hold) as node:
        for text in (f"you can roll back to version {PREVIOUS.version}", "All members and services are healthy"):
            until(lambda text=text: text in node.http.get("/ui/").text, text)
        Writer(node, exporter_port).both_rounds()
        artemis(current, "snapshot", "save", backup, **node.cli_environment)
        registry = reads.read_registry(node)
    assert old.replay(written / "n1", "n1") == current.replay(written / "n1", "n1")
    with old.node(written, ports) as node:
        assert_same_registry(reads.read_registry(node), registry)

    # Both versions restore to the same state, which matters because their members can bootstrap together.
    artemis(old, "snapshot", "restore", backup, *settings_of(tmp_path / "by-old", ports))
    artemis(current, "snapshot", "restore", backup, hold, *settings_of(tmp_path / "by-new", ports))
    assert old.replay(tmp_path / "by-new" / "n1", "n1") == old.replay(tmp_path / "by-old" / "n1", "n1")

    artemis(current, "recover", "--confirm=artemis", hold, *settings_of(written, ports))
    with old.node(written, ports) as node:
        assert_same_registry(reads.read_registry(node), registry)


def test_a_late_hold_is_reported_by_reload_status_restore_and_log(current, tmp_path):
    version = PREVIOUS.version
    warning = f"upgrade_hold came too late: the data has log format {LOG_FORMAT}, which version {version} cannot read"
    ports, config, backup = free_ports(2), tmp_path / "member.toml", tmp_path / "artemis.backup"
    config.touch()
    with current.node(tmp_path / "first", ports, f"--config={config}") as node:
        Writer(node).register(instance("stock", "a"))
        assert artemis(current, "config", "reload", **node.cli_environment).stderr == ""
        config.write_text(f'upgrade_hold = "{version}"')
        assert warning in artemis(current, "config", "reload", **node.cli_environment).stderr
        status = artemis(current, "status", **node.cli_environment).stdout
        assert warning in status
        assert "roll back" not in status
        artemis(current, "snapshot", "save", backup, **node.cli_environment)

    settings = f"--config={config}", *settings_of(tmp_path / "restored", ports)
    assert warning in artemis(current, "snapshot", "restore", backup, *settings).stderr
    with current.node(tmp_path / "restored", ports, f"--config={config}") as node:
        assert warning in node.log_path.read_text()
        assert Writer(node).listed("stock") == {"a"}


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("command", ["recover", "snapshot restore"])
def test_a_restore_without_the_hold_warns_and_its_advice_keeps_the_way_back(command, current, tmp_path):
    ports, backup = free_ports(2), tmp_path / "artemis.backup"
    with current.node(tmp_path, ports, f"--upgrade-hold={PREVIOUS.version}") as node:
        Writer(node).register(instance("stock", "a"))
        artemis(current, "snapshot", "save", backup, **node.cli_environment)
    settings = settings_of(tmp_path, ports)
    arguments = ["recover", "--confirm=artemis"] if command == "recover" else [*command.split(), backup, "--replace"]

    printed = artemis(current, *arguments, *settings).stderr
    assert f"warning: Without upgrade_hold, the data now has log format {LOG_FORMAT}" in printed
    assert f"cannot roll back to version {PREVIOUS.version}" in printed
    file, flags = re.search(r"restore (\S+) again with (.*) before", printed).groups()
    assert "Without upgrade_hold" not in artemis(current, "snapshot", "restore", file, *flags.split(), *settings).stderr
    with Installation(PREVIOUS.install()).node(tmp_path, ports) as node:
        assert Writer(node).listed("stock") == {"a"}

    # A cluster that has finalized its upgrade has no way back to lose.
    artemis(current, "recover", "--confirm=artemis", *settings)
    with current.node(tmp_path, ports) as node:
        artemis(current, "snapshot", "save", backup, **node.cli_environment)
    assert "upgrade_hold" not in artemis(current, *arguments, *settings).stderr
