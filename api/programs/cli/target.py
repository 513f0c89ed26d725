"""Which cluster a command goes to, and with which credentials: from flags, variables or a context."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import click

from artemis.api.programs.cli.options import CONNECTION_VARIABLES, given_flags, options
from artemis.api.programs.cli.output import warn
from artemis.errors import InvalidInput

_KEY = "artemis.target"


class Target(NamedTuple):
    server: tuple[str, ...]
    token_file: Path | None = None
    cacert: Path | None = None
    cert: Path | None = None
    key: Path | None = None
    reads_token_variable: bool = True
    """Whether ``ARTEMIS_TOKEN`` applies if there is no ``token_file``."""
    context: str | None = None
    context_urls: tuple[str, ...] = ()
    cluster: str | None = None
    """The name that the context has recorded."""

    @property
    def headers(self) -> dict[str, str]:
        """The headers of every request, with which another cluster than that of the context refuses it."""
        from artemis.client.contexts import CLUSTER_HEADER

        return {} if self.cluster is None else {CLUSTER_HEADER: self.cluster}


def target() -> Target:
    """Return the target of the running command. Raises ``InvalidInput``."""
    meta = click.get_current_context().meta
    if _KEY not in meta:
        meta[_KEY] = _resolve()
    found: Target = meta[_KEY]
    return found


def set_target(chosen: Target) -> None:
    """Make the running command use ``chosen``, whatever its options and variables say."""
    click.get_current_context().meta[_KEY] = chosen


def connection_variables() -> list[str]:
    """The variables that are set, and name a server or a credential."""
    return [name for name in (*CONNECTION_VARIABLES.values(), "ARTEMIS_TOKEN") if os.environ.get(name)]


def program_environment() -> dict[str, str]:
    """The environment of a program that the command starts. With ``--context``, it uses the same cluster and token."""
    environment = dict(os.environ)
    if (name := options().context) is not None:
        for variable in connection_variables():
            del environment[variable]
        environment["ARTEMIS_CONTEXT"] = name
        for field in given_flags() & CONNECTION_VARIABLES.keys() - {"server"}:
            environment[CONNECTION_VARIABLES[field]] = os.path.abspath(getattr(options(), field))
    return environment


def _resolve() -> Target:
    from artemis.client.contexts import FILE_FIELDS, context_in_environment, read_contexts
    from artemis.client.environment import DEFAULT_SERVER

    name = options().context
    uses_variables = name is None
    given = {field: value for field in CONNECTION_VARIABLES if (value := getattr(options(), field))}
    if uses_variables:
        name = context_in_environment()
    else:
        given = {field: value for field, value in given.items() if field in given_flags()}
    if name is None and not given and not connection_variables():
        name = read_contexts().default
    if name is None:
        with suppress(InvalidInput):  # a broken file must not stop a command that does not need it
            if "server" not in given and (default := read_contexts().default):
                warn(f"Using {DEFAULT_SERVER}, because a credential switches the default context {default} off.")
        return Target(**{"server": (DEFAULT_SERVER,), **given})

    context = read_contexts().get(name)
    files = {field: Path(path) for field in FILE_FIELDS if (path := getattr(context, field))}
    if "cert" in given:
        files.pop("key", None)  # it belongs to the context's certificate
    if uses_variables and os.environ.get("ARTEMIS_TOKEN"):
        files.pop("token_file", None)
    urls = tuple(context.urls)
    fields = {"server": urls, **files, **given}
    return Target(
        **fields, reads_token_variable=uses_variables, context=name, context_urls=urls, cluster=context.cluster
    )
