"""Unusual spellings of settings that existing files may have, and data directories that existing nodes may have."""

import json

import pytest

from artemis.api.config.sources import load
from artemis.api.config.table import ConfigError, flatten
from artemis.api.programs.cli import tools


@pytest.mark.parametrize("data_files", [(), ("admin-token", "legacy-access")])
def test_no_data_directory_lets_a_node_listen_beyond_loopback_without_access(tmp_path, data_files):
    """Data of 0.1.0 has no admin-token, and releases up to 0.9.0 marked such data with the file legacy-access."""
    secret = tmp_path / "secret"
    secret.touch(0o600)
    for name in ("journal-000000000001.log", *data_files):
        (tmp_path / name).touch()
    flags = {"listen": "10.0.0.1:8080", "data_dir": str(tmp_path), "secret_file": str(secret)}
    with pytest.raises(ConfigError, match="requires access = warn or enforce"):
        load(flags, {})
    assert load({**flags, "access": "warn"}, {}).http.access.mode == "warn"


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
