"""The reference of the Python client, from its signatures and docstrings.

Types are taken from the source, because their run-time representation differs between versions of Python.
"""

from __future__ import annotations

import ast
import inspect
import re
import sys
from collections.abc import Callable, Iterator
from functools import cache
from importlib import import_module
from itertools import pairwise
from typing import Any, NamedTuple, TypeVar, get_args, get_origin

import artemis.client
from artemis.client.coordination.keys import KeysHandle
from tools.manual.markup import escaped, fenced

SUBMODULES = ("asgi", "gunicorn", "requests", "aiohttp", "testing", "pytest_plugin")
"""The public modules with names that ``artemis.client`` does not export."""

INTERNAL = {
    "AsyncCampaign": {"give_up", "instance_key", "wait_released"},
    "Campaign": {"give_up", "instance_key", "wait_released"},
    "MemoryRegistry": {"after_operation", "answer", "in_this_process", "new_client"},
    "ServiceAdapter": {"config", "max_retries", "poolmanager", "proxy_manager"},
    "ServiceView": {"clock", "peers_of", "pick_untried", "release", "routed", "usage"},
}
"""Members that lack an underscore only because other modules, of the client or of a library, use them."""

HANDLES = ("Campaign", "KeyView", "Keys", "Lock", "Registration", "ServiceView", "Session")
"""Classes that only a client creates, also with the prefix ``Async``. Their constructors are not shown."""

LINE_LENGTH = 88
"""A longer signature has one line for each parameter."""


class Attribute(NamedTuple):
    """A field or instance attribute. ``annotation`` and ``doc`` may be empty."""

    annotation: str
    doc: str


def render() -> Iterator[str]:
    """Yield the blocks of the page."""
    sections: dict[str, list[str]] = {title: [] for title in ("Clients", "Handles", "Data and helpers", "Errors")}
    for name in artemis.client.__all__:
        value = getattr(artemis.client, name)
        sections[_section(name, value)] += _export(name, value)
    # Not an export, but the docstrings of Keys and AsyncKeys refer to it.
    sections["Handles"] += ["### KeysHandle", fenced("class KeysHandle", "python"), _prose(KeysHandle.__doc__)]
    for title, blocks in sections.items():
        yield f"## {title}"
        yield from blocks

    for submodule in SUBMODULES:
        module = import_module(f"artemis.client.{submodule}")
        yield f"## {module.__name__}"
        for name, value in vars(module).items():
            if not name.startswith("_") and callable(value) and value.__module__ == module.__name__:
                yield from _export(name, value)


def _section(name: str, value: object) -> str:
    if name.endswith("ArtemisClient"):
        return "Clients"
    if name.removeprefix("Async") in HANDLES:
        return "Handles"
    if inspect.isclass(value) and issubclass(value, Exception):
        return "Errors"
    return "Data and helpers"


def _export(name: str, value: Any) -> Iterator[str]:
    yield f"### {name}"
    if choices := get_args(value):  # a union or a Literal
        shown = (_link(each) if inspect.isclass(each) else f"`{each!r}`" for each in choices)
        yield f"One of {', '.join(shown)}."
    elif inspect.isclass(value):
        yield from _class(value)
    else:
        yield fenced(_function(inspect.unwrap(value)), "python")
        yield _prose(value.__doc__)


def _link(cls: type) -> str:
    name = cls.__name__
    return f"[`{name}`](#{name.lower()})" if name in artemis.client.__all__ else f"`{name}`"


def _prose(docstring: str | None) -> str:
    """A docstring as Markdown."""
    return escaped(inspect.cleandoc(docstring or "").replace("``", "`"))


def _class(cls: type) -> Iterator[str]:
    name = cls.__name__
    is_handle = name.removeprefix("Async") in HANDLES
    is_error = issubclass(cls, Exception)
    yield fenced(f"class {name}" if is_handle else _constructor(cls), "python")
    if is_error:
        yield f"Subclass of {', '.join(map(_link, cls.__bases__))}."
    yield _prose(cls.__doc__)
    if not is_handle:
        yield _prose(_member_doc(cls, "__init__"))

    # An error links to its base class instead of repeating its members.
    owners = [cls] if is_error else _own_classes(cls)
    attributes = _attributes(cls, owners)
    members = {member for owner in owners for member in vars(owner)} | attributes.keys()
    items: list[str] = []
    methods: list[str] = []
    for member in sorted(each for each in members - INTERNAL.get(name, set()) if not each.startswith("_")):
        value = inspect.getattr_static(cls, member, None)
        if isinstance(value, property) and value.fget:
            annotation = _type(inspect.get_annotations(value.fget)["return"], value.fget.__module__, cls)
            items.append(_item(f"`{member}: {annotation}` (property)", _member_doc(cls, member)))
        elif member in attributes:
            annotation, doc = attributes[member]
            default = f" = {value!r}" if is_error and member in vars(cls) else ""
            items.append(_item(f"`{member}{annotation and ': '}{annotation}{default}`", doc))
        else:
            decorator = f"@{type(value).__name__}\n" if isinstance(value, classmethod | staticmethod) else ""
            signature = fenced(decorator + _function(getattr(cls, member), cls), "python")
            methods += [f"#### {name}.{member}", signature, _prose(_member_doc(cls, member))]
    if items:
        yield "Attributes:"
        yield "\n".join(items)
    yield from methods


def _item(term: str, docstring: str) -> str:
    """A list item. Further paragraphs of the docstring are indented below it."""
    text = re.sub(r"\n(?=.)", "\n  ", _prose(docstring))
    return f"- {term}: {text}" if text else f"- {term}"


