"""Under an upgrade hold, a release opens the data and the backups that this version writes."""

import re

import pytest

from artemis.commands import LOG_FORMAT
from artemis.upgrade_hold import RELEASE_FORMATS
from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.releases import reads
from tests.releases.content import assert_same_registry
from tests.releases.installation import Installation
from tests.releases.writes import Writer, instance
from tools.releases import releases

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

HOLDABLE = releases()[3:]


def artemis(installation, *arguments, **environment):
    done = installation.run("artemis", *arguments, **environment)
    assert done.returncode == 0, done.stderr
    return done


def settings_of(directory, ports):
    return "--node-id=n1", f"--peers=n1=127.0.0.1:{ports[1]}", f"--data-dir={directory / 'n1'}"


def test_a_hold_can_name_every_release_since_0_4_0_with_its_format(comparisons):
    code = "from artemis.commands import LOG_FORMAT; print(LOG_FORMAT)"
    found = {each.version: int(comparisons[each].old.run("python", "-c", code).stdout) for each in HOLDABLE}
    assert found == RELEASE_FORMATS


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("release", HOLDABLE, ids=lambda release: release.version)
def test_the_release_opens_log_backup_and_restored_data(release, comparisons, current, exporter_port, tmp_path):
    old, hold = comparisons[release].old, f"--upgrade-hold={release.version}"
    ports, written, backup = free_ports(2), tmp_path / "written", tmp_path / "artemis.backup"
    with current.node(written, ports, hold) as node:
        for text in (f"you can roll back to version {release.version}", "All members and services are healthy"):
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
    warning = f"upgrade_hold came too late: the data has log format {LOG_FORMAT}, which version 0.6.0 cannot read"
    ports, config, backup = free_ports(2), tmp_path / "member.toml", tmp_path / "artemis.backup"
    config.touch()
    with current.node(tmp_path / "first", ports, f"--config={config}") as node:
        Writer(node).register(instance("stock", "a"))
        assert artemis(current, "config", "reload", **node.cli_environment).stderr == ""
        config.write_text('upgrade_hold = "0.6.0"')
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


@pytest.mark.parametrize("command", ["snapshot restore", "recover"])
def test_a_restore_without_the_hold_warns_and_its_advice_keeps_the_way_back(command, current, tmp_path):
    release, ports, backup = HOLDABLE[-1], free_ports(2), tmp_path / "artemis.backup"
    with current.node(tmp_path, ports, f"--upgrade-hold={release.version}") as node:
        Writer(node).register(instance("stock", "a"))
        artemis(current, "snapshot", "save", backup, **node.cli_environment)
    settings = settings_of(tmp_path, ports)
    arguments = ["recover", "--confirm=artemis"] if command == "recover" else [*command.split(), backup, "--replace"]

    printed = artemis(current, *arguments, *settings).stderr
    assert f"warning: Without upgrade_hold, the data now has log format {LOG_FORMAT}" in printed
    assert f"cannot roll back to version {release.version}" in printed
    file, flags = re.search(r"restore (\S+) again with (.*) before", printed).groups()
    assert "Without upgrade_hold" not in artemis(current, "snapshot", "restore", file, *flags.split(), *settings).stderr
    with Installation(release.install()).node(tmp_path, ports) as node:
        assert Writer(node).listed("stock") == {"a"}

    # A cluster that has finalized its upgrade has no way back to lose.
    artemis(current, "recover", "--confirm=artemis", *settings)
    with current.node(tmp_path, ports) as node:
        artemis(current, "snapshot", "save", backup, **node.cli_environment)
    assert "upgrade_hold" not in artemis(current, *arguments, *settings).stderr
