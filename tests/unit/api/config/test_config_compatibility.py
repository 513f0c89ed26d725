"""Settings that version 0.1.0 accepted are still accepted, with the same meaning."""

import json

import pytest

from artemis import backup
from artemis.api.cli import tools
from artemis.api.config.sources import LiveSettings, load, read
from artemis.api.config.table import ConfigError, flatten
from artemis.api.reload import record_legacy_access
from artemis.registry import Registry

MEMBER_TOML = """
node_id = "n1"
listen = "10.0.0.1:8080"
advertise = "http://10.0.0.1:8080"
raft_listen = "10.0.0.1:9080"
cluster_name = "artemis"
region = "eu-1"
zone = "eu-1a"
log_format = "json"

[peers]
n1 = "10.0.0.1:9080"
n2 = "10.0.0.2:9080"
n3 = "10.0.0.3:9080"
"""
"""configs/member.toml of 0.1.0, without its two paths."""
JOURNAL = "journal-000000000001.log"


class Member:
    def __init__(self, directory, *data_files):
        self.data, self.file, secret = directory / "data", directory / "member.toml", directory / "secret"
        secret.touch(0o600)
        secret.write_text("x" * 32)
        self.data.mkdir()
        for name in data_files:
            (self.data / name).touch()
        self._paths = f'data_dir = "{self.data}"\nsecret_file = "{secret}"\n'
        self.configure("")

    def configure(self, lines):
        self.file.write_text(lines + self._paths + MEMBER_TOML)

    def start(self):
        live = LiveSettings(lambda: read({}, {}, str(self.file)))
        record_legacy_access(live)
        (self.data / "admin-token").touch()
        return live


def test_old_settings_and_old_data_mean_warn_at_every_start_and_reload(tmp_path, caplog, capsys):
    member = Member(tmp_path, JOURNAL)
    for start in (1, 2):
        live = member.start()
        assert live.reload().changed == []
        assert live.config.http.access.mode == "warn"
        assert caplog.text.count('runs as with access = "warn"') == start
    assert tools.main(["config", "check", str(member.file)]) == 0
    assert 'runs as with access = "warn"' in capsys.readouterr().out


@pytest.mark.parametrize("data_files", [(), ("lock",), (JOURNAL, "admin-token")])
def test_a_new_cluster_keeps_the_strict_default(tmp_path, data_files):
    with pytest.raises(ConfigError, match="requires access"):
        Member(tmp_path, *data_files).start()


def test_a_restored_cluster_is_a_new_one(tmp_path):
    member, file = Member(tmp_path), tmp_path / "artemis.backup"
    file.write_bytes(b"".join(backup.encode(backup.Label("artemis", "n1", "0.3.0", 0), Registry().freeze())))
    assert tools.main(["snapshot", "restore", str(file), "--config", str(member.file), "--access=enforce"]) == 0
    with pytest.raises(ConfigError, match="requires access"):
        member.start()


def test_once_access_was_set_losing_it_is_an_error(tmp_path):
    member = Member(tmp_path, JOURNAL)
    member.start()
    member.configure('access = "enforce"\n')
    live = member.start()
    member.configure("")
    for attempt in (live.reload, member.start):
        with pytest.raises(ConfigError, match="requires access"):
            attempt()


@pytest.mark.parametrize("source", ["flag", "environment", "file"])
@pytest.mark.parametrize("names", [["a,b"], ["a, b "], ["old", "new"]])
def test_a_comma_in_secret_file_separates_paths_unless_the_file_exists(tmp_path, source, names):
    paths = tuple(tmp_path / name for name in names)
    for path in paths:
        path.touch()
    text, file = ",".join(map(str, paths)), tmp_path / "node.toml"
    file.write_text(f"secret_file = {json.dumps(text)}" if source == "file" else "")
    flags = {"secret_file": text} if source == "flag" else {}
    environment = {"ARTEMIS_SECRET_FILE": text} if source == "environment" else {}
    assert load(flags, environment, str(file)).secret_file == paths


def test_a_raft_port_that_differs_from_peers_is_a_warning(tmp_path, capsys):
    file = tmp_path / "node.toml"
    file.write_text('node_id = "a"\nraft_listen = "127.0.0.1:9001"\npeers = "a=127.0.0.1:9000,b=127.0.0.1:9002"')
    assert tools.main(["config", "check", str(file)]) == 0
    assert "needs a port mapping" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [
        ("keep_alive_s", "090", 90),
        ("shutdown_timeout_s", "00", 0),
        ("rate_limits", "register:0100", {"register": 100}),
        ("advertise", "http://bücher.test:8080", "http://bücher.test:8080"),
        ("advertise", "http://[fe80::1%25eth0]:8080", "http://[fe80::1%25eth0]:8080"),
    ],
)
def test_old_spellings_of_flags(key, text, value):
    assert flatten(load({key: text}, {}))[key] == value


def test_items_of_a_toml_list_may_hold_commas_and_spaces(tmp_path):
    file = tmp_path / "node.toml"
    file.write_text('contexts = ["/a, /b", " /c"]\npush_heartbeat_denied = [""]')
    http = load({}, {}, str(file)).http
    assert (http.contexts, http.push.heartbeat_denied) == (("/a", "/b", "/c"), ())
