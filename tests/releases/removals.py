"""Which facts of the previous release (``surface.py``) this version may break.

A name of the client that the release's manual does not show may go. Everything else is documented by the manual's
generated pages, and may go only if this version's upgrade steps in ``CHANGELOG.md`` list it in a table of removals.
"""

import re
import tomllib

from tools.releases import ROOT

NAME_PATTERNS = (
    r"client \S+ takes (\w+)(?:=| at position \d+)",
    r"required \S+ (\w+)",
    r"client (\S+).*",
    r"command (.*)",
    r"flag .*? (-.*)",  # with the value, if the fact is about one choice
    r"variable .* (\w+)",
    r"setting (\w+)",
    r"(?:route|operation) \w+ ([^?#: ]+).*",
    r"field .*: .*\.([^.]+?)(?:\[\])*(?: is a \w+)?",
    r"header .*: (\S+)",
    r"metric \S+ has the label (\w+)",
    r"metric (\S+) .*",
    r"exit (.*): -?\d+",
    r"entry point (\S+)",
)
"""The first pattern that matches a fact captures its name."""
EXISTENCE = re.compile(r"client \S+|command .*|route .*|metric \S+ is a \w+|field .*: \S+")
"""The facts which say that something with parts exists, such as a command with its flags."""


def name_of(fact):
    """Return the name that an upgrade step must have, such as ``ServiceView.pick`` or ``--raft-port-offset``."""
    for pattern in NAME_PATTERNS:
        if found := re.fullmatch(pattern, fact):
            return found[1]
    return fact


def words_in_manual(source):
    pages = [source / "README.md", *source.glob("docs/**/*.md")]
    return {word for page in pages for word in re.findall(r"\w+", page.read_text("utf-8"))}


def is_documented(fact, words):
    kind, subject = fact.split()[:2]
    if kind not in ("client", "required"):
        return True
    names = [*subject.split("."), *name_of(fact).split(".")]
    # The manual shows special methods by their syntax, such as ``with``.
    return all(name in words or name.startswith("__") for name in names)


def names_in_upgrade_steps(changelog, version):
    """Return the names in backticks in the column "removed" of the subsection "Upgrade steps" of a version.

    The other steps name many things that stay, and must not excuse their removal.
    """
    section = _section(changelog, "##", version)
    steps = _section(section, "###", "Upgrade steps")
    tables = re.findall(r"(?m)^\| removed \|.*\n((?:\|.*\n)*)", steps)
    cells = [row.split("|")[1] for table in tables for row in table.splitlines()]
    return {name for cell in cells for name in re.findall(r"`([^`]+)`", cell)}


def _section(text, level, title):
    found = re.search(
        rf"^{level} {re.escape(title)}(?: [^\n]*)?\n(.*?)(?=^{level} |\Z)", text, re.MULTILINE | re.DOTALL
    )
    return found[1] if found else ""


def unannounced(broken, words, announced):
    """Return the broken facts that are documented, and that no upgrade step announces."""
    facts = [fact for fact in broken if is_documented(fact, words)]
    # Parts go with the whole, but only if that is really gone: a step may also name a command that stays.
    gone = {name_of(fact) for fact in facts if EXISTENCE.fullmatch(fact)} & announced
    return [
        fact for fact in facts if name_of(fact) not in announced and not any(_mentions(fact, name) for name in gone)
    ]


def _mentions(fact, name):
    return re.search(rf"(?<![\w/-]){re.escape(name)}(?![\w/-])", fact) is not None


def unaccepted(release, broken):
    """Apply ``unannounced`` with the manual of an installed release and the changelog of the working tree."""
    version = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    announced = names_in_upgrade_steps((ROOT / "CHANGELOG.md").read_text("utf-8"), version)
    return unannounced(broken, words_in_manual(release.source), announced)
