"""Each extra is enough for what it promises: its modules import while the packages of the other extras are hidden."""

from __future__ import annotations

import ast
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from functools import cache
from importlib.metadata import packages_distributions

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from artemis.api.programs.cli import extras, launcher, tools
from tests.support.command_line import SERVER_COMMANDS
from tests.support.paths import ROOT

EXTRAS = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["optional-dependencies"]
SERVER_MODULES = (
    "api.programs.cli.node",
    "api.programs.cli.authority",
    "api.programs.cli.convert.java",
    *(f"api.programs.cli.directories.{name}" for name in ("certificates", "cluster", "files", "installation")),
)
"""Modules of ``artemis`` that only ``SERVER_COMMANDS`` import."""
SERVER_IMPORTS = ("consensus.storage.restore",)
"""What else only those commands import."""


def packages(extra: str) -> set[str]:
    return {canonicalize_name(Requirement(each).name) for each in EXTRAS[extra]}


@cache
def distributions() -> dict[str, set[str]]:
    return {module: set(map(canonicalize_name, names)) for module, names in packages_distributions().items()}


def import_with_only(extra: str | None, *modules: str) -> subprocess.CompletedProcess[str]:
    return run_with_only(extra, f"import {', '.join(modules)}")


def run_with_only(extra: str | None, code: str) -> subprocess.CompletedProcess[str]:
    unwanted = set().union(*map(packages, EXTRAS.keys() - {"dev"})) - (packages(extra) if extra else set())
    hidden = [module for module, names in distributions().items() if names <= unwanted]
    program = f"import sys; sys.modules.update(dict.fromkeys({hidden}))\n{code}"
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=False)


def modules_of_commands() -> Iterator[str]:
    """Every module of the command line, and all that they import from the project, also inside functions."""
    for path in (ROOT / "api" / "programs" / "cli").rglob("*.py"):
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        if module in SERVER_MODULES:
            continue
        yield module
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(node, ast.ImportFrom) and f"{node.module}.".startswith("artemis."):
                for name in (node.module, *(f"{node.module}.{alias.name}" for alias in node.names)):
                    if (ROOT / f"{name.replace('.', '/')}.py").exists():
                        yield name.removeprefix("artemis.")


@pytest.mark.slow
def test_the_commands_import_with_the_extra_cli():
    modules = set(modules_of_commands()) - {*SERVER_MODULES, *SERVER_IMPORTS}
    assert {"api.programs.bridge.connections", "api.programs.cli.apply.run", "api.jobs.backups"} <= modules
    assert import_with_only("cli", *(f"artemis.{module}" for module in sorted(modules))).stderr == ""


def test_the_extra_cli_validates_an_issuer_with_fixed_keys_and_keeps_a_private_one_from_being_sent():
    code = """
import json
from artemis.api.common.apply.definitions import Issuer
for key in ({"kty": "OKP", "crv": "Ed25519", "x": "AA"}, {"kty": "oct", "k": "AA"}):
    issuer = Issuer(name="corp", url="urn:corp", audiences=["a"], jwks=json.dumps({"keys": [key]}))
    print([error.rule.split(";")[0] for error in issuer.errors()])
"""
    done = run_with_only("cli", code)
    assert (done.stdout.splitlines(), done.stderr) == (["[]", "['contains a private or symmetric key']"], "")


@pytest.mark.slow
def test_the_sync_imports_with_the_extra_kubernetes():
    assert import_with_only("kubernetes", "artemis.api.programs.kubernetes.cli").stderr == ""


@pytest.mark.slow
@pytest.mark.parametrize("extra", ["testing", "requests", "aiohttp"])
def test_an_adapter_imports_with_its_extra(extra):
    assert import_with_only(extra, f"artemis.client.{extra}").stderr == ""


@pytest.mark.slow
def test_the_extra_testing_compresses_without_isal():
    """ISA-L has no wheel for Windows on ARM64."""
    assert "isal" in packages("server") - packages("testing")
    code = """
import asyncio, gzip
import artemis.client.testing
from artemis.api.http.compression import SLICE_BYTES, compress
for body in (b"short", b"long" * SLICE_BYTES):
    assert gzip.decompress(asyncio.run(compress([body]))) == body
"""
    done = run_with_only("testing", code)
    assert (done.returncode, done.stderr) == (0, "")


def test_the_client_imports_without_an_extra_and_its_registry_for_tests_says_what_to_install():
    done = import_with_only(None, "artemis.client.asgi", "artemis.client.testing")
    assert done.stderr.endswith("requires the extra 'testing': pip install 'artemis-registry[testing]'\n")


def test_the_client_imports_no_library_of_an_adapter():
    program = "import sys, artemis.client; print({'requests', 'urllib3', 'aiohttp'} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=120) == "set()\n"


def test_the_server_includes_the_extras_that_leave_out_its_pins():
    assert set(EXTRAS["cli"]) <= set(EXTRAS["server"])
    assert packages("testing") <= packages("server")
    pinned = {"uvicorn", "websockets", "cryptography", "pyopenssl", "pysyncobj"}
    assert not (packages("cli") | packages("testing")) & pinned
    assert "starlette" not in packages("cli")


@pytest.mark.parametrize("extra", extras.MODULES)
def test_the_commands_look_for_every_package_of_their_extra(extra):
    assert set().union(*(distributions()[module] for module in extras.MODULES[extra])) == packages(extra)


@pytest.mark.parametrize("line", SERVER_COMMANDS)
def test_a_command_that_needs_the_server_says_so_before_it_does_anything(line, monkeypatch, tmp_path, capsys):
    monkeypatch.setitem(sys.modules, "pysyncobj", None)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "old.toml").touch()
    assert tools.main(line.split()) == 2
    (message,) = capsys.readouterr().err.splitlines()
    assert message.endswith(" requires the extra 'server': pip install 'artemis-registry[server]'")
    assert [path.name for path in tmp_path.iterdir()] == ["old.toml"]


def test_artemis_without_its_extra_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "tomli_w", None)
    with pytest.raises(SystemExit, match=r"^artemis requires the extra 'cli': pip install 'artemis-registry\[cli\]'$"):
        launcher.run_tools()
