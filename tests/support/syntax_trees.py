"""The project's source files as syntax trees, parsed and walked once for all tests of the code's structure."""

import ast
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from tests.support.paths import ROOT

DOMAIN, CONSENSUS, API, CLIENT = "artemis", "consensus", "api", "client"
PRODUCT = (DOMAIN, CONSENSUS, API, CLIENT)


@cache
def sources(*folders: str) -> list[Path]:
    """Python files under their real paths; the links inside ``artemis/`` are left out."""
    found: list[Path] = []
    for folder in folders:
        links = [link for link in (ROOT / folder).iterdir() if link.is_symlink()]
        files = sorted((ROOT / folder).rglob("*.py"))
        found += [path for path in files if not any(path.is_relative_to(link) for link in links)]
    return found


def name_of(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


@cache
def parsed(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"), str(path))


@cache
def nodes_by_type(tree: ast.AST) -> dict[type, list[ast.AST]]:
    """Walk a tree once for all rules."""
    found = defaultdict(list)
    for node in ast.walk(tree):
        found[type(node)].append(node)
    return found


def nodes(tree: ast.AST, *types: type) -> list[ast.AST]:
    return [node for kind in types for node in nodes_by_type(tree)[kind]]


Function = ast.FunctionDef | ast.AsyncFunctionDef


def functions(tree: ast.AST) -> Iterator[Function]:
    yield from nodes(tree, ast.FunctionDef, ast.AsyncFunctionDef)
