"""Turns the repository's Markdown into sources for Sphinx.

The README is the home page, and its section "Documentation" is the navigation. A file or folder outside ``docs/`` that
a page links to becomes a page below ``repository/``, so that the site works without the repository.
"""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path

from tools.manual import directives
from tools.manual.markup import fenced, indexed

ROOT = Path(__file__).resolve().parents[2]
GENERATED = {
    "commands.md": directives.for_commands,
    "metrics.md": directives.for_definitions,
    "python-api.md": directives.for_python,
    "routes.md": directives.for_definitions,
}
MARKER = re.compile(r"^<!-- .* -->\n", re.MULTILINE)
LINK = re.compile(r"\]\((?!\w+:)(?P<path>[^)#\s]+)(?P<anchor>#[^)\s]+)?\)")
CODE_OR_LINK = re.compile(rf"(?P<ticks>`+).+?(?P=ticks)|{LINK.pattern}", re.DOTALL)
PICTURE = re.compile(
    r'<picture>.*?srcset="(?P<dark>.+?)".*?src="(?P<light>.+?)" alt="(?P<alt>.*?)".*?</picture>', re.DOTALL
)
SETTING_ROW = re.compile(r"^\| `(\w+)`(?=.*\|.*\|.*\|.*\|$)", re.MULTILINE)
FINDINGS = re.compile(r"^- `.+?`(?= \((critical|error|warning)\))", re.MULTILINE)
SECTION = re.compile(r"^(?P<heading>##+ [^\n]+\n)(?P<body>.*?)(?=^##+ |\Z)", re.MULTILINE | re.DOTALL)
HTTP_STATUS = re.compile(r"(?<=[ `])(?:40[0134589]|41[0235]|429|431|50[0-4])\b(?![,.]\d| (?:ms|s|[kKM]i?B|bytes)\b)")
IMAGES = (".png", ".svg")
NOT_SOURCES = ("__pycache__", "node_modules")


class ManualError(Exception):
    """The sources of the manual are incomplete."""


def write_sources(root: Path, target: Path) -> None:
    """Write the pages of the repository at ``root``, and all that they link to. Raises ``ManualError``."""
    pending = {root / "README.md", *(root / "docs").rglob("*.md")}
    done: set[Path] = set()
    while pending:
        path = pending.pop()
        done.add(path)
        written = target / _location(root, path)
        written.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix in IMAGES:
            shutil.copy(path, written)
            continue
        text, linked = _relocate_links(root, path, _markdown(root, path))
        written.write_text(_complete(root, path, text), "utf-8")
        pending |= linked - done


def _location(root: Path, path: Path) -> Path:
    """The place of a file or folder among the sources of the site."""
    if path == root / "README.md":
        return Path("index").with_suffix(".md")
    if path.is_relative_to(root / "docs"):
        location = path.relative_to(root / "docs")
    else:
        # Web servers often hide names that begin with a dot.
        location = Path("repository", *(part.lstrip(".") for part in path.relative_to(root).parts))
    return location if path.suffix in (".md", *IMAGES) else location.with_name(f"{location.name}.md")


def _markdown(root: Path, path: Path) -> str:
    """A page, a folder as a list, or another file as a code block."""
    title = f"# `{path.relative_to(root)}`\n\n"
    if path.is_dir():
        names = sorted(name for name in os.listdir(path) if not name.startswith(".") and name not in NOT_SOURCES)
        # Subfolders are only named: following them would add every template of the Helm chart.
        items = (f"`{name}/`" if (path / name).is_dir() else f"[`{name}`]({path.name}/{name})" for name in names)
        return title + "".join(f"- {item}\n" for item in items)
    text = path.read_text("utf-8")
    if path.suffix != ".md":
        return title + fenced(text, path.suffix.removeprefix(".").replace("yml", "yaml"))
    # These classes follow the site's switch between light and dark, which <picture> does not.
    return PICTURE.sub(r"![\g<alt>](\g<light>){.only-light}\n![\g<alt>](\g<dark>){.only-dark}", text)


def _relocate_links(root: Path, page: Path, text: str) -> tuple[str, set[Path]]:
    """Return the text with links between the sources of the site, and the repository's paths that it links to."""
    linked = set()

    def relocate(found: re.Match[str]) -> str:
        if found["ticks"]:
            return found[0]
        path = (page.parent / found["path"]).resolve()
        if not path.exists() or not path.is_relative_to(root):
            raise ManualError(f"{page.relative_to(root)}: broken link to {found['path']}")
        if (path / "README.md").exists():
            path /= "README.md"
        linked.add(path)
        return f"]({os.path.relpath(_location(root, path), _location(root, page).parent)}{found['anchor'] or ''})"

    return CODE_OR_LINK.sub(relocate, text), linked


def _complete(root: Path, path: Path, text: str) -> str:
    """Add what only the site has: navigation and index entries."""
    if path == root / "README.md":
        return text + _navigation(text)
    if path.is_dir() or not path.is_relative_to(root / "docs"):
        # Only the manual has to be in the navigation. Source files would crowd it out of the search results.
        return f"---\norphan: true\nnosearch: true\n---\n{text}"
    if path.name in GENERATED:
        return GENERATED[path.name](MARKER.sub("", text))
    if path.name not in ("performance.md", "sizing.md"):  # their numbers are not HTTP statuses
        text = SECTION.sub(lambda section: _index_statuses(section, path.name == "troubleshooting.md"), text)
    if path.name == "settings.md":
        return SETTING_ROW.sub(lambda found: _index_code(found[0]), text)
    if path.name == "troubleshooting.md":
        return FINDINGS.sub(lambda found: _index_code(found[0]), text)
    return text


def _index_statuses(section: re.Match[str], is_main: bool) -> str:
    """Add index entries for the HTTP statuses that a section mentions. Sphinx's full-text search skips numbers."""
    statuses = sorted(set(HTTP_STATUS.findall(section[0])))
    if not statuses:
        return section[0]
    return f"{section['heading']}\n{indexed(*statuses, is_main=is_main)}\n{section['body']}"


def _index_code(text: str) -> str:
    """Turn each code span into an index entry, so that a search for it leads straight there."""
    return re.sub(r"`(.+?)`", r"[{index}`!\1`]{.defined}", text)


def _navigation(readme: str) -> str:
    """One section of the sidebar for each row of the table under "Documentation"."""
    sections = []
    for title, links in re.findall(r"^\| (.+?) \|(.+)", readme.partition("\n## Documentation\n")[2], re.MULTILINE):
        if pages := [found["path"] for found in LINK.finditer(links)]:
            sections.append(fenced("\n".join([":hidden:", f':caption: "{title}"', "", *pages]), "{toctree}"))
    return "\n" + "\n\n".join(sections)
