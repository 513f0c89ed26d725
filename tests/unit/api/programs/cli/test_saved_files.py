"""Files as editors and shells save them give the same result as clean ones, or an error that names the cause."""

from __future__ import annotations

import codecs
import json
import tomllib

import click
import pytest

from artemis.api.config.rules import read_secret
from artemis.api.programs.cli import api_client, tools
from artemis.api.programs.cli.output import CommandError
from tests.support.operating import Lab, member

SAVED = {
    "bom": lambda text: codecs.BOM_UTF8 + text.encode(),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "bom-crlf": lambda text: codecs.BOM_UTF8 + text.replace("\n", "\r\n").encode(),
    "powershell": lambda text: codecs.BOM_UTF16_LE + text.replace("\n", "\r\n").encode("utf-16-le"),
    "utf-16-be": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "utf-16-without-mark": lambda text: text.encode("utf-16-le"),
    "utf-32": lambda text: text.encode("utf-32"),
    "padded": lambda text: ("\n" + text.replace("\n", " \t\n") + "  \n").encode(),
    "no-final-newline": lambda text: text.rstrip().encode(),
}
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


@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
def test_invisible_differences_change_nothing(save, run, tmp_path) -> None:
    assert token_in(tmp_path, save("artemis_abc\n")) == "artemis_abc"
    for line, name, text in (
        ("config print --config node.toml", "node.toml", 'region = "lab"\nzone = "a"\n'),
        ("convert-config rust.toml out --force", "rust.toml", RUST),
    ):
        clean = run(line, {name: text.encode()})
        assert (clean[0], run(line, {name: save(text)})) == (0, clean)


@pytest.mark.parametrize("save", [save for save in SAVED.values() if b"\0" not in save("a")])
def test_invisible_differences_in_a_utf8_request_change_nothing(save) -> None:
    response = Lab().api.send("POST", "/api/registry/register", content=save(json.dumps({"instances": [member("a")]})))
    assert (response.json()["response_status"]["status"], "warning" in response.headers) == ("success", False)


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"", "is empty"),
        (codecs.BOM_UTF8 + b" \r\n", "is empty"),
        ("artemis_abc".encode("utf-16")[:-1], "line 1 is not valid UTF-16"),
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


@pytest.mark.parametrize(
    "line",
    [
        "config check --config saved.toml",
        "convert-config saved.toml out",
        "kv import saved.toml",
        "region import saved.toml",
        "issuer add ci --url https://127.0.0.1:9 --audience artemis --jwks-file saved.toml",
    ],
)
def test_a_file_that_cannot_be_decoded_is_named(run, line) -> None:
    code, error = run(line, {"saved.toml": "\nzone = 'Zürich'\n".encode("cp1252")})
    assert code == 2
    assert error["message"].endswith("saved.toml: line 2 is not valid UTF-8; save the file as UTF-8")


@pytest.mark.parametrize("name", ["crlf", "cr", "padded", "no-final-newline"])
def test_line_ends_of_java_properties_change_nothing(run, name) -> None:
    line = "convert-config java.properties out --force"
    clean = run(line, {"java.properties": JAVA.encode()})
    assert (clean[0], run(line, {"java.properties": SAVED[name](JAVA)})) == (0, clean)


@pytest.mark.parametrize("region", ["zürich", "z\\u00fcrich"])
def test_java_properties_are_latin_1_and_a_value_that_depends_on_it_gets_a_remark(run, tmp_path, region) -> None:
    content = f"# Grüße\n{JAVA}region.id={region}\n".encode("latin-1")
    _, report = run("convert-config java.properties out", {"java.properties": content})
    assert tomllib.loads((tmp_path / "out").read_text())["region"] == "zürich"
    assert any("region.id: it was read as ISO 8859-1" in remark for remark in report["remarks"])


def test_the_byte_order_mark_of_utf_8_changes_nothing_in_java_properties(run) -> None:
    line = "convert-config java.properties out --force"
    clean = run(line, {"java.properties": JAVA.encode()})
    assert (clean[0], run(line, {"java.properties": JAVA.encode("utf-8-sig")})) == (0, clean)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_java_properties_whose_keys_would_be_misread_are_refused_by_name(run, encoding) -> None:
    files = {"java.properties": JAVA.encode(), "more.properties": "zone.id=b\n".encode(encoding)}
    code, error = run("convert-config java.properties out --also more.properties", files)
    assert code == 2
    assert error["message"].startswith("more.properties: has a key that is not printable ASCII; save it as ISO 8859-1")


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (f"{SECRET}\r\n".encode(), None),
        (bytes(range(200, 232)) + b" ", None),
        (f"{SECRET}  \n".encode(), "ends with white space"),
        (f"\t{SECRET}\n".encode(), "starts with white space"),
        (f"{SECRET}\r\n{SECRET}\r\n".encode(), "has Windows line endings"),
        (f"{SECRET}\n".encode("utf-8-sig"), "starts with a byte order mark"),
        (f"{SECRET}\r\n".encode("utf-16"), "starts with a byte order mark"),
        (bytes([0, 200]) * 16, None),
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
    assert "not valid UTF-8" in Lab().api.send("POST", "/api/registry/register", content=content).json()["message"]
