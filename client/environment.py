"""The environment variables that configure a client. The command line reads the same ones."""

from __future__ import annotations

import difflib
import os
from collections.abc import Mapping
from typing import Any

from artemis.client.connection.nodes import node_urls, split_nodes
from artemis.client.contexts import CLUSTER_HEADER, context_in_environment, read_contexts
from artemis.client.variables import read_variable, warn_about
from artemis.common.text_files import parse_token
from artemis.errors import InvalidInput

PREFIX = "ARTEMIS_"
DEFAULT_SERVER = "http://127.0.0.1:8080"
MEMORY = "memory://"
"""The value of ``ARTEMIS_SERVERS`` for a registry in the process's own memory."""
_NAMES = ("CONTEXT", "SERVERS", "TOKEN", "TOKEN_FILE", "CACERT", "CERT", "KEY")
_VARIABLE_OF = {
    "nodes": "ARTEMIS_SERVERS",
    "token": "ARTEMIS_TOKEN",
    "token_file": "ARTEMIS_TOKEN_FILE",
    "verify": "ARTEMIS_CACERT",
    "cert": "ARTEMIS_CERT",
}
_MISSPELLING_RATIO = 0.88
"""Similarity from which a name counts as misspelled: ``SERVER`` and ``CA_CERT`` do, ``SERVER_PORT`` does not."""

clusters_used: set[str] = set()
"""The values of ``ARTEMIS_SERVERS`` that clients have been created with.

The pytest plugin cannot redirect such clients to its in-memory registry.
"""


def wants_memory(overrides: Mapping[str, Any]) -> bool:
    """Whether ``from_env(**overrides)`` is to use the in-memory registry."""
    return "nodes" not in overrides and os.environ.get("ARTEMIS_SERVERS", "").strip() == MEMORY


def client_arguments(overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of a client: ``overrides``, with the remaining arguments taken from the environment.

    An empty variable counts as unset. Raises ``InvalidInput``.
    """
    values = {name: os.environ.get(PREFIX + name, "") for name in _NAMES}
    _refuse_misspellings([name for name in _NAMES if not values[name]])

    arguments: dict[str, Any] = {}
    context = context_in_environment()
    if "nodes" not in overrides and context is None:
        servers = values["SERVERS"] or DEFAULT_SERVER
        warn_about("ARTEMIS_SERVERS", servers.replace("\r", " "))  # split() removes carriage returns
        clusters_used.add(servers)
        arguments["nodes"] = split_nodes(servers.split())
    if "token" not in overrides and "token_file" not in overrides:
        if values["TOKEN_FILE"]:
            arguments["token_file"] = read_variable("ARTEMIS_TOKEN_FILE")
        elif token := environment_token():
            arguments["token"] = token
    if values["CACERT"] and "verify" not in overrides:
        arguments["verify"] = read_variable("ARTEMIS_CACERT")
    if values["CERT"] and "cert" not in overrides:
        certificate, key = read_variable("ARTEMIS_CERT"), read_variable("ARTEMIS_KEY")
        arguments["cert"] = (certificate, key) if key else certificate
    elif values["KEY"] and "cert" not in overrides:
        raise InvalidInput("ARTEMIS_KEY", "requires ARTEMIS_CERT")
    arguments.update(overrides)
    return arguments if context is None else _with_context(context, arguments)


def _with_context(name: str, arguments: dict[str, Any]) -> dict[str, Any]:
    """Complete the arguments of a client from a context, unless they name other nodes than its own."""
    context = read_contexts().get(name)
    urls = node_urls(arguments.get("nodes", context.urls), tls=bool(context.cacert or context.cert))
    if not {url.rstrip("/") for url in urls} <= {url.rstrip("/") for url in context.urls}:
        return arguments
    clusters_used.add(f"the context {name}")
    defaults: dict[str, Any] = {"verify": context.cacert or True}
    if context.cert:
        defaults["cert"] = (context.cert, context.key) if context.key else context.cert
    if "token" not in arguments:
        defaults["token_file"] = context.token_file
    headers = {**(arguments.get("headers") or {}), CLUSTER_HEADER: context.cluster}
    return {**defaults, **arguments, "nodes": urls, "headers": headers}


def environment_token(*, blank_is_unset: bool = False) -> str | None:
    """Return the token in ``ARTEMIS_TOKEN``, or None if the variable is unset or empty. Raises ``InvalidInput``.

    A value of only white space is invalid, unless ``blank_is_unset``.
    """
    text = os.environ.get("ARTEMIS_TOKEN", "")
    if not text or (blank_is_unset and text.isspace()):
        return None
    try:
        return parse_token(text)
    except ValueError as exc:
        raise InvalidInput("ARTEMIS_TOKEN", str(exc)) from None


def with_variable_name(error: InvalidInput, overrides: Mapping[str, Any]) -> InvalidInput:
    """Return the error of a client's constructor, with the name of the variable that its argument came from."""
    if error.field in overrides or error.field not in _VARIABLE_OF:
        return error
    variable = _VARIABLE_OF[error.field]
    if os.environ.get("ARTEMIS_CONTEXT") and not os.environ.get(variable):
        return InvalidInput("ARTEMIS_CONTEXT", str(error))
    if error.field == "cert" and os.environ.get("ARTEMIS_KEY"):
        variable += " or ARTEMIS_KEY"
    return InvalidInput(variable, error.rule)


def _refuse_misspellings(unset: list[str]) -> None:
    """Raise if a variable looks like one of the ``unset`` ones. The client would silently use a default instead."""
    for variable in os.environ:
        name = variable.removeprefix(PREFIX)
        if name != variable and name not in _NAMES:
            for meant in difflib.get_close_matches(name, unset, n=1, cutoff=_MISSPELLING_RATIO):
                raise InvalidInput(variable, f"is not a variable of the client. Did you mean {PREFIX}{meant}?")