def _own_classes(cls: type) -> list[type]:
    """The class and its base classes, without those of other libraries."""
    return [base for base in cls.__mro__ if base.__module__.startswith("artemis.")]


def _member_doc(cls: type, name: str) -> str:
    """The docstring of a method or property, which may be inherited."""
    docs = (getattr(base, name).__doc__ for base in _own_classes(cls) if name in vars(base))
    return next(filter(None, docs), "")


@cache
def _statements(module: str) -> list[ast.stmt]:
    return ast.parse(inspect.getsource(sys.modules[module])).body


def _attributes(cls: type, owners: list[type]) -> dict[str, Attribute]:
    """The attributes that ``owners`` assign in their bodies or constructors, with the docstrings below them."""
    found: dict[str, Attribute] = {}
    for owner in reversed(owners):
        classes = (each for each in _statements(owner.__module__) if isinstance(each, ast.ClassDef))
        body = next(each.body for each in classes if each.name == owner.__name__)
        assignments = list(_assignments(body, ""))
        for statement in body:
            if isinstance(statement, ast.FunctionDef) and statement.name == "__init__":
                assignments += _assignments(statement.body, "self.")
        for name, (annotation, doc) in assignments:
            earlier = found.get(name, Attribute("", ""))
            shown = _type(annotation, owner.__module__, cls) if annotation else earlier.annotation
            found[name] = Attribute(shown, doc or earlier.doc)
    return found


def _assignments(body: list[ast.stmt], prefix: str) -> Iterator[tuple[str, Attribute]]:
    """The public names that ``body`` assigns after ``prefix``, with their annotations as written."""
    for statement, following in pairwise([*body, None]):
        match statement:
            case ast.AnnAssign(target=target):
                annotation = ast.unparse(statement.annotation)
            case ast.Assign(targets=[target]):
                annotation = ""
            case _:
                continue
        if name := re.fullmatch(rf"{re.escape(prefix)}([a-zA-Z]\w*)", ast.unparse(target)):
            match following:
                case ast.Expr(value=ast.Constant(value=str(doc))):
                    yield name[1], Attribute(annotation, doc)
                case _:
                    yield name[1], Attribute(annotation, "")


def _constructor(cls: type) -> str:
    owners = _own_classes(cls)
    if hasattr(cls, "__struct_fields__") or hasattr(cls, "__dataclass_fields__") or issubclass(cls, tuple):
        types = {name: attribute.annotation for name, attribute in _attributes(cls, owners).items()}
    elif any("__init__" in vars(owner) for owner in owners):
        types = _types(inspect.getattr_static(cls, "__init__"), cls)
    else:
        return f"class {cls.__name__}"
    return _signature(f"class {cls.__name__}", cls, types, "")


def _function(function: Callable[..., object], cls: type | None = None) -> str:
    types = _types(inspect.unwrap(function), cls)
    keyword = "async def" if inspect.iscoroutinefunction(function) else "def"
    return _signature(f"{keyword} {function.__name__}", function, types, f" -> {types['return']}")


def _types(function: Callable[..., object], cls: type | None) -> dict[str, str]:
    return {name: _type(text, function.__module__, cls) for name, text in function.__annotations__.items()}


def _signature(head: str, function: Callable[..., object], types: dict[str, str], tail: str) -> str:
    parts: list[str] = []
    for name, parameter in inspect.signature(function).parameters.items():
        if name == "self":
            continue
        if parameter.kind is parameter.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        stars = {"VAR_POSITIONAL": "*", "VAR_KEYWORD": "**"}.get(parameter.kind.name, "")
        default = "" if parameter.default is parameter.empty else f" = {parameter.default!r}"
        parts.append(f"{stars}{name}: {types[name]}{default}")
    line = f"{head}({', '.join(parts)}){tail}"
    if len(line) <= LINE_LENGTH:
        return line
    return "\n".join([f"{head}(", *(f"    {part}," for part in parts), f"){tail}"])


def _type(annotation: str, module: str, cls: type | None) -> str:
    """An annotation of ``module``, with type aliases expanded and type variables replaced as ``cls`` binds them."""

    def resolve(found: re.Match[str]) -> str:
        name = found[0]
        value = getattr(sys.modules[module], name, None)
        if isinstance(value, TypeVar) and cls:
            return _bindings(cls).get(value, name)
        return _alias(name, module) if get_args(value) else name

    return re.sub(r"'[^']*'|[\w.]+", resolve, ast.unparse(ast.parse(annotation)))


def _bindings(cls: type) -> dict[TypeVar, str]:
    """The name of the class that ``cls`` gives to each type variable of its generic base classes."""
    return {
        variable: argument.__name__
        for owner in _own_classes(cls)
        for base in vars(owner).get("__orig_bases__", ())
        for variable, argument in zip(getattr(get_origin(base), "__parameters__", ()), get_args(base), strict=False)
        if not isinstance(argument, TypeVar)
    }


def _alias(name: str, module: str) -> str:
    """The definition of a type alias that ``module`` defines or imports."""
    for statement in _statements(module):
        match statement:
            case ast.Assign(targets=[ast.Name(id=target)], value=value) if target == name:
                return _type(ast.unparse(value), module, None)
            case ast.ImportFrom(module=str(source), names=names) if name in (each.name for each in names):
                return _alias(name, source)
    raise LookupError(f"{module} neither defines nor imports the type alias {name}")
