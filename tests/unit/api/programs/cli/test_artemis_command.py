"""The command ``artemis`` without a cluster: help, options, settings, completion. With one: ``tests/cluster``."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import click
import pytest

from artemis.api.common.times import duration
from artemis.api.programs.cli import api_client, tools
from artemis.api.programs.cli.options import options
from artemis.api.programs.cli.output import table
from artemis.client import Instance
from artemis.client.testing import registry
from tests.support.http import ADMIN, Api
from tests.support.loopback import LoopbackCluster


def leaves(group: click.Group, path: str) -> Iterator[tuple[str, click.Command]]:
    for name, command in group.commands.items():
        yield f"{path} {name}", command
        if isinstance(command, click.Group):
            yield from leaves(command, f"{path} {name}")


COMMANDS = dict(leaves(tools.command, "artemis"))


@pytest.mark.sample(49)
@pytest.mark.parametrize("path", COMMANDS)
def test_each_command_has_a_summary_and_an_example(path: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert tools.main([*path.split()[1:], "--help"]) == 0
    lines = [line.strip() for line in capsys.readouterr().out.splitlines()]
    example = next(number for number, line in enumerate(lines) if line.startswith(f"Example: {path}"))
    assert any(line.startswith("--server URL") for line in lines[lines.index("Common options:") :])
    assert lines[lines.index("Options:") + 1].startswith("-"), "arguments are not options"
    assert not lines[example + 1], "an example is one line, to be pasted"
    assert COMMANDS[path].get_short_help_str().endswith((".", "?"))
    assert not COMMANDS[path].get_short_help_str().endswith("...")


@pytest.mark.slow
def test_the_help_needs_neither_http_nor_the_settings_of_a_node() -> None:
    """They take longer to load than a person wants to wait."""
    code = "import sys, artemis.api.programs.cli.tools; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert not {"httpx", "artemis.client", "artemis.api.config.settings", "asyncio", "ssl", "cryptography"} & set(
        loaded
    )


@pytest.mark.parametrize(
    "arguments",
    [
        ["--server", "http://a:1", "--timeout", "2m", "--json", "probe"],
        ["probe", "--server", "http://a:1", "--timeout", "2m", "--json"],
        ["--server", "http://b:1", "--timeout", "1s", "probe", "--server", "http://a:1", "--json", "--timeout", "120"],
    ],
)
def test_common_options_stand_before_or_after_the_command(
    arguments: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = []
    monkeypatch.setenv("ARTEMIS_SERVERS", "http://c:1,http://d:1")
    monkeypatch.setitem(
        tools.command.commands, "probe", tools.command.command_class("probe", callback=lambda: seen.append(options()))
    )
    assert tools.main(arguments) == 0
    assert (seen[0].server, seen[0].timeout, seen[0].json, seen[0].quiet) == (("http://a:1",), 120.0, True, False)


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("status --timeout soon", "must be a duration such as 500ms, 30s, 5m, 2h or 7d, not 'soon'"),
        ("status --server ftp://n1:8080", "is not a URL such as"),
        ("pull-out orders --reason x", "give SERVICE and INSTANCE, --ip, --zone with or without SERVICE"),
        ("register orders", "give --port or --url"),
        ("register orders --port 1 --metadata x", "must be NAME=VALUE, not 'x'"),
        ("status --token-file /nowhere", "--token-file = /nowhere: cannot be read"),
        ("status --cacert /nowhere --server https://a:1", "verify: /nowhere: No such file"),
        ("status --key key.pem", "--key requires --cert"),
        ("status --timeout 0", "must be at least 1ms"),
        ("tls issue /nowhere n1 10.0.0.1:8443", "HOST must be one name or IP address, without a port"),
        ("tls issue /nowhere n1 *.example.com a,b", "not 'a,b'"),
        ("nonsense", "No such command 'nonsense'"),
    ],
)
def test_a_wrong_command_line_is_exit_code_2_and_one_line(
    line: str, told: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert tools.main(line.split()) == 2
    plain = capsys.readouterr()
    assert tools.main([*line.split(), "--json"]) == 2
    assert (plain.out, plain.err.count("\n")) == ("", 1)
    assert told in plain.err
    answer = json.loads(capsys.readouterr().err)
    assert (answer["code"], answer["definite"]) == ("usage", True)
    assert told in answer["message"]


@pytest.mark.parametrize("flag", ["--token-file=/nowhere", "--server=ftp://n1", "--instance= "])
def test_run_starts_no_program_that_it_cannot_supervise(flag: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subprocess, "Popen", lambda *_: pytest.fail("the program was started"))
    monkeypatch.setattr("signal.signal", lambda *_: None)
    assert tools.main(["run", "web", "--url=http://web/", "--drain=0", flag, "--", "true"]) == 2


def test_token_commands_say_what_they_did(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    def artemis(line: str) -> tuple[str, str]:
        assert tools.main(line.split()) == 0
        return capsys.readouterr()

    api = Api(LoopbackCluster("n1")["n1"])

    def write(path: str, body: dict, _request_id: str | None = None) -> SimpleNamespace:
        return SimpleNamespace(content=api.post(f"/api/{path}", body, **ADMIN).json(), revision=0)

    monkeypatch.setattr("artemis.api.programs.cli.commands.token.write", write)
    monkeypatch.setattr("artemis.api.programs.cli.api_client.write", write)
    assert artemis("token create ci --right read --quiet")[0].startswith("artemis_"), "it cannot be shown again"
    artemis("token create ci --right register --service shop-* --force")
    assert api.get("/api/tokens", **ADMIN).json()["tokens"][0]["services"] == ["shop-"]
    assert artemis("token delete ci")[0] == "deleted token ci\n"


def test_a_table_has_columns_for_awk_and_no_surprises_for_a_terminal() -> None:
    rows = table(("ID", "ZONES", "X"), ("a", ["z1", "z2"], None), ("b\x1b[2J\n", [], ""))
    assert list(rows) == ["ID          ZONES  X", "a           z1,z2  -", r"b\x1b[2J\n  -      -"]
    assert [duration(ms) for ms in (None, 0, 999, 1_000, 179_999, 7_200_000, 86_400_000)] == [
        None, "0ms", "999ms", "1s", "2m", "2h", "1d"
    ]  # fmt: skip


def test_settings_are_printed_with_the_source_of_each(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "member.toml"
    file.write_text('zone = "a"\nlisten = "127.0.0.1:5"\n')
    monkeypatch.setenv("ARTEMIS_LISTEN", "127.0.0.1:6")
    monkeypatch.setenv("ARTEMIS_SERVERS", "http://127.0.0.1:1")
    assert tools.main(["config", "print", str(file), "--json"]) == 0
    settings = json.loads(capsys.readouterr().out)["settings"]
    assert settings["listen"] == {"value": "127.0.0.1:6", "source": "ARTEMIS_LISTEN"}
    assert settings["zone"] == {"value": "a", "source": f"{file}: zone"}
    assert settings["region"] == {"value": "", "source": "default"}
    assert tools.main(["config", "check", str(file)]) == 0
    assert "serve clients at http://127.0.0.1:6" in capsys.readouterr().out
    file.write_text("zone = 5\n")
    assert tools.main(["config", "check", str(file)]) == 2
    assert "zone = 5: must be" in capsys.readouterr().err


def completed(words: str, url: str, capsys: pytest.CaptureFixture[str]) -> list[str]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("_ARTEMIS_COMPLETE", "bash_complete")
        patch.setenv("COMP_WORDS", f"artemis --server {url} {words}")
        patch.setenv("COMP_CWORD", str(len(words.split(" ")) + 2))
        with pytest.raises(SystemExit):
            tools.main([])
    found = capsys.readouterr()
    assert found.err == ""
    return [line.partition(",")[2] for line in found.out.split()]


def test_a_shell_completes_commands_services_and_instances(capsys: pytest.CaptureFixture[str]) -> None:
    assert completed("conv", "http://127.0.0.1:1", capsys) == ["convert-config"]
    assert completed("instances ", "http://127.0.0.1:1", capsys) == [], "no member answers"
    assert tools.main(["completion", "fish"]) == 0
    assert "_ARTEMIS_COMPLETE" in capsys.readouterr().out


def test_a_list_of_several_pages_is_whole_and_names_no_further_page(monkeypatch: pytest.MonkeyPatch) -> None:
    with registry() as memory, memory.client() as client, click.Context(tools.command):
        client.register_all(Instance(service_id=name, instance_id="1", url="http://a/") for name in "abc")
        monkeypatch.setattr(api_client, "connect", lambda **_: memory.client())
        found = api_client.read("services", limit=1)
    assert [row["service_id"] for row in found["services"]] == ["a", "b", "c"]
    assert "next" not in found
