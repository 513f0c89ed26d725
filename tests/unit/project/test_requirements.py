"""The locked versions are versions that pyproject.toml allows, so that tests and users run the same project."""

from __future__ import annotations

import tomllib

import pytest
from packaging.requirements import Requirement

from tests.support.paths import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
EXTRAS = PROJECT["optional-dependencies"]
RUN = PROJECT["dependencies"] + EXTRAS["server"] + EXTRAS["kubernetes"] + EXTRAS["xds"]
DEV = [
    each
    for each in EXTRAS["dev"] + EXTRAS["requests"] + EXTRAS["aiohttp"] + EXTRAS["testing"]
    if not each.startswith(PROJECT["name"])
]


def locked(name: str) -> dict[str, str]:
    """Package -> version in ``requirements/<name>.txt``."""
    lines = (ROOT / "requirements" / f"{name}.txt").read_text(encoding="utf-8").splitlines()
    pins = [Requirement(line.removesuffix("\\")) for line in lines if line[:1].isalnum()]
    return {pin.name: str(pin.specifier).removeprefix("==") for pin in pins}


@pytest.mark.parametrize(("name", "allowed"), [("run", RUN), ("dev", RUN + DEV)])
def test_each_locked_version_is_one_that_pyproject_allows(name: str, allowed: list[str]) -> None:
    versions = locked(name)
    for requirement in map(Requirement, allowed):
        assert requirement.specifier.contains(versions[requirement.name]), f"{requirement}: make lock"


def test_running_and_development_use_the_same_versions() -> None:
    assert locked("run").items() <= locked("dev").items()


def test_the_tools_of_the_manual_are_locked_apart() -> None:
    docs, dev = locked("docs"), locked("dev")
    assert "sphinx" in docs.keys() - dev.keys()
    assert [name for name in docs.keys() & dev.keys() if docs[name] != dev[name]] == []


@pytest.mark.parametrize("name", ["run", "dev", "docs"])
def test_the_lock_names_no_package_index(name: str) -> None:
    text = (ROOT / "requirements" / f"{name}.txt").read_text(encoding="utf-8")
    assert "://" not in text
    assert "index-url" not in text
