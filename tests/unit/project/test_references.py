"""Documents, sections and numbers that code and pages cite are there."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from tests.support.paths import ROOT

DOCS = ROOT / "docs"
REFERENCE = DOCS / "reference"
CONTRACTS = ROOT / "tests" / "contract" / "specs"
HAZARDS = ROOT / "artemis" / "consensus" / "DESIGN.md"
PROMISES = ROOT / "tests" / "simulation" / "DESIGN.md"
SUFFIXES = {".http", ".md", ".py", ".toml", ".yml"}

SECTION = r"\d+(?:\.\d+)?"
CITATION = re.compile(
    rf"(?<![\w./(-])([\w./-]+\.md)`*(?: (?:sections? )?({SECTION}(?:(?:, | and | to |-){SECTION})*))?"
)
LINK = re.compile(r"\]\((?!https?:)([^)#\s]*)(?:#([^)\s]+))?\)")
HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)
NUMBERED_TEST = re.compile(r"def test_((?:c\d+_)+)")
CASE = re.compile(r"^\| (C\d+) \|.*\| `(\w+\.py)` \|$", re.MULTILINE)
LABEL = r"[A-Z]\d?"
HAZARD = re.compile(rf"\bhazards? ({LABEL}(?:(?:, | and ){LABEL})*)\b|@mutant\( ?\"([^\"]+)\"|\((P\d)\)")
ROW = re.compile(rf"^\| ({LABEL}(?:, {LABEL})*) \|", re.MULTILINE)


@cache
def texts() -> dict[Path, str]:
    """Every source and page but this file, which has wrong citations as examples."""
    found: dict[Path, str] = {}
    for folder, folders, names in os.walk(ROOT):
        folders[:] = [name for name in folders if not name.startswith(".") and name not in ("build", "dist", "site")]
        paths = (Path(folder, name) for name in names)
        found |= {path: path.read_text("utf-8") for path in paths if path.suffix in SUFFIXES and path != Path(__file__)}
    return found


def unwrapped(text: str) -> str:
    """On one line, without the marks of comments that go on."""
    return re.sub(r"\n *(?:# )?", " ", text)


@cache
def headings(page: Path) -> frozenset[str]:
    """Numbers of the sections, and the anchors that GitHub makes of their titles."""
    titles = HEADING.findall(page.read_text("utf-8"))
    anchors = (re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles)
    return frozenset((*anchors, *(title.split()[0].rstrip(".") for title in titles)))


def dangling(text: str, citing: Path) -> Iterator[str]:
    """Documents and sections that ``text`` cites and nobody wrote.

    By name alone a file may cite pages in ``docs``, and those of its own folder and of the folders above."""
    above = [folder for folder in citing.parents if folder.is_relative_to(ROOT)]
    for name, sections in CITATION.findall(unwrapped(text)) if ".md" in text else ():
        pages = (folder / name for folder in (*above, DOCS, REFERENCE, CONTRACTS))
        page = next(filter(Path.is_file, pages), None)
        if page is None:
            yield name
        else:
            yield from (f"{name} {one}" for one in re.findall(SECTION, sections) if one not in headings(page))


def broken(text: str, citing: Path) -> Iterator[str]:
    """Relative links of a page that lead to no file, or to no heading in it."""
    for name, anchor in LINK.findall(text):
        page = citing.parent / name if name else citing
        if not page.exists() or (anchor and anchor not in headings(page)):
            yield f"{name}#{anchor}" if anchor else name


def labels(text: str) -> set[str]:
    """Hazards and promises that ``text`` cites by letter and number."""
    return {label for groups in HAZARD.findall(unwrapped(text)) for label in re.findall(LABEL, " ".join(groups))}


def explained(page: str) -> set[str]:
    """Labels in the first column of the page's tables."""
    return {label for row in ROW.findall(page) for label in row.split(", ")}


def test_every_document_and_section_cited_exists() -> None:
    assert sum("-http.md" in text for text in texts().values()) >= 100
    missing = {str(path.relative_to(ROOT)): list(dangling(text, path)) for path, text in texts().items()}
    assert not {path: found for path, found in missing.items() if found}


def test_every_link_between_pages_leads_somewhere() -> None:
    pages = {path: text for path, text in texts().items() if path.suffix == ".md"}
    missing = {str(path.relative_to(ROOT)): list(broken(text, path)) for path, text in pages.items()}
    assert not {path: found for path, found in missing.items() if found}


def test_the_consistency_cases_are_those_of_the_tests() -> None:
    listed = CASE.findall((CONTRACTS / "rust-http.md").read_text("utf-8"))
    numbered = {
        (number.upper(), path.name)
        for path, text in texts().items()
        for numbers in NUMBERED_TEST.findall(text)
        for number in numbers.strip("_").split("_")
    }
    assert len(listed) == len(set(listed)) >= 32
    assert set(listed) == numbered


def test_every_hazard_and_promise_cited_is_explained() -> None:
    cited = set().union(*(labels(text) for path, text in texts().items() if path.suffix == ".py"))
    assert len(cited) >= 30
    known = explained(HAZARDS.read_text("utf-8")) | explained(PROMISES.read_text("utf-8"))
    assert not cited - known


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ('"""``java-http.md`` 4.2, 6.1 and ``rust-http.md`` section 3.1 to 3.2."""', []),
        ('"""``java-http.md`` 4.2, 99.1 and 98."""', ["java-http.md 99.1", "java-http.md 98"]),
        ("# java-http.md 99: as in golden files\n# java-http.md 1", ["java-http.md 99"]),
        ("x = 1  # see ``java-http.md``\n    # 4.99", ["java-http.md 4.99"]),
        ('"""See ``nobody-wrote-this.md``."""', ["nobody-wrote-this.md"]),
    ],
)
def test_a_citation_of_nothing_is_seen(text: str, found: list[str]) -> None:
    assert list(dangling(text, ROOT / "api" / "node" / "app.py")) == found


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("[a](guarantees.md#leases) [b](../images) [c](https://example.org/x)", []),
        ("[a](guarantees.md#rent) [b](nowhere.md) [c](#here)", ["guarantees.md#rent", "nowhere.md", "#here"]),
    ],
)
def test_a_link_to_nothing_is_seen(text: str, found: list[str]) -> None:
    assert list(broken(text, ROOT / "docs" / "reference" / "guarantees.md")) == found


def test_labels_are_found_where_they_are_cited_and_explained() -> None:
    assert labels('(hazards D7,\n    # H: no) hazard E4. @mutant(\n    "I5, K", x) is not well (P8)') == {
        "D7", "H", "E4", "I5", "K", "P8"
    }  # fmt: skip
    assert explained("| hazard | guard |\n|---|---|\n| D7, H | A |\n| E4 | B |\n") == {"D7", "H", "E4"}
