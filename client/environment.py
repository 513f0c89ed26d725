"""The environment variables that configure a client. The command line reads the same ones."""

from __future__ import annotations

import difflib
import os
from collections.abc import Mapping
from typing import Any

from artemis.client.connection.nodes import split_nodes
from artemis.client.variables import read_variable, warn_about
from artemis.common.text_files import parse_token
from artemis.errors import InvalidInput

PREFIX = "ARTEMIS_"
DEFAULT_SERVER = "http://127.0.0.1:8080"
MEMORY = "memory://"
"""The value of ``ARTEMIS_SERVERS`` for a registry in the process's own memory."""
_NAMES = ("SERVERS", "TOKEN", "TOKEN_FILE", "CACERT", "CERT", "KEY")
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
    if "nodes" not in overrides:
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
    return {**arguments, **overrides}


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
