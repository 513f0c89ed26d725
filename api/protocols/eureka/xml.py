"""Converts between Eureka's XML and the values of its JSON.

``{"$": 8080, "@enabled": "true"}`` is ``<port enabled="true">8080</port>``. Metadata keys become element names.
Characters that a name cannot contain are escaped as XStream does: ``_`` as ``__``, ``$`` as ``_-``, and others as
``_.`` with four hex digits.
"""

from __future__ import annotations

import re
from xml.etree import ElementTree
from xml.parsers import expat
from xml.sax.saxutils import escape

from artemis.api.common.json_depth import DEPTH_MAX
from artemis.api.http.errors import bad_request, too_large

MARKS_MAX = 8_000
"""Maximum number of markup characters. An instance has about a hundred, plus three per metadata entry."""
_ALL_BUT_MARKS = bytes(set(range(256)) - set(b"<=&]_\t\n\r"))
"""All bytes except the markup characters, which are counted by deleting these. A markup character costs the parser, or
``_key``, a hundred times more than any other."""

_NO_TEXT = re.compile("[^\\t\\n\\r\\x20-\\ud7ff\\ue000-\\ufffd\\U00010000-\\U0010ffff]")
"""Characters that XML cannot express at all."""
_PLAIN = re.compile("[ !#-%'-;=?-~]*")
"""Matches text that needs no escaping, which is the usual case."""
_NO_NAME = re.compile(r"[^A-Za-z0-9.-]")
_ESCAPED = re.compile(r"__|_-|_\.([0-9a-fA-F]{4})")
_BREAKS = {"\n": "&#10;", "\r": "&#13;"}
_QUOTES = {**_BREAKS, '"': "&quot;"}


def element(name: str, value: object) -> str:
    """Encode ``value`` as an element without line breaks."""
    if not isinstance(value, dict):
        return f"<{name}>{_text(value, _BREAKS)}</{name}>"
    if name == "metadata":
        return f"<{name}>{''.join([element(_name(key), each) for key, each in value.items() if key])}</{name}>"
    # Plain values are encoded inline, to save a call: an instance has 35, and a list may have 100,000 instances.
    attributes = content = ""
    for key, each in value.items():
        if key == "$":
            content += _text(each, _BREAKS)
        elif key[0] == "@":
            attributes += f' {key[1:]}="{_text(each, _QUOTES)}"'
        else:
            tag = "overriddenstatus" if key == "overriddenStatus" else key  # the one name that differs from JSON
            is_plain = type(each) is int or (type(each) is str and each.isalnum() and each.isascii())
            content += f"<{tag}>{each}</{tag}>" if is_plain else element(tag, each)
    return f"<{name}{attributes}>{content}</{name}>"


def _text(value: object, escapes: dict[str, str]) -> str:
    text = str(value)
    return text if _PLAIN.fullmatch(text) else escape(_NO_TEXT.sub("\ufffd", text), escapes)


def _name(key: str) -> str:
    first, rest = key[0], key[1:]
    if _NO_NAME.search(rest):
        rest = rest.translate({ord(each): _escaped(each) for each in _NO_NAME.findall("".join(set(rest)))})
    return (first if first.isascii() and first.isalpha() else _escaped(first)) + rest


def _escaped(character: str) -> str:
    known = {"_": "__", "$": "_-"}.get(character)
    return known or "_." + character.encode("utf-16-be").hex(".", 2).replace(".", "_.")


def read(content: bytes) -> dict[str, object]:
    """Parse a document into ``{root tag: value}``. Raises ``HTTPException`` (400, 413)."""
    if len(content.translate(None, _ALL_BUT_MARKS)) > MARKS_MAX:
        raise too_large(f"body: must have at most {MARKS_MAX} of the characters < = & ] _, tabs and line breaks")
    try:
        text = content.decode()
        if "<!DOCTYPE" in text:
            raise bad_request("body: must not declare a document type")
        # Namespace processing is off, because it would copy a long namespace URI into the name of each element.
        parser, tree = expat.ParserCreate(), ElementTree.TreeBuilder()
        parser.StartElementHandler, parser.EndElementHandler = tree.start, tree.end
        parser.CharacterDataHandler = tree.data
        parser.Parse(text, True)
        root = tree.close()
        return {root.tag: _convert(root)}
    except (UnicodeError, expat.ExpatError) as exc:
        raise bad_request(f"body: not valid XML: {exc}") from exc


def _convert(root: ElementTree.Element) -> object:
    """Convert a tree bottom-up without recursion, so that Python's recursion limit does not bound its depth."""
    levels = [[root]]
    while below := [child for each in levels[-1] if each.tag != "metadata" for child in each]:
        levels.append(below)
        if len(levels) > DEPTH_MAX:
            raise bad_request("body: not valid XML: nested too deeply")
    values: dict[ElementTree.Element, object] = {}
    for level in reversed(levels):
        for each in level:
            values[each] = _value(each, values)
    return values[root]


def _value(found: ElementTree.Element, values: dict[ElementTree.Element, object]) -> object:
    """Convert one element. ``values`` has the converted values of its children."""
    attributes = {f"@{name}": value for name, value in found.attrib.items()}
    if found.tag == "metadata":
        return {_key(each.tag): each.text or "" for each in found}
    if len(found):
        return {**attributes, **{each.tag: values[each] for each in found}}
    text = (found.text or "").strip()
    return {**attributes, "$": text} if attributes else text


def _key(name: str) -> str:
    # Recombine escaped surrogate pairs. A lone surrogate raises ``UnicodeError``.
    return _ESCAPED.sub(_unescaped, name).encode("utf-16-le", "surrogatepass").decode("utf-16-le")


def _unescaped(match: re.Match[str]) -> str:
    return chr(int(match[1], 16)) if match[1] else {"__": "_", "_-": "$"}[match[0]]
