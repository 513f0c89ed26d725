"""The directories of ``artemis tls init``: changes of members, and installation. No node runs."""

from __future__ import annotations

import shlex
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

from artemis.api.config.addresses import Address
from artemis.api.config.sources import load
from artemis.api.config.tls import load_certificates
from artemis.api.jobs import backups
from artemis.api.programs.cli import tools
from artemis.api.programs.cli.authority import hosts_of
from artemis.api.programs.cli.commands import member
from artemis.api.programs.cli.directories import installation
from artemis.api.programs.cli.output import CommandError
from artemis.cluster import backup
from artemis.cluster.upgrade_hold import PREVIOUS_RELEASE
from artemis.consensus.members import ClusterMember, ConfigChange, Configuration, apply_change, format_address
from tests.support import snapshots
from tests.support.machines import Machine

THREE = "n1=127.0.0.1:8443 n2=127.0.0.2:8443 n3=127.0.0.3:8443"


def artemis(line):
    return tools.main(shlex.split(line))


def settings(name):
    return tomllib.loads(Path("cluster", name, "member.toml").read_text())


def append(name, line):
    with Path("cluster", name, "member.toml").open("a") as file:
        file.write(f"{line}\n")


def hosts(name):
    return hosts_of(Path("cluster", name, "cert.pem").read_bytes())


def content(directory="cluster"):
    return {path: path.read_bytes() for path in Path(directory).rglob("*") if path.is_file()}


def peers():
    return {path.parent.name: list(settings(path.parent.name)["peers"]) for path in Path().glob("*/*/member.toml")}


class Members:
    """Stands in for the HTTP API, with the cluster's own rules for changes."""

    def __init__(self):
        self.config = Configuration(
            tuple(ClusterMember(f"n{n}", voter=True, address=(f"127.0.0.{n}", 9443)) for n in (1, 2, 3))
        )
        self.report = {}

    @property
    def content(self):
        rows = [
            {"node_id": each.node_id, "address": format_address(each.address), "votes": each.voter, "connected": False}
            for each in self.config.members
        ]
        return {"members": rows, "removed": list(self.config.removed), **self.report}

    def write(self, _path, body):
        if "replaces" in body:
            self.config = apply_change(self.config, ConfigChange("remove", body["replaces"]), lambda _: None)
        address = Address(body["address"]) if "address" in body else None
        change = ConfigChange(body["change"], body["id"], address and (address.host, address.port))
        self.config = apply_change(self.config, change, lambda _: None)
        return self


