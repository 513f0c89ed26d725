"""Only the state machine, the storage and the gate know log formats older than the newest.

Other code runs in the format of the previous release or in the newest one. To tell those apart, it compares with a
constant of the newest format. When the next format begins, this test lists the comparisons that have to go.
"""

import ast
import importlib
from operator import attrgetter
from types import SimpleNamespace

import pytest

from artemis import formats
from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT
from artemis.commands import LOG_FORMAT
from artemis.teams.part import EditTeams
from tests.support.syntax_trees import API, CLIENT, CONSENSUS, name_of, nodes, parsed, sources

EXEMPT = ("consensus/storage/", "consensus/format_gate.py")
FORMAT_WORDS = ("log_format", "since_format", "required_format", "stored_format", "readable_format", ".format")


def value_of(node, module):
    """The integer that a literal or a module-level name stands for, or None."""
    if isinstance(node, ast.Constant):
        value = node.value
    else:
        try:
            value = attrgetter(ast.unparse(node))(module())
        except AttributeError:
            return None
    return value if type(value) is int else None


def old_format_lines(tree, module):
    """The lines that compare with an old format, or name the rule of one. ``module`` returns the tree's namespace."""
    candidates = [
        node
        for node in nodes(tree, ast.Attribute)
        if node.attr == "since_format" or getattr(node.value, "id", "") == "formats"
    ]
    for comparison in nodes(tree, ast.Compare):
        if any(word in ast.unparse(comparison) for word in FORMAT_WORDS):
            operands = [comparison.left, *comparison.comparators]
            candidates += [each for operand in operands for each in getattr(operand, "elts", [operand])]
    values = [(node.lineno, value_of(node, module)) for node in candidates]
    return sorted({line for line, value in values if value is not None and value < LOG_FORMAT})


def test_nothing_else_compares_with_an_old_format():
    found = {}
    for path in sources(API, CLIENT, CONSENSUS):
        name = name_of(path)
        module_name = "artemis." + name.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        text = path.read_text("utf-8")
        if not name.startswith(EXEMPT) and any(word in text for word in ("formats", *FORMAT_WORDS)):
            found[name] = old_format_lines(parsed(path), lambda name=module_name: importlib.import_module(name))
    assert {name: lines for name, lines in found.items() if lines} == {}


@pytest.mark.parametrize(
    ("code", "is_old"),
    [
        ("registry.log_format >= formats.TEAMS", True),
        ("registry.log_format < EditTeams.since_format", True),
        ("node.registry.log_format == PREVIOUS_FORMAT", True),
        ("report.format > 11", True),
        ("status.stored_format in (OWN_CONSTANT, LOG_FORMAT)", True),
        ("digests.supports(peer, formats.TEAMS)", True),
        ("registry.log_format < LOG_FORMAT", False),
        ("registry.log_format < command.required_format()", False),
        ("config.log_format == 'json'", False),
    ],
)
def test_a_comparison_with_an_old_format_is_seen(code, is_old):
    namespace = SimpleNamespace(
        formats=formats, EditTeams=EditTeams, PREVIOUS_FORMAT=PREVIOUS_FORMAT, LOG_FORMAT=LOG_FORMAT, OWN_CONSTANT=7
    )
    assert old_format_lines(ast.parse(code), lambda: namespace) == ([1] if is_old else [])
