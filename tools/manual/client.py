"""The reference of the Python client: instructions for autodoc, which reads the signatures and docstrings."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from importlib import import_module
from typing import get_args

import artemis.client
from tools.manual.markup import fenced

SUBMODULES = ("asgi", "gunicorn", "requests", "aiohttp", "testing", "pytest_plugin")
"""The public modules with names that ``artemis.client`` does not export."""

INTERNAL = {
    "AsyncCampaign": {"give_up", "instance_key", "shut_down", "wait_released"},
    "Campaign": {"give_up", "instance_key", "shut_down", "wait_released"},
    "MemoryRegistry": {"after_operation", "answer", "in_this_process", "new_client"},
    "ServiceAdapter": {"config", "max_retries", "poolmanager", "proxy_manager"},
    "ServiceView": {"clock", "peers_of", "pick_untried"},
}
"""Members that lack an underscore only because other modules, of the client or of a library, use them."""

HANDLES = ("Campaign", "KeyView", "Keys", "Lock", "Registration", "ServiceView", "Session")
"""Classes that only a client creates, also with the prefix ``Async``. Their constructors are not shown."""


def render() -> Iterator[str]:
    """Yield the blocks of the page."""
    sections: dict[str, list[str]] = {title: [] for title in ("Clients", "Handles", "Data and helpers", "Errors")}
    for name in artemis.client.__all__:
        value = getattr(artemis.client, name)
        sections[_section(name, value)].append(_directive(name, value))
    # Not an export, but the docstrings of Keys and AsyncKeys refer to it.
    sections["Handles"].append(".. autoclass:: artemis.client.coordination.keys.KeysHandle()")
    yield fenced(".. module:: artemis.client", "{eval-rst}")
    for title, directives in sections.items():
        yield f"## {title}"
        yield fenced("\n\n".join(directives), "{eval-rst}")

    for submodule in SUBMODULES:
        module = import_module(f"artemis.client.{submodule}")
        directives = [f".. module:: {module.__name__}"]
        for name, value in vars(module).items():
            if not name.startswith("_") and callable(value) and value.__module__ == module.__name__:
                directives.append(_directive(name, value))
        yield f"## {module.__name__}"
        yield fenced("\n\n".join(directives), "{eval-rst}")


def _section(name: str, value: object) -> str:
    if name.endswith("ArtemisClient"):
        return "Clients"
    if name.removeprefix("Async") in HANDLES:
        return "Handles"
    if inspect.isclass(value) and issubclass(value, Exception):
        return "Errors"
    return "Data and helpers"


def _directive(name: str, value: object) -> str:
    if choices := get_args(value):  # a union or a Literal
        shown = (f":class:`{each.__name__}`" if inspect.isclass(each) else f"``{each!r}``" for each in choices)
        return f".. py:type:: {name}\n\n   One of {', '.join(shown)}."
    if not inspect.isclass(value):
        return f".. autofunction:: {name}"

    options = [":members:", ":undoc-members:"]
    if name in INTERNAL:
        options.append(f":exclude-members: {', '.join(sorted(INTERNAL[name]))}")
    if issubclass(value, Exception):
        options.append(":show-inheritance:")
    else:
        # The option names the classes whose members are left out.
        foreign = [base.__name__ for base in value.__mro__ if not base.__module__.startswith("artemis.")]
        options.append(f":inherited-members: {', '.join(foreign)}")
    if name.removeprefix("Async") in HANDLES:
        options.append(":class-doc-from: class")
        name += "()"
    return "\n   ".join([f".. autoclass:: {name}", *options])