@pytest.fixture(autouse=True)
def members(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("os.fsync", lambda _: None)
    found = Members()
    monkeypatch.setattr(member, "read", lambda _path: found.content)
    monkeypatch.setattr(member, "write", found.write)
    monkeypatch.setattr(member, "is_denied", lambda _right: False)
    assert artemis(f"tls init cluster {THREE}") == 0
    return found


def test_init_can_be_repeated_but_changes_no_other_cluster():
    Path("cluster/n3/member.toml").unlink()
    assert artemis(f"tls init cluster {THREE}") == 0
    before = content()
    assert (artemis(f"tls init cluster {THREE}"), artemis("tls init cluster n1=127.0.0.1:8443")) == (0, 2)
    assert (content(), len(peers())) == (before, 3)


@pytest.mark.parametrize("wrong", ["n1=127.0.0.1:1 n2=127.0.0.1:1", "n1=0.0.0.0:1", "n1=127.0.0.1:1 --backup-dir here"])
def test_init_writes_nothing_that_a_node_would_refuse(wrong):
    assert (artemis(f"tls init other {wrong}"), Path("other").exists()) == (2, False)


def test_a_renewal_keeps_the_names_unless_it_gives_others():
    assert artemis("tls issue cluster n2 127.0.0.2 registry.example") == artemis("tls issue cluster n2") == 0
    assert hosts("n2") == ["n2", "registry.example", "127.0.0.2"]
    assert (artemis("tls issue cluster n2 ::1"), hosts("n2")) == (0, ["n2", "::1"])


@pytest.mark.slow
def test_a_new_member_inherits_what_the_voters_share(members, capsys):
    assert artemis("tls issue cluster old") == artemis("tls revoke cluster old") == 0
    for n in (1, 2, 3):
        shutil.copy("cluster/crl.pem", f"cluster/n{n}")
        append(f"n{n}", f'# ours\nzone = "z{n}"\nprobe_listen = "127.0.0.{n}:8081"\ntls_crl_file = "crl.pem"')
    append("n2", f'upgrade_hold = "{PREVIOUS_RELEASE}"')
    assert artemis("member add n4 127.0.0.4:9443 --directory cluster") == 0
    assert "does not inherit zone," in capsys.readouterr().err
    shutil.copytree("cluster/n4", "elsewhere")
    config = load({}, {}, "elsewhere/member.toml")
    assert (config.listen, config.http.probe_listen, config.http.zone_id) == ("127.0.0.4:8443", "127.0.0.4:8081", "")
    assert (config.http.access.mode, config.upgrade_hold) == ("enforce", PREVIOUS_RELEASE)
    assert load_certificates(config).problems() == []
    assert Path("cluster/ca-key.pem").read_bytes() not in content("elsewhere").values()
    assert "# ours" in Path("cluster/n2/member.toml").read_text()


def test_a_hold_that_only_the_running_members_have_is_inherited(members):
    members.report = {"rollback_version": PREVIOUS_RELEASE, "upgrade_hold_members": ["n1"]}
    assert artemis("member add n4 127.0.0.4:900 --directory cluster --client-port 443") == 0
    assert settings("n4")["advertise"] == "https://127.0.0.4:443"
    assert [settings(name)["upgrade_hold"] for name in peers()] == [PREVIOUS_RELEASE] * 4


@pytest.mark.parametrize("option", ["", "--directory cluster"])
def test_the_replacement_of_a_promoted_read_replica_becomes_a_voter(option):
    assert artemis("member add r1 127.0.0.9:9443 --read-replica --directory cluster") == 0
    assert artemis("member add r1 127.0.0.9:9443 --directory cluster") == 2
    assert artemis(f"member promote r1 {option}") == 0
    assert artemis("member replace r1 n4 127.0.0.9:9443 --directory cluster") == 0
    assert ("read_replica" in settings("n4"), peers()["n1"]) == (False, ["n1", "n2", "n3", "n4"])


@pytest.mark.slow
def test_the_directories_list_the_voters_and_those_that_will_vote():
    text = Path("cluster/n2/member.toml").read_text()
    Path("cluster/n2/member.toml").write_text(text.replace("peers.n1", "[peers]\nn1").replace("peers.", ""))
    for change in ("add r1 127.0.0.9:9443 --read-replica", "add n4 127.0.0.4:9443", "remove n1"):
        assert artemis(f"member {change} --directory cluster") == 0
    voters = ["n2", "n3", "n4"]
    assert peers() == {**dict.fromkeys(voters, voters), "r1": [*voters, "r1"]}
    assert artemis("member replace r1 r2 127.0.0.9:9443 --directory cluster") == 0
    assert (settings("r2")["read_replica"], peers()["n2"]) == (True, voters)
    assert (artemis("member promote r2 --directory cluster"), peers()["n2"]) == (0, [*voters, "r2"])
    assert artemis("tls revoke cluster n1") == 0


def test_a_moved_member_gets_its_address_everywhere():
    assert artemis("tls issue cluster n2 127.0.0.2 registry.example") == 0
    assert artemis("member move n2 [::1]:9444 --directory cluster") == 0
    moved = [settings("n2")[key] for key in ("listen", "advertise", "raft_listen")]
    assert moved == ["[::1]:8443", "https://[::1]:8443", "[::1]:9444"]
    assert (hosts("n2"), settings("n3")["peers"]["n2"]) == (["n2", "registry.example", "::1"], "[::1]:9444")


@pytest.mark.slow
@pytest.mark.parametrize(
    "change", ["add n4 127.0.0.4:9443", "replace n2 n4 127.0.0.4:9443", "move n2 127.0.0.4:9443", "remove n2"]
)
def test_a_change_is_completed_by_its_repetition_whichever_write_has_failed(members, monkeypatch, change):
    line, config, write = f"member {change} --directory cluster", members.config, backups.write
    shutil.copytree("cluster", "before/cluster")
    written, failing = [], None

    def failing_write(path, *arguments):
        written.append(path)
        if path == failing:
            raise OSError(28, "No space left on device")
        write(path, *arguments)

    monkeypatch.setattr(backups, "write", failing_write)
    assert artemis(line) == 0
    expected, paths, done = {name: settings(name) for name in peers()}, list(written), content()
    assert (artemis(line), content()) == (0, done)
    for path in paths:
        shutil.rmtree("cluster")
        shutil.copytree("before/cluster", "cluster")
        members.config, failing = config, path
        assert artemis(line) == 5
        failing = None
        assert (artemis(line), {name: settings(name) for name in peers()}) == (0, expected), path
        for name in expected:
            assert load_certificates(load({}, {}, f"cluster/{name}/member.toml")).problems() == []


@pytest.mark.parametrize(
    "line",
    [
        "add n4 127.0.0.4:9443 --directory other",  # another cluster with the same ids
        "add ../n4 127.0.0.4:9443 --directory cluster",
        "add n4 127.0.0.4:900 --directory cluster",
        "add n4 127.0.0.3:9443 --directory cluster",
        "add n3 127.0.0.4:9443 --directory cluster",
        "add n3 127.0.0.3:9443 --directory cluster --read-replica",
        "add n4 127.0.0.3:10443 --directory cluster",  # its client port is the Raft port of n3
        "move n2 127.0.0.3:9444 --directory cluster",  # it would keep its client port, which n3 has
        "add n4 127.0.0.4:9443 --client-port 1",
        "replace n2 n4 127.0.0.4:9443 --directory keyless",
    ],
)
def test_a_wrong_change_changes_neither_the_cluster_nor_a_file(members, line):
    assert artemis(f"tls init other {THREE.replace('8443', '7443')}") == 0
    shutil.copytree("cluster", "keyless", ignore=shutil.ignore_patterns("ca-key.pem"))
    before = members.config, content(".")
    assert (artemis(f"member {line}"), (members.config, content("."))) == (2, before)


# Installation


@pytest.fixture
def machine(tmp_path, monkeypatch):
    return Machine(tmp_path / "root", monkeypatch)


def test_the_install_command_passes_its_directory_and_its_options(tmp_path):
    program = tmp_path / "bin" / "artemis"
    program.parent.mkdir()
    program.write_text('#!/bin/sh\nprintf "%s|" "$@"\n')
    program.chmod(0o700)
    (program.parent / "dirname").symlink_to(shutil.which("dirname"))
    shutil.copytree("cluster/n1", "a copy")
    printed = subprocess.check_output(["a copy/install", "--restore", "x y"], env={"PATH": str(program.parent)})
    assert printed == b"member|install|--restore|x y|--|a copy|"


def test_a_failed_program_is_reported():
    with pytest.raises(CommandError, match="failed: why"):
        installation.run("sh", "-c", "echo why >&2; exit 1")
    assert (installation.run("sh", "-c", "exit 1", check=False), installation.run("true")) == (None, "")


@pytest.mark.slow
def test_an_installed_member_needs_nothing_from_its_directory(machine, tmp_path):
    backups_dir = tmp_path / 'back "ups" 100%'
    assert artemis(f"tls init other {THREE} --backup-dir '{backups_dir}'") == 0
    machine.failing = ("id ",)
    assert machine.install("other/n1") == 0
    shutil.rmtree("other")
    ((_, *flags),) = machine.starts
    assert flags == ["--config", str(machine.etc / "member.toml")]
    config = load({}, {}, flags[1])
    assert settings(machine.etc)["tls_key_file"] == str(machine.etc / "key.pem")
    assert (config.data_dir, config.backup.dir) == (machine.data_dir, backups_dir)
    assert load_certificates(config).problems() == []
    assert {f"chown artemis: {backups_dir}", "systemctl enable artemis"} <= set(machine.calls)
    assert machine.calls[1].startswith("useradd --system")
    assert f'"-{tmp_path}/back \\"ups\\" 100%%"\n' in machine.unit.read_text()
    assert "\nWorkingDirectory=/etc/artemis\n" in machine.unit.read_text()
    if shutil.which("systemd-analyze"):
        done = subprocess.run(["systemd-analyze", "verify", "--man=no", machine.unit], capture_output=True, check=False)
        assert (done.returncode, done.stderr) == (0, b"")


@pytest.mark.parametrize(("place", "code"), [("home/ann", 2), ("tmp", 2), ("var/tmp", 2), ("homes", 0), ("srv", 0)])
def test_an_installation_refuses_a_backup_directory_that_the_unit_would_hide(machine, place, code):
    assert artemis(f"tls init other {THREE} --backup-dir {machine.root / place / 'backups'}") == 0
    assert (machine.install("other/n1"), machine.etc.exists()) == (code, code == 0)


@pytest.mark.slow
def test_only_the_first_installation_of_a_lone_member_bootstraps(machine):
    assert artemis("tls init lone n1=127.0.0.1:8443") == 0
    machine.failing = ("systemctl restart",)
    assert machine.install("lone/n1") == 1
    machine.failing = ()
    assert machine.install("lone/n1") == 0
    shutil.rmtree(machine.data_dir)
    assert machine.install("lone/n1") == machine.install("lone/n1", "--rejoin") == 0
    machine.restart()
    assert [start[3:] for start in machine.starts] == [["--bootstrap"], [], ["--rejoin"], []]


@pytest.mark.slow
def test_a_new_installation_restarts_only_for_new_settings_and_keeps_edits(machine, capsys):
    assert machine.install("cluster/n1") == artemis("tls issue cluster n1") == machine.install("cluster/n1") == 0
    assert (machine.etc / "cert.pem").read_bytes() == Path("cluster/n1/cert.pem").read_bytes()
    assert (machine.calls[-1], len(machine.starts)) == ("systemctl reload-or-restart artemis", 1)
    assert artemis("member remove n3 --directory cluster") == machine.install("cluster/n1") == 0
    assert len(machine.starts) == 2
    append(machine.etc, f'upgrade_hold = "{PREVIOUS_RELEASE}"')
    assert machine.install("cluster/n1") == 2
    assert "has its own upgrade_hold" in capsys.readouterr().err
    assert machine.install("cluster/n1", "--force") == 0


def backup_of(*voters):
    named = [backup.Member(name, f"10.0.0.{name[1]}:9443", True) for name in voters]
    label, state = backup.Label("artemis", "n1", "", 1), snapshots.busy().registry.freeze()
    Path("saved").write_bytes(b"".join(backup.encode(label, state, [*named, backup.Member("r1", "r:1", False)])))
    return "saved"


@pytest.mark.slow
def test_an_installation_never_overwrites_data_and_never_leaves_it_behind(machine):
    file = backup_of("n1", "n2", "n3")
    assert machine.install("cluster/n1", "--restore", file) == 0
    before = content(machine.root)
    assert machine.install("cluster/n1", "--restore", file) == machine.install("cluster/n2", "--force") == 2
    assert (machine.install("cluster/n1"), content(machine.root)) == (0, before)
    assert artemis(f"snapshot restore {file} --config cluster/n1/member.toml") == 0
    assert (Path("cluster/n1/data").is_dir(), machine.install("cluster/n1")) == (True, 2)


@pytest.mark.slow
def test_a_restore_requires_the_voters_of_the_backup(machine, capsys):
    file = backup_of("n1", "n2", "n4")
    assert artemis(f"snapshot inspect {file}") == 0
    assert capsys.readouterr().out.endswith("n4=10.0.0.4:9443\nlearners          r1=r:1\n")
    restore = f"snapshot restore {file} --config cluster/n2/member.toml"
    assert (artemis(restore), machine.install("cluster/n1", "--restore", file), machine.starts) == (2, 2, [])
    assert 'set peers = "n1=10.0.0.1:9443,n2=10.0.0.2:9443,n4=10.0.0.4:9443"' in capsys.readouterr().err
    assert (Path("cluster/n2/data").exists(), artemis(f"{restore} --force")) == (False, 0)
