"""Checks that the generated parts of ``docs/reference`` are current; ``--write`` updates them."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path

from artemis.api.config.table import Setting, advanced_settings, common_settings
from tools import apply_reference, differences

PAGE = Path(__file__).parent.parent / "docs" / "reference" / "settings.md"
BEGIN = "<!-- settings: made from api/config/settings.py by `make fix` -->\n"
END = "<!-- end of settings -->\n"
SHORT_TYPES = {"HOST:PORT": "address", "PATH": "path", "": "boolean"}
"""Names of frequent types, by their placeholder in ``--help``. Boolean flags have none."""
GENERATORS = {"commands": "commands", "routes": "routes", "metrics": "metrics", "python-api": "client"}
"""The module of ``tools.manual`` that generates each of these pages."""


def _code(text: str) -> str:
    return f"`{text}`".replace("|", "\\|")


def _table(heading: str, members: list[Setting]) -> list[str]:
    lines = [heading, "", "| TOML key | allowed | default | meaning |", "|---|---|---|---|"]
    for setting in members:
        key = f"`{setting.key}`{' *' if setting.is_live else ''}"
        allowed = SHORT_TYPES.get(setting.metavar) or setting.allowed.removeprefix("an integer, ")
        meaning = setting.help.replace("<", "&lt;")
        lines.append(f"| {key} | {allowed} | {_code(setting.default)} | {meaning} |")
    return [*lines, ""]


def render() -> str:
    """Markdown tables of the common settings, and then of the advanced ones."""
    lines = ["## Common settings", ""]
    for heading, members in common_settings().items():
        lines += _table(f"### {heading}", members)
    lines += ["## Advanced settings", "", "Most clusters keep the defaults of these settings.", ""]
    for topic, members in advanced_settings().items():
        lines += _table(f"### {topic}", members)
    return "\n".join(lines)


def updated(page: str) -> str:
    """Return the page with regenerated settings tables. Raises ``ValueError`` if its marker comments are missing."""
    return between(page, BEGIN, END, render())


def page_of(peer: str) -> Path:
    """The page that lists the differences from ``peer``."""
    return PAGE.parent.with_name(f"{peer}.md")


def with_differences(peer: str, page: str) -> str:
    """Return the page with the current differences from ``peer``. Raises ``ValueError`` if its markers are missing."""
    begin = f"<!-- differences from {peer}: made from tests/differential/differences.toml by `make fix` -->\n"
    return between(page, begin, f"<!-- end of differences from {peer} -->\n", differences.render(peer))


def with_reference(name: str, page: str) -> str:
    """Return a page of ``GENERATORS`` with its current content. Raises ``ValueError`` if its markers are missing."""
    # Imported late: the generators load the whole server, which the benchmarks that import this module do not need.
    blocks = import_module(f"tools.manual.{GENERATORS[name]}").render()
    begin = f"<!-- {name}: made from the source by `make fix` -->\n"
    return between(page, begin, f"<!-- end of {name} -->\n", "\n\n".join(filter(None, blocks)) + "\n")


def between(page: str, begin: str, end: str, text: str) -> str:
    """The page with ``text`` between two lines that mark its place. Raises ``ValueError`` if they are not there."""
    before, found_begin, rest = page.partition(begin)
    _, found_end, after = rest.partition(end)
    if not found_begin or not found_end:
        raise ValueError(f"the page must hold the lines {begin.strip()!r} and {end.strip()!r}")
    return f"{before}{begin}\n{text}\n{end}{after}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true", help="update the pages instead of comparing them")
    arguments = parser.parse_args()
    outdated = False
    updates: dict[Path, Callable[[str], str]] = {PAGE: updated}
    for peer in differences.load():
        updates[page_of(peer)] = partial(with_differences, peer)
    updates[apply_reference.SCHEMA] = lambda _: apply_reference.schema_text()
    updates[apply_reference.PAGE] = partial(
        between, begin=apply_reference.BEGIN, end=apply_reference.END, text=apply_reference.field_tables()
    )
    for name in GENERATORS:
        if name != "metrics" or sys.platform == "linux":  # other systems lack the process_* metrics
            updates[PAGE.with_name(f"{name}.md")] = partial(with_reference, name)
    for path, update in updates.items():
        page = path.read_text(encoding="utf-8")
        wanted = update(page)
        if arguments.write:
            path.write_text(wanted, encoding="utf-8")
        elif page != wanted:
            print(f"{path} is outdated; run make fix", file=sys.stderr)
            outdated = True
    return int(outdated)


if __name__ == "__main__":
    sys.exit(main())
