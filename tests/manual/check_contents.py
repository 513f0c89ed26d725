"""The built site lacks no export, flag, route or error code. Only ``make test-docs`` collects this file."""

from __future__ import annotations

import inspect
import re
import subprocess
import tomllib
from collections.abc import Iterator
from html import unescape
from importlib import import_module
from pathlib import Path
from typing import get_args

import click
import pytest

import artemis.client
from artemis.api.http.responses import Code
from tests.support.http import Api
from tests.support.loopback import LoopbackCluster
from tests.support.paths import ROOT
from tools.manual import client, commands, pages
from tools.manual.__main__ import SITE, sphinx_arguments
from tools.manual.error_codes import COORDINATION_CODES, REGISTRY_CODES


def html(name: str) -> str:
    return (SITE / "reference" / f"{name}.html").read_text("utf-8")


def sections(name: str) -> dict[str, str]:
    """The text of a page, by heading."""
    texts = (
        unescape(re.sub(r"<[^>]+>", "", part.replace("</dt>", " "))) for part in re.split(r"<h\d>", html(name))[1:]
    )
    return dict(text.split("¶", 1) for text in texts)


def public_names() -> Iterator[str]:
    exports = {name: getattr(artemis.client, name) for name in artemis.client.__all__}
    for submodule in client.SUBMODULES:
        module = import_module(f"artemis.client.{submodule}")
        for name in re.findall(r"(?m)^(?:async def|def|class) ([a-zA-Z]\w*)", inspect.getsource(module)):
            exports[f"{submodule}.{name}"] = getattr(module, name)
    for name, value in exports.items():
        yield name
        if not inspect.isclass(value):
            continue
        # An error links to its base class instead of repeating its members.
        inherited = set(dir(value.__base__)) if issubclass(value, Exception) else set()
        for base in [value] if inherited else value.__mro__:
            if base.__module__.startswith("artemis."):
                members = {*vars(base), *inspect.get_annotations(base)}
                if inspect.isfunction(base.__init__) and "__dataclass_fields__" not in members:
                    members.update(re.findall(r"(?m)^ +self\.(\w+)(?:: .+)? = ", inspect.getsource(base)))
                members -= inherited | client.INTERNAL.get(value.__name__, set())
                yield from (f"{name}.{member}" for member in members if not member.startswith("_"))


def test_every_export_field_and_method_is_listed() -> None:
    listed = re.findall(r'id="artemis\.client\.([\w.]+)"', html("python-api"))
    assert sorted(set(public_names()) - set(listed)) == []


def test_every_class_function_and_property_is_described() -> None:
    pattern = r'(?s)<dl class="py (\w+)">\s*<dt [^>]*id="([\w.]+)".*?</dt>\s*<dd>(<p>)?'
    entries = re.findall(pattern, html("python-api"))
    assert len(entries) > len(artemis.client.__all__)
    assert [name for kind, name, text in entries if kind != "attribute" and not text] == []


def test_every_module_that_the_manual_names_is_listed() -> None:
    text = "".join(path.read_text("utf-8") for path in ROOT.glob("docs/**/*.md") if "upgrad" not in path.name)
    assert set(re.findall(r"artemis\.client\.([a-z_]+)", text)) <= {*client.SUBMODULES, *artemis.client.__all__}


def test_every_flag_is_listed_and_described() -> None:
    pending = commands.programs()
    assert pending.keys() == tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["scripts"].keys()
    texts = sections("commands")
    missing = []
    while pending:
        path, command = pending.popitem()
        pending |= {f"{path} {name}": child for name, child in getattr(command, "commands", {}).items()}
        for option in command.get_params(click.Context(command)):
            if isinstance(option, click.Option):
                text = texts[path if option in command.params else path.split()[0]]
                if not option.help or not {*option.opts, *option.secondary_opts} <= set(re.findall(r"-[\w-]+", text)):
                    missing.append(f"{path} {option.opts}")
    assert missing == []


def test_every_route_field_and_error_code_is_listed() -> None:
    document = Api(LoopbackCluster()["n1"]).get("/openapi.json").json()
    texts = sections("routes")
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            words = texts[f"{method.upper()} {path}"].split()
            assert {each["name"] for each in operation["parameters"]} <= set(words)
    schemas = document["components"]["schemas"]
    codes = set(get_args(Code))
    for name, schema in schemas.items():
        assert schema["properties"].keys() <= set(texts[f"Schema {name}"].split())
        codes.update(schema["properties"].get("error_code", {}).get("enum", ()))

    assert codes == {"success", *REGISTRY_CODES}
    assert set(schemas["CoordinationFault"]["properties"]["code"]["enum"]) == {None, *COORDINATION_CODES}
    assert [code for code in REGISTRY_CODES | COORDINATION_CODES if f"\n{code}" not in texts["Error codes"]] == []


def test_a_broken_link_fails_the_build(tmp_path: Path) -> None:
    (tmp_path / "README.md").write_text("# Home\n\n[a](configs/gone.toml)\n")
    with pytest.raises(pages.ManualError, match="broken link to configs/gone"):
        pages.write_sources(tmp_path, tmp_path / "sources")


def test_broken_anchors_and_a_page_outside_the_navigation_fail_the_build(tmp_path: Path) -> None:
    (tmp_path / "docs").mkdir()
    (tmp_path / "README.md").write_text("# Home\n\n[a](docs/client.md#elsewhere) [b](#here)\n")
    (tmp_path / "docs/client.md").write_text("# Client\n")
    pages.write_sources(tmp_path, tmp_path / "sources")
    command = [ROOT / ".venv-docs/bin/python", *sphinx_arguments(tmp_path / "sources", tmp_path / "site")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert [text for text in ("'elsewhere'", "'here'", "toc.not_included") if text not in done.stderr] == []
