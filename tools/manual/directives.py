"""Adds Sphinx's directives to the generated reference pages, which are committed as plain Markdown.

The directives give each flag, error code, metric and Python object an anchor and an entry in the search index.
"""

from __future__ import annotations

import re
from itertools import count

from tools.manual.markup import fenced, indexed

DEFINITION = re.compile(
    r"^- (?P<term>`(?P<code>[^`]+)`(?: \([^()]+\))?|\*\*(?P<title>[^`*]+)\*\*): (?P<text>.*)", re.MULTILINE
)
SIGNATURE = re.compile(
    r"\s*```python\n(?:@(?P<decorator>\w+)\n)?(?P<keyword>class|def|async def) (?P<signature>.+?)\n```", re.DOTALL
)
ATTRIBUTE = re.compile(
    r"^- `(?P<name>\w+)(?:: (?P<type>[^`]+?))?(?: = (?P<value>[^`]+))?`(?P<property> \(property\))?:?"
    r"(?P<text>.*(?:\n+  .*)*)",
    re.MULTILINE,
)
CLASS_LINK = re.compile(r"\[(`\w+`)\]\(#\w+\)")


def for_commands(page: str) -> str:
    """Index each flag, under an anchor that names its command."""
    return "".join(map(_command, re.split(r"(?m)^(?=##+ artemis)", page)))


def _command(section: str) -> str:
    path = "-sub-".join(section.partition("\n")[0].split()[1:])
    numbers = count()

    def convert(item: re.Match[str]) -> str:
        flags = re.findall(r"--[\w-]+", item["code"] or "")
        anchor = f"flag-{next(numbers)}-of-{path}"  # static/search.js reads it
        return _definition(item, indexed(*flags, anchor=anchor) if flags else "")

    return DEFINITION.sub(convert, section)


def for_definitions(page: str) -> str:
    """Index each error code or metric."""
    return DEFINITION.sub(lambda item: _definition(item, indexed(item["code"])), page)


def _definition(item: re.Match[str], index_entries: str) -> str:
    return f"{index_entries}\n\n{item['title'] or item['term']}\n: {item['text']}\n"


def for_python(page: str) -> str:
    """Turn each export and its members into objects of Sphinx's Python domain, which also links their types."""
    introduction, *sections = re.split(r"(?m)^## ", CLASS_LINK.sub(r"{py:obj}\1", page))
    blocks = [introduction, fenced("", "{py:module} artemis.client")]
    for section in sections:
        title, *exports = re.split(r"(?m)^### ", section)
        blocks.append(f"## {title}")
        if title.startswith("artemis."):
            blocks.append(fenced("", f"{{py:module}} {title.strip()}"))
        blocks += map(_export, exports)
    return "\n\n".join(blocks)


def _export(section: str) -> str:
    section, *methods = re.split(r"(?m)^#### ", section)
    text, _, attributes = section.partition("\nAttributes:\n")
    members = [*map(_attribute, ATTRIBUTE.finditer(attributes)), *(_object(each, "method") for each in methods)]
    return _object("\n\n".join([text, *members]), "function")


def _object(section: str, kind_of_def: str) -> str:
    """The directive for a section that has a name, a signature unless it is a type alias, and a description."""
    name, _, text = section.partition("\n")
    found = SIGNATURE.match(text)
    if not found:
        return fenced(text, f"{{py:type}} {name}")
    kind = "class" if found["keyword"] == "class" else kind_of_def
    signature = re.sub(r"\n *", " ", found["signature"]).replace("( ", "(").replace(", )", ")")
    options = [found["decorator"], "async" if found["keyword"] == "async def" else None]
    header = "".join(f":{option}:\n" for option in options if option)
    return fenced(header + text[found.end() :], f"{{py:{kind}}} {signature}")


def _attribute(item: re.Match[str]) -> str:
    header = "".join(f':{option}: "{item[option]}"\n' for option in ("type", "value") if item[option])
    text = item["text"].strip().replace("\n  ", "\n")
    return fenced(f"{header}\n{text}", f"{{py:{'property' if item['property'] else 'attribute'}}} {item['name']}")
