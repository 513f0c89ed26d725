"""``artemis config``: checks and prints a node's settings, and makes a running node reload them."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

import click

from artemis.api.cli.api_client import connect, servers
from artemis.api.cli.options import FILE, CliGroup
from artemis.api.cli.output import EXIT_USAGE, CommandError, show, table

if TYPE_CHECKING:
    from collections.abc import Mapping

    from artemis.api.config.settings import Config
    from artemis.api.config.table import ExplicitValue

_FILE = click.argument("file", type=FILE, required=False)


@click.group("config", cls=CliGroup, short_help="Check, print and reload settings of a node.")
def config() -> None:
    """Check and print settings without starting a node, or let a running one read them again.

    Example: artemis config check /etc/artemis/member.toml
    """


@config.command(short_help="Check the settings of a node.")
@_FILE
def check(file: Path | None) -> None:
    """Read FILE and the environment as artemis-node --config FILE does here, and the secret and key that they name. The
    exit code is 2 if a node would refuse them.

    Example: artemis config check /etc/artemis/member.toml
    """
    from artemis.api.config.legacy import ACCESS_WARNING
    from artemis.api.config.rules import port_mapping_warning, read_secrets, weaknesses
    from artemis.api.config.sources import uses_legacy_access
    from artemis.api.config.table import ConfigError
    from artemis.api.config.tls import load_certificates, read_check_cas

    found, given = _read(file)
    try:
        read_secrets(found)
        read_check_cas(found)
        certificates = load_certificates(found)
    except ConfigError as exc:
        raise CommandError(str(exc), EXIT_USAGE) from exc
    others = [f"{name}={address}" for name, address in found.peers.items() if name != found.node_id]
    size = f"a member of {found.cluster_name} with {', '.join(others)}" if others else "a cluster of its own"
    open_to = [*weaknesses(found), *(certificates.problems() if certificates else ())]
    if warning := port_mapping_warning(found):
        open_to.append(warning)
    if uses_legacy_access(found, given):
        open_to.append(ACCESS_WARNING)
    lines = [
        f"{found.node_id} would be {size}.",
        f"It would serve clients at {found.advertise}, and keep its data in {found.data_dir}.",
        *(f"warning: {weakness}" for weakness in open_to),
    ]
    show({"node_id": found.node_id, "advertise": found.advertise, "warnings": open_to}, lines)


@config.command("print", short_help="Print each setting and where it comes from.")
@_FILE
def print_settings(file: Path | None) -> None:
    """Print every setting with its value, and the variable or key that set it.

    Example: artemis config print /etc/artemis/member.toml | grep -v default
    """
    from artemis.api.config.table import flatten, format_value

    found, given = _read(file)
    rows = [
        (key, format_value(value), given[key].source if key in given else "default")
        for key, value in flatten(found).items()
    ]
    settings = {key: {"value": value, "source": source} for key, value, source in rows}
    show({"settings": settings}, table(("SETTING", "VALUE", "SOURCE"), *rows))


@config.command()
def reload() -> None:
    """Let the node at --server take over changed settings and certificates. It names the settings that need a restart.

    Example: artemis config reload --server https://10.0.0.1:8443 --token-file data/admin-token
    """
    if len(servers()) > 1:
        raise click.UsageError("it is for one node: name that with --server")
    with connect(attempts=1) as client:  # a retry could reach a different node
        found = client.request("/api/status/reload", body={}).content
    changed = [*found["changed"], *(["certificates"] if found["certificates"] else [])]
    waiting = [f"need a restart: {', '.join(found['waiting'])}"] if found["waiting"] else []
    show(found, [f"in force now: {', '.join(changed) or 'nothing has changed'}", *waiting])
    if found.get("error"):
        raise CommandError(f"the earlier certificates stay: {found['error']}", EXIT_USAGE)


def _read(file: Path | None) -> tuple[Config, Mapping[str, ExplicitValue]]:
    """Return the complete configuration and the settings that were set explicitly. Raises ``CommandError``."""
    from artemis.api.config.sources import complete, read
    from artemis.api.config.table import ConfigError

    try:
        given = read({}, os.environ, str(file) if file is not None else None)
        return complete(given), given
    except ConfigError as exc:
        raise CommandError(str(exc), EXIT_USAGE) from exc
