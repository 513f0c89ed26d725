"""The table from features to folders in ``docs/architecture.md`` is true, and a feature has one name."""

import re
from collections import Counter

import pytest

from tests.support.paths import ROOT

LAYERS = ("artemis/", "api/service/", "api/common/")
"""The columns of the table whose folders are relative. The last column has whole paths."""
LISTED_COMPLETELY = (*LAYERS, "api/protocols/", "api/programs/")
SEVERAL_NAMES = {"instances", "shared"}
"""The first words of the rows that are not one feature."""
SHARED_BY_ALL_PARTS = """
    __init__ changes commands deduplication errors formats model outcomes part parts registry snapshot state
    transactions
"""


def table():
    """The folders of each feature, as paths from the root."""
    section = (ROOT / "docs" / "architecture.md").read_text("utf-8").split("## Features")[1].split("\n## ")[0]
    header, _, *rows = (line.strip("|").split("|") for line in section.splitlines() if line.startswith("|"))
    assert [cell.strip(" `") for cell in header[1:-1]] == list(LAYERS)
    return {
        feature.strip(): [
            parent + folder
            for parent, cell in zip((*LAYERS, ""), cells, strict=True)
            for folder in re.findall("`(.+?)`", cell)
        ]
        for feature, *cells in rows
    }


def packages(parent):
    inits = (ROOT / parent).glob("*/__init__.py")
    return {f"{parent}{init.parent.name}/" for init in inits if not init.parent.is_symlink()}


def faults(features):
    listed = Counter(folder for folders in features.values() for folder in folders)
    yield from (f"{folder} does not exist" for folder in listed if not (ROOT / folder / "__init__.py").exists())
    yield from (f"{folder} is listed twice" for folder, count in listed.items() if count > 1)
    for parent in LISTED_COMPLETELY:
        yield from (f"{folder} is not listed" for folder in sorted(packages(parent) - set(listed)))
    in_layers = set().union(*map(packages, LAYERS))
    for feature, folders in features.items():
        names = {folder.split("/")[-2] for folder in folders if folder in in_layers}
        if len(names) > 1 and re.findall(r"\w+", feature)[0] not in SEVERAL_NAMES:
            yield f"one feature has the names {' and '.join(sorted(names))}"


def test_the_table_of_features_is_true():
    assert list(faults(table())) == []


@pytest.mark.parametrize(
    ("rows", "fault"),
    [
        ({"mottos": ["artemis/mottos/"]}, "artemis/mottos/ does not exist"),
        ({"more history": ["artemis/history/"]}, "artemis/history/ is listed twice"),
        ({"history": ["artemis/history/"]}, "api/service/history/ is not listed"),
        ({"history": ["artemis/history/", "api/service/reports/"]}, "one feature has the names history and reports"),
    ],
)
def test_a_wrong_table_is_seen(rows, fault):
    assert fault in faults(table() | rows)


def test_the_top_of_the_state_machine_has_only_what_all_parts_share():
    assert sorted(path.stem for path in (ROOT / "artemis").glob("*.py")) == SHARED_BY_ALL_PARTS.split()
