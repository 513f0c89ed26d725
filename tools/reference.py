"""Writes the table of settings into docs/configuration.md, from the code; ``--write`` changes the file."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from artemis.api.config.table import settings

PAGE = Path(__file__).parent.parent / "docs" / "configuration.md"
BEGIN = "<!-- settings: made from api/config/settings.py by `make fix` -->\n"
END = "<!-- end of settings -->\n"


def _code(text: str) -> str:
    return f"`{text}`".replace("|", "\\|")


def render() -> str:
    """Markdown: a table per group."""
    lines: list[str] = []
    table = settings().values()
    for group in dict.fromkeys(setting.group for setting in table):
        lines += [f"### {group}", "", "| TOML key | allowed | default | meaning |", "|---|---|---|---|"]
        for setting in table:
            if setting.group == group:
                meaning = setting.help.replace("<", "&lt;")
                key = f"`{setting.key}`{' *' if setting.is_live else ''}"
                lines.append(f"| {key} | {setting.allowed} | {_code(setting.default)} | {meaning} |")
        lines.append("")
    return "\n".join(lines)


def updated(page: str) -> str:
    """The page with its table made anew. Raises ``ValueError`` if the page has lost its marks."""
    return between(page, BEGIN, END, render())


def between(page: str, begin: str, end: str, text: str) -> str:
    """The page with ``text`` between two lines that mark its place. Raises ``ValueError`` if they are not there."""
    before, found_begin, rest = page.partition(begin)
    _, found_end, after = rest.partition(end)
    if not found_begin or not found_end:
        raise ValueError(f"the page must hold the lines {begin.strip()!r} and {end.strip()!r}")
    return f"{before}{begin}\n{text}\n{end}{after}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true", help="update the page instead of comparing it")
    arguments = parser.parse_args()
    page = PAGE.read_text(encoding="utf-8")
    wanted = updated(page)
    if arguments.write:
        PAGE.write_text(wanted, encoding="utf-8")
        return 0
    if page != wanted:
        print(f"{PAGE} differs from api/config/settings.py; run make fix", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
