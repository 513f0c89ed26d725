"""Where relative paths in settings start, and which nodes bootstrap by default."""

from __future__ import annotations

from pathlib import Path

import pytest

from artemis.api.config.sources import LiveSettings, load, read
from artemis.api.programs.cli import node, tools

FILE = "n1/member.toml"


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("n1").mkdir()


def test_only_the_paths_of_the_file_start_at_the_file():
    Path(FILE).write_text('secret_file = "a,b"\naudit_file = "-"\nbackup_dir = "b"\ncheck_ca_file = "/c"')
    config = load({}, {}, FILE)
    assert (config.secret_file, config.backup.dir) == ((Path("n1/a"), Path("n1/b")), Path("n1/b"))
    assert [str(config.audit.file), str(config.http.checks.ca_file), str(config.data_dir)] == ["-", "/c", ".artemis/n1"]
    Path("n1/a,b").touch()
    config = load({"backup_dir": "flag"}, {"ARTEMIS_DATA_DIR": "variable"}, FILE)
    assert (config.secret_file, config.backup.dir) == ((Path("n1/a,b"),), Path("flag"))
    assert config.data_dir == Path("variable")


@pytest.mark.parametrize("command", ["", "recover --confirm=artemis", "snapshot restore saved", "config check"])
def test_a_path_that_named_something_else_is_refused(tmp_path, capsys, command):
    Path(FILE).write_text('data_dir = "data"\nlisten = "127.0.0.1:1"')
    Path("data").mkdir()
    Path("data/journal-000000000001.log").touch()
    assert (tools.main if command else node.main)([*command.split(), "--config", FILE]) == 2
    assert f"names {tmp_path}/n1/data, but {tmp_path}/data exists" in capsys.readouterr().err
    assert not Path("n1/data").exists()


@pytest.mark.parametrize(("key", "file"), [("data_dir", "journal-000000000001.log"), ("backup_dir", "n1.backup")])
def test_a_folder_of_that_name_counts_only_if_a_node_has_written_there(key, file):
    Path(FILE).write_text(f'{key} = "folder"')
    Path("folder").mkdir()
    Path("folder/journal-of-ann.txt").touch()
    assert tools.main(["config", "check", FILE]) == 0
    Path("folder", file).touch()
    assert tools.main(["config", "check", FILE]) == 2


def test_the_same_directory_an_equal_file_and_an_overridden_path_are_accepted():
    Path(FILE).write_text('data_dir = "data"\ncheck_ca_file = "ca.pem"\nbackup_dir = "n1"')
    Path("data").mkdir()
    Path("n1/data").symlink_to("../data")
    for path in ("ca.pem", "n1/ca.pem"):
        Path(path).write_text("equal")
    assert LiveSettings(lambda: read({"backup_dir": "b"}, {}, FILE)).config.data_dir == Path("n1/data")


def test_a_lone_node_that_can_have_peers_bootstraps_only_on_request():
    lone = {"node_id": "n1", "peers": "n1=127.0.0.1:1", "raft_listen": "127.0.0.1:1"}
    cases = lone, {**lone, "bootstrap": True}, {**lone, "peers": "n1=127.0.0.1:1,n2=127.0.0.1:2"}, {}
    assert [load(flags, {}).bootstrap for flags in cases] == [False, True, True, True]
