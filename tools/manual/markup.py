"""Pieces of Markdown that the generated pages and the site share."""

from __future__ import annotations

import re


def fenced(text: str, language: str = "") -> str:
    """A code block or directive, with a fence longer than any in ``text``."""
    fence = "`" * (1 + max(map(len, re.findall("``+", text)), default=2))
    return f"{fence}{language}\n{text}\n{fence}"


def indexed(*names: str, anchor: str = "", is_main: bool = True) -> str:
    """Index entries for the next block. A search for one of the names leads there, and lists main entries first."""
    lines = [f"! single: {name}" if is_main else f"single: {name}" for name in names]
    if anchor:
        lines.append(f":name: {anchor}")
    return fenced(".. index::\n" + "".join(f"   {line}\n" for line in lines), "{eval-rst}")


def definition(term: str, text: str) -> str:
    """A list item, which fits a narrow screen better than a table does. The site shows it in a definition list."""
    return f"- {term}: {' '.join(text.split())}"


def escaped(text: str) -> str:
    """Plain text as Markdown. Backticks keep their meaning."""
    return re.sub(r"(`[^`]*`)|([\\*_<>\[\]{}#])", lambda found: found[1] or "\\" + found[2], text)
