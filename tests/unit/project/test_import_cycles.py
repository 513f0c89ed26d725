"""No modules of the product import each other in a cycle, not even in a function, for types or by ``import_module``."""

import ast
from collections.abc import Collection, Iterator
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from pathlib import Path

import pytest

from tests.support.syntax_trees import PRODUCT, name_of, nodes, parsed, sources


def module_of(path: Path) -> str:
    name = name_of(path).removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    return name if name.split(".")[0] == "artemis" else f"artemis.{name}"


def imported(tree: ast.AST, modules: Collection[str]) -> Iterator[str]:
    """Yield the modules that ``tree`` names in imports. Parent packages, which Python loads first, do not count."""
    for node in nodes(tree, ast.Import):
        yield from (alias.name for alias in node.names)
    for node in nodes(tree, ast.ImportFrom):
        for alias in node.names:
            submodule = f"{node.module}.{alias.name}"
            yield submodule if submodule in modules else node.module
    for node in nodes(tree, ast.Call):
        if (getattr(node.func, "id", None) or getattr(node.func, "attr", None)) in ("import_module", "__import__"):
            yield from (argument.value for argument in node.args[:1] if isinstance(argument, ast.Constant))


def cycles(trees: dict[str, ast.AST]) -> list[list[str]]:
    """Return import cycles that have no import in common. In each, a module imports the next one."""
    graph = {name: sorted(set(imported(tree, trees)) - {name}) for name, tree in trees.items()}
    found = []
    while True:
        try:
            TopologicalSorter(graph).prepare()
        except CycleError as error:
            found.append(error.args[1][::-1])
            for importer, module in pairwise(found[-1]):
                graph[importer].remove(module)
        else:
            return found


def test_the_product_has_no_import_cycles() -> None:
    found = cycles({module_of(path): parsed(path) for path in sources(*PRODUCT)})
    assert not found, "\n".join(map(" -> ".join, found))


@pytest.mark.parametrize(
    "code",
    [
        "import p.a as first",
        "from p import a",
        "from p import Exported",
        "def late():\n    from p.a import A",
        "if TYPE_CHECKING:\n    from p.a import A",
        "importlib.import_module('p.a')",
    ],
)
def test_a_cycle_is_seen(code: str) -> None:
    trees = {"p": ast.parse("from p.a import Exported"), "p.a": ast.parse("from p import b"), "p.b": ast.parse("")}
    assert not cycles(trees)
    assert cycles({**trees, "p.b": ast.parse(code)})
