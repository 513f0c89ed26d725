"""Files as editors and shells save them give the same result as clean ones, or an error that names the cause."""

from __future__ import annotations

import codecs
import json
import tomllib

import click
import pytest

from artemis.api.cli import api_client, tools
from artemis.api.cli.output import CommandError
from artemis.api.config.rules import read_secret
from tests.support.operating import Lab, member

SAVED = {
    "bom": lambda text: codecs.BOM_UTF8 + text.encode(),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "bom-crlf": lambda text: codecs.BOM_UTF8 + text.replace("\n", "\r\n").encode(),
    "powershell": lambda text: codecs.BOM_UTF16_LE + text.replace("\n", "\r\n").encode("utf-16-le"),
    "utf-16-be": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "utf-32": lambda text: text.encode("utf-32"),
    "padded": lambda text: ("\n" + text.replace("\n", " \t\n") + "  \n").encode(),
    "no-final-newline": lambda text: text.rstrip().encode(),
}
WITHOUT_MARK = ("utf-16-le", "utf-16-be", "utf-32-le")
RUST = '[server]\nlisten_addr = "127.0.0.1:8080"\npeer_port = 9090\n[cluster]\nenabled = true\n'
RUST += 'peers = ["127.0.0.1:8081"]\n[lease]\nttl_secs = 120\n'
JAVA = "region.id=lab\nzone.id=a\nartemis.service.cluster.nodes=a:http://127.0.0.1:8080\n"
SECRET = "c2VjcmV0IHNlY3JldCBzZWNyZXQ="


@pytest.fixture
def run(tmp_path, capsys, monkeypatch):
    """Write files, run a command in their directory, and return its exit code and JSON output."""
    monkeypatch.chdir(tmp_path)

    def run(line, files):
        for name, content in files.items():
            (tmp_path / name).write_bytes(content)
            (tmp_path / name).chmod(0o600)
        code = tools.main([*line.split(), "--json"])
        printed = capsys.readouterr()
        return code, json.loads(printed.out or printed.err)

    return run


def token_in(tmp_path, content):
    (tmp_path / "token").write_bytes(content)
    with click.Context(tools.command) as context:
        context.meta["artemis.options"] = {"token_file": tmp_path / "token"}
        return api_client.token()


@pytest.mark.sample(3)
@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
def test_invisible_differences_change_nothing(save, run, tmp_path) -> None:
    assert token_in(tmp_path, save("artemis_abc\n")) == "artemis_abc"
    for line, name, text in (
        ("config print --config node.toml", "node.toml", 'region = "lab"\nzone = "a"\n'),
        ("convert-config rust.toml out --force", "rust.toml", RUST),
        ("convert-config java.properties out --force", "java.properties", JAVA),
    ):
        clean = run(line, {name: text.encode()})
        assert (clean[0], run(line, {name: save(text)})) == (0, clean)


@pytest.mark.sample(1)
@pytest.mark.parametrize("save", [save for save in SAVED.values() if b"\0" not in save("a")])
def test_invisible_differences_in_a_utf8_request_change_nothing(save) -> None:
    response = Lab().api.send("POST", "/api/registry/register", content=save(json.dumps({"instances": [member("a")]})))
    assert (response.json()["response_status"]["status"], "warning" in response.headers) == ("success", False)


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"", "is empty"),
        (codecs.BOM_UTF8 + b" \r\n", "is empty"),
        *(("artemis_abc\r\n".encode(encoding), "is UTF-16 or UTF-32 without a") for encoding in WITHOUT_MARK),
        ("artemis_abc".encode("utf-16")[:-1], "is UTF-16, but is truncated"),
        (b"# for ci\nartemis_abc\n", "has several lines"),
        (b'"artemis_abc"\n', "has spaces, quotes"),
        (b"Bearer artemis_abc\n", "has spaces, quotes"),
    ],
)
def test_an_unusable_token_file_is_named_with_the_cause(content, cause, tmp_path) -> None:
    with pytest.raises(CommandError) as raised:
        token_in(tmp_path, content)
    assert raised.value.message.startswith(f"--token-file = {tmp_path / 'token'}: {cause}")
    assert "artemis_abc" not in raised.value.message


@pytest.mark.parametrize("encoding", WITHOUT_MARK)
@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("config check --config node.toml", "node.toml"),
        ("convert-config rust.toml out", "rust.toml"),
        ("convert-config java.properties out --also more.properties", "more.properties"),
    ],
)
def test_utf16_settings_without_a_mark_are_refused_by_name(run, line, name, encoding) -> None:
    code, error = run(line, {"java.properties": JAVA.encode(), name: "zone = 'a'\n".encode(encoding)})
    assert (code, error["message"]) == (2, f"{name}: is UTF-16 or UTF-32 without a byte order mark; save it as UTF-8")


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (f"{SECRET}\r\n".encode(), None),
        (bytes(range(200, 232)) + b" ", None),
        (f"{SECRET}  \n".encode(), "ends with white space"),
        (f"\t{SECRET}\n".encode(), "starts with white space"),
        (f"{SECRET}\r\n{SECRET}\r\n".encode(), "has Windows line endings"),
        (f"{SECRET}\n".encode("utf-8-sig"), "starts with a byte order mark"),
        (f"{SECRET}\r\n".encode("utf-16"), "is UTF-16"),
    ],
)
def test_invisible_characters_in_a_secret_get_a_warning_and_stay_part_of_it(run, tmp_path, content, problem) -> None:
    code, found = run("config check --config node.toml", {"node.toml": b'secret_file = "s"\n', "s": content})
    expected = [f"secret_file = s: {problem}"] if problem else []
    assert (code, [each.partition(";")[0] for each in found["warnings"]]) == (0, expected)
    assert read_secret(tmp_path / "s") == content.rstrip(b"\r\n")


@pytest.mark.parametrize(
    ("clean", "typed"),
    [
        ("120", '"120"'),
        ("120", "120.0"),
        ("9090", '"9090"'),
        ("true", '"True"'),
        ('["127.0.0.1:8081"]', '"127.0.0.1:8081"'),
    ],
)
def test_quoted_values_of_the_rust_server_are_converted(run, tmp_path, clean, typed) -> None:
    assert run("convert-config rust.toml out", {"rust.toml": RUST.replace(clean, typed).encode()})[0] == 0
    settings = tomllib.loads((tmp_path / "out").read_text())
    assert settings["default_ttl_ms"] == 120_000
    assert list(settings["peers"].values()) == ["127.0.0.1:9090", "127.0.0.1:9091"]


@pytest.mark.parametrize(("clean", "typed"), [("120", '"2m"'), ("120", "true"), ("9090", "-1"), ("true", '"yes"')])
def test_unclear_values_of_the_rust_server_are_refused(run, clean, typed) -> None:
    code, error = run("convert-config rust.toml out", {"rust.toml": RUST.replace(clean, typed).encode()})
    assert (code, "must be" in error["message"]) == (2, True)


def test_a_cluster_that_is_disabled_in_quotes_gets_no_peers(run) -> None:
    _, report = run("convert-config rust.toml out", {"rust.toml": RUST.replace("true", '"false"').encode()})
    assert ("peers" in report["settings"], "cluster.peers" in report["left"]) == (False, True)


def test_a_registration_in_utf16_is_refused_with_the_cause() -> None:
    content = json.dumps({"instances": [member("a")]}).encode("utf-16")
    assert Lab().api.send("POST", "/api/registry/register", content=content).json()["message"].endswith("send UTF-8")
