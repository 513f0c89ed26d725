"""What ``artemis member install`` decides from its files. ``cluster/membership/test_real_systemd.py`` runs it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from artemis.api.config.sources import load
from artemis.api.config.tls import load_certificates
from artemis.api.programs.cli.directories import service
from artemis.api.programs.cli.output import CommandError
from artemis.api.server.systemd import WAITING
from artemis.cluster import backup
from artemis.cluster.upgrade_hold import PREVIOUS_RELEASE
from tests.support import snapshots
from tests.support.cluster_directory import THREE, append, artemis, content, settings
from tests.support.machines import Machine


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("os.fsync", lambda _: None)
    assert artemis(f"tls init cluster {THREE}") == 0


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
        service.run("sh", "-c", "echo why >&2; exit 1")
    assert service.run("pwd") == "/\n"


@pytest.mark.slow
def test_an_installed_member_needs_nothing_from_its_directory(machine, tmp_path):
    backups_dir = tmp_path / 'back "ups" 100%'
    assert artemis(f"tls init other {THREE} --backup-dir '{backups_dir}'") == 0
    machine.fails = lambda call: call.startswith("id ")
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
    machine.fails = lambda call: call.startswith("systemctl restart")
    assert machine.install("lone/n1") == 1
    machine.fails = lambda _call: False
    assert machine.install("lone/n1") == 0
    shutil.rmtree(machine.data_dir)
    assert machine.install("lone/n1") == machine.install("lone/n1", "--rejoin") == 0
    machine.restart()
    assert [start[3:] for start in machine.starts] == [["--bootstrap"], [], ["--rejoin"], []]


@pytest.mark.slow
def test_a_new_installation_restarts_only_for_new_settings_and_keeps_edits(machine, capsys):
    assert machine.install("cluster/n1") == artemis("tls issue cluster n1") == machine.install("cluster/n1") == 0
    assert (machine.etc / "cert.pem").read_bytes() == Path("cluster/n1/cert.pem").read_bytes()
    assert ("systemctl reload artemis" in machine.calls, len(machine.starts)) == (True, 1)
    append("n1", 'zone = "a"')
    assert (machine.install("cluster/n1"), len(machine.starts)) == (0, 2)
    append(machine.etc, f'upgrade_hold = "{PREVIOUS_RELEASE}"')
    assert machine.install("cluster/n1") == 2
    assert "has its own upgrade_hold" in capsys.readouterr().err
    # The member may have started with the edit.
    assert (machine.install("cluster/n1", "--force"), len(machine.starts)) == (0, 3)


def fail_in_zone(machine, zone):
    machine.fails = lambda call: call.startswith("systemctl restart") and settings(machine.etc).get("zone") == zone


def set_zone(zone):
    path = Path("cluster/n1/member.toml")
    path.write_text(path.read_text().partition("\nzone = ")[0] + f'\nzone = "{zone}"\n')


@pytest.mark.parametrize("is_first", [True, False])
def test_a_failed_start_puts_the_former_files_back_and_its_correction_needs_no_force(machine, is_first):
    if not is_first:
        assert machine.install("cluster/n1") == 0
    before = content(machine.root)
    set_zone("bad")
    assert artemis("tls issue cluster n1") == 0
    fail_in_zone(machine, "bad")
    assert (machine.install("cluster/n1"), content(machine.root)) == (1, before)
    assert ("systemctl disable --now artemis" in machine.calls, len(machine.starts)) == (is_first, 0 if is_first else 2)
    set_zone("good")
    assert (machine.install("cluster/n1"), settings(machine.etc)["zone"]) == (0, "good")


@pytest.mark.slow
@pytest.mark.parametrize("zone", ["a", "b", "c"])
def test_the_files_of_an_interrupted_installation_are_no_edits_and_are_not_taken_for_started(machine, zone):
    def interrupt(call):
        if call.startswith("systemctl enable"):
            raise KeyboardInterrupt

    set_zone("a")
    assert machine.install("cluster/n1") == 0
    set_zone("b")
    machine.fails = interrupt
    assert machine.install("cluster/n1") == 130
    set_zone(zone)
    machine.fails = lambda _call: False
    assert (machine.install("cluster/n1"), len(machine.starts)) == (0, 2)


@pytest.mark.slow
@pytest.mark.parametrize(("status", "code"), [(f"{WAITING}: no leader", 0), ("not ready: the dns process is down", 1)])
def test_a_member_that_is_not_ready_must_wait_only_for_the_others(machine, monkeypatch, capsys, status, code):
    monkeypatch.setattr(service, "SETTLE_S", 0)
    machine.status = status
    assert (machine.install("cluster/n1"), status in capsys.readouterr().err) == (code, True)


def add_second_ca(path):
    assert artemis(f"tls init other {THREE}") == 0
    path.write_bytes(Path("other/ca.pem").read_bytes().replace(b"\n", b"\r\n") + path.read_bytes())


@pytest.mark.slow
@pytest.mark.parametrize("way", ["added to the directory", "--force", "no record"])
def test_a_ca_that_was_added_by_hand_is_not_lost_silently(machine, capsys, way):
    assert machine.install("cluster/n1") == 0
    add_second_ca(machine.etc / "ca.pem")
    before = content(machine.root)
    assert (machine.install("cluster/n1"), content(machine.root)) == (2, before)
    assert "ca.pem has a CA that install did not put there" in capsys.readouterr().err
    if way == "added to the directory":
        with Path("cluster/n1/ca.pem").open("a") as file:
            file.write(Path("other/ca.pem").read_text())
    elif way == "no record":
        (machine.etc / ".installed-cas.json").unlink()
    assert machine.install("cluster/n1", *([way] if way == "--force" else [])) == 0
    assert (machine.etc / "ca.pem").read_bytes() == Path("cluster/n1/ca.pem").read_bytes()


@pytest.mark.slow
def test_a_ca_that_install_has_put_there_can_be_removed(machine):
    add_second_ca(Path("cluster/n1/ca.pem"))
    assert machine.install("cluster/n1") == 0
    shutil.copy("cluster/ca.pem", "cluster/n1")
    assert (machine.install("cluster/n1"), len(machine.starts)) == (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["--force", "the member is cut off anyway"])
def test_certificates_that_a_reload_would_reject_are_refused_or_started(machine, capsys, way):
    assert machine.install("cluster/n1") == artemis(f"tls init other {THREE}") == 0
    before = content(machine.root)
    assert (machine.install("other/n1"), content(machine.root), len(machine.starts)) == (2, before, 1)
    assert "would reject its new TLS files" in capsys.readouterr().err
    if way != "--force":
        machine.status = f"{WAITING}: no leader"
    assert (machine.install("other/n1", *([way] if way == "--force" else [])), len(machine.starts)) == (0, 2)


def test_a_python_in_a_home_directory_is_refused_first(machine, monkeypatch, capsys):
    monkeypatch.setattr(sys, "base_prefix", str(machine.root / "home/ann/.pyenv"))
    assert (machine.install("cluster/n1"), machine.calls) == (2, [])
    assert "home/ann/.pyenv, and the service cannot use" in capsys.readouterr().err


@pytest.mark.slow
def test_the_service_can_enter_new_directories_whatever_the_umask(machine):
    append("n1", f'backup_dir = "{machine.root}/srv/new/backups"')
    umask = os.umask(0o027)
    try:
        assert machine.install("cluster/n1") == 0
    finally:
        os.umask(umask)
    modes = [(machine.root / path).stat().st_mode & 0o777 for path in ("srv", "srv/new", "srv/new/backups")]
    assert modes == [0o755, 0o755, 0o700]


@pytest.mark.slow
@pytest.mark.parametrize(("entry", "is_taken"), [("lost+found", True), ("photos", False)])
def test_only_a_backup_directory_without_the_files_of_others_changes_its_owner(machine, entry, is_taken):
    (machine.root / "disk" / entry).mkdir(parents=True)
    append("n1", f'backup_dir = "{machine.root}/disk"')
    assert (machine.install("cluster/n1"), f"chown artemis: {machine.root}/disk" in machine.calls) == (0, is_taken)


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


@pytest.mark.slow
@pytest.mark.parametrize(("line", "starts"), [("", 2), (f'upgrade_hold = "{PREVIOUS_RELEASE}"', 1)])
def test_restored_data_stays_and_starts_only_with_former_files_that_form_the_same_cluster(machine, line, starts):
    assert machine.install("cluster/n1") == 0
    before = content(machine.etc)
    append("n1", line)
    set_zone("bad")
    fail_in_zone(machine, "bad")
    assert machine.install("cluster/n1", "--restore", backup_of("n1", "n2", "n3"), "--replace") == 1
    assert (content(machine.etc), len(machine.starts)) == (before, starts)
    assert list(machine.data_dir.glob("journal-*"))


def test_a_folder_in_the_working_directory_counts_only_if_it_has_the_data_of_a_member(capsys):
    Path("data").mkdir()
    Path("data/journal-of-ann.txt").touch()
    check = "config check cluster/n1/member.toml"
    restore = f"snapshot restore {backup_of('n1', 'n2', 'n3')} --config cluster/n1/member.toml"
    assert artemis(check) == artemis(restore) == 0
    shutil.copytree("cluster/n1/data", "data", dirs_exist_ok=True)
    assert (artemis(check), "exists in the working directory" in capsys.readouterr().err) == (2, True)
