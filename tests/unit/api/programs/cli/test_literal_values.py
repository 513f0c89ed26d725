"""Values that are probably not meant literally are refused, or get a warning."""

import io
import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.api.config.sources import load
from artemis.api.programs.cli import node, tools
from artemis.client import variables
from artemis.client.environment import client_arguments
from artemis.client.local_instances import local_instance
from artemis.common.text_files import env_file_warning
from tests.support.applying import Site

PLAIN = st.text(st.characters(exclude_characters="\r\n\"'"))


@pytest.fixture(autouse=True)
def in_empty_directory(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def site(monkeypatch, capsys):
    return Site(monkeypatch, capsys)


@given(PLAIN, st.sampled_from(["", "'", '"']), st.sampled_from(["", "\r"]))
def test_the_warning_names_what_an_env_file_has_left_but_not_the_value(text, quote, ending):
    warning = env_file_warning("NAME", f"{quote}{text}{quote}{ending}") or ""
    assert ("quotes" in warning, "carriage return" in warning) == (bool(quote), bool(ending))
    assert warning == (env_file_warning("NAME", f"{quote}other{quote}{ending}") or "")


@given(st.dictionaries(st.text(), st.text()) | st.lists(st.text()), PLAIN)
def test_structured_values_and_the_content_of_files_get_no_warning(document, text):
    for value in (json.dumps(document), f'"{text}" = "b"', f"{text}\r\n{text}\r", f'{text}"', f"\"{text}'"):
        assert env_file_warning("NAME", value) is None


@pytest.mark.parametrize(
    ("value", "is_refused"),
    [("@s3cret", True), ("s3cret\r", True), ("@", False), ("a@b-", False), ("a\r\nb\r", False), ('"json"', False)],
)
def test_kv_put_refuses_a_value_that_is_probably_not_meant_literally(site, value, is_refused):
    if is_refused:
        printed = site.refused(f"kv put a '{value}'")
        assert ("--force" in printed, "s3cret" in printed) == (True, False)
    site.run(f"kv put a '{value}' {'--force' if is_refused else ''}")
    assert site.keys() == {"a": value.encode()}


def test_kv_put_reads_a_dash_from_stdin(site, monkeypatch):
    def pipe(data):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data)))

    for data in b"\xff\r\n", b"-":
        pipe(data)
        site.run("kv put a -")
        assert site.keys() == {"a": data}
    pipe(b"")
    assert "--force" in site.refused("kv put a -")
    assert "--force" in site.refused("kv put a --file -")
    site.run("kv put a - --force")
    Path("-").write_text("file")
    site.run("kv put b --file ./-")
    assert site.keys() == {"a": b"", "b": b"file"}
    monkeypatch.setattr("sys.stdin", None)
    assert "standard input is closed" in site.run("kv put a -", 2)


def test_convert_config_writes_a_dash_to_stdout(site):
    Path("old.toml").write_text('[server]\nlisten_addr = "127.0.0.1:8080"')
    site.run("convert-config old.toml -")
    printed = site.stdout
    assert not Path("-").exists()
    site.run("convert-config old.toml ./-")
    assert Path("-").read_text() == printed


def test_apply_warns_once_for_each_variable(site, monkeypatch):
    monkeypatch.setenv("PASSWORD", "s3cret\r")
    for name in "ab":
        Path(f"{name}.yaml").write_text(f"set: s\nkeys: [{{key: {name}, value: {{env: PASSWORD}}}}]")
    assert "PASSWORD ends with a carriage return; --force" in site.refused("apply -f .")
    printed = site.run("apply -f . --force")
    assert "warning: a.yaml:2: keys[0].value: PASSWORD has a carriage return" in printed
    assert (printed.count("PASSWORD has"), "s3cret" in printed, "warning" in site.stdout) == (1, False, False)
    assert site.keys() == {"a": b"s3cret\r", "b": b"s3cret\r"}


@pytest.mark.parametrize(
    ("name", "value", "line", "count"),
    [
        ("ARTEMIS_ZONE", '"a"', "register orders o1 --port 80", 1),
        ("ARTEMIS_ZONE", '"a"', "register orders o1 --port 80 --zone b", 0),
        ("ARTEMIS_ZONE", '"a"', "register orders o1 --port 80 --quiet", 0),
        ("ARTEMIS_TOKEN_FILE", "token\r", "kv list", 1),
        ("ARTEMIS_TOKEN_FILE", "token\r", "checks", 1),
        ("ARTEMIS_TOKEN_FILE", "token\r", "kv list --token-file other", 0),
        ("ARTEMIS_SERVERS", "127.0.0.1:1\r", "kv list", 0),
    ],
)
def test_a_command_warns_once_of_a_variable_that_it_uses(site, monkeypatch, name, value, line, count):
    monkeypatch.setenv(name, value)
    assert site.run(line).count(f"warning: {name} has") == count
    assert f"{name} has" not in site.stdout


def test_the_bridge_warns_of_its_password(monkeypatch, capsys):
    monkeypatch.setenv("ARTEMIS_OLD_PASSWORD", "'s3cret'")
    assert tools.main(["bridge", "eureka", "no-url", "--old-user", "ann", "--dry-run"]) == 2
    assert "warning: ARTEMIS_OLD_PASSWORD has surrounding quotes" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "value"), [("ARTEMIS_DATA_DIR", "data\r"), ("ARTEMIS_ZONE", '"a"'), ("ARTEMIS_CONFIG", "node.toml\r")]
)
def test_the_node_refuses_a_variable_with_the_syntax_of_an_env_file(monkeypatch, capsys, name, value):
    monkeypatch.setenv(name, value)
    assert node.main([]) == 2
    assert env_file_warning(name, value) in capsys.readouterr().err


def test_the_node_accepts_such_a_value_as_a_flag_and_after_a_list():
    config = load({"zone": '"a"'}, {"ARTEMIS_SECRET_FILE": "secret\r"})
    assert (config.http.zone_id, config.secret_file) == ('"a"', (Path("secret"),))


def test_the_client_logs_each_variable_that_it_uses_once(monkeypatch, caplog):
    monkeypatch.setattr(variables, "_logged", set())
    values = {"SERVERS": "127.0.0.1:1\r", "TOKEN": "abc\r", "CACERT": "'ca'", "CERT": "cert\r", "KEY": "key"}
    for name, value in {**values, "ZONE": "a\r", "REGION": "r\r"}.items():
        monkeypatch.setenv(f"ARTEMIS_{name}", value)
    for _ in range(2):
        assert client_arguments({"verify": True})["cert"] == ("cert\r", "key")
        assert local_instance([], "orders", {"ip": "127.0.0.1", "region_id": "eu"}).zone_id == "a\r"
    assert [message.split()[0] for message in caplog.messages] == ["ARTEMIS_CERT", "ARTEMIS_ZONE"]
