"""The project's source files as syntax trees, parsed and walked once for all tests of the code's structure."""

import ast
import gc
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
    tree = ast.parse(path.read_text(encoding="utf-8"), str(path))
    gc.freeze()  # the trees stay for good, and collections would spend more time on them than the parser
    return tree


@cache
def nodes_by_type(tree: ast.AST) -> dict[type, list[ast.AST]]:
    """Walk a tree once for all rules, in the order of ``ast.walk``, which takes three times as long."""
    found, queue = defaultdict(list), [tree]
    for node in queue:
        if isinstance(node, ast.AST):  # lists also hold names and None
            found[type(node)].append(node)
            for field in node._fields:
                child = getattr(node, field, None)
                if type(child) is list:
                    queue += child
                elif isinstance(child, ast.AST):
                    queue.append(child)
    return found


def nodes(tree: ast.AST, *types: type) -> list[ast.AST]:
    return [node for kind in types for node in nodes_by_type(tree)[kind]]


Function = ast.FunctionDef | ast.AsyncFunctionDef


def functions(tree: ast.AST) -> Iterator[Function]:
    yield from nodes(tree, ast.FunctionDef, ast.AsyncFunctionDef)
