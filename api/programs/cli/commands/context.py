"""``artemis context``: saves the servers and credentials of clusters under names."""

from __future__ import annotations

import os
import re
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import click

from artemis.api.config.addresses import DEFAULT_CLUSTER_NAME, NAME, NAME_RULE
from artemis.api.programs.cli.api_client import connect, is_pipe, servers
from artemis.api.programs.cli.options import CliGroup, given_flags, options
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError, printable, show, table, to_command_error, warn
from artemis.api.programs.cli.quoting import without_credentials
from artemis.api.programs.cli.target import Target, connection_variables, set_target
from artemis.errors import Unavailable

if TYPE_CHECKING:
    from artemis.client.contexts import ContextFile


def _name(text: str) -> str:
    if not re.fullmatch(NAME, text):
        raise click.BadParameter(f"must be {NAME_RULE}, not {text!r}")
    return text


@click.group(cls=CliGroup, short_help="Save the servers and credentials of clusters under names.")
def context() -> None:
    """Manage contexts, which are kept in ~/.config/artemis/contexts.toml. Choose one with --context.

    Example: artemis context use staging
    """


@context.command(short_help="Save --server and the credentials under a name.")
@click.argument("name", type=_name)
@click.option("--cluster", metavar="NAME", type=_name, help="The cluster_name of the servers. [default: ask them]")
@click.option("--force", is_flag=True, help="Replace a context with this name.")
def add(name: str, cluster: str | None, force: bool) -> None:
    """Save --server, --cacert, --cert, --key and --token-file as the context NAME. Variables are ignored.

    The context refers to the files, and does not copy them.

    Example: artemis context add prod --server https://10.0.0.1:8443 --cacert ca.pem --token-file prod.token
    """
    from artemis.client.contexts import FILE_FIELDS, Context, read_contexts

    if "server" not in given_flags():
        raise CommandError("--server is required", EXIT_USAGE)
    files = {field: getattr(options(), field) for field in FILE_FIELDS if field in given_flags()}
    if pipes := [str(path) for path in files.values() if is_pipe(path)]:
        raise CommandError(f"{pipes[0]} is not a file that later commands can read", EXIT_USAGE)
    set_target(Target(options().server, **files, reads_token_variable=False))
    with connect() as client:  # also with --cluster, because this checks the URLs and the files
        try:
            cluster = cluster or client.request("/api/whoami").content.get("cluster")
        except Unavailable as exc:
            error = to_command_error(exc)
            raise CommandError(f"{error.message}; to save it anyway, give --cluster", error.exit_code) from exc
    if cluster is None:
        raise CommandError("the node does not report its cluster_name; upgrade it, or give --cluster")

    added = Context(servers(), cluster, **{field: os.path.abspath(path) for field, path in files.items()})
    saved = read_contexts()
    if saved.contexts.get(name, added) != added and not force:
        raise CommandError(f"the context {name!r} exists; to replace it, add --force", code="exists")
    saved.contexts[name] = added
    _write(saved)
    show({"name": name, "cluster": cluster}, [f"saved the context {name}, for the cluster {printable(cluster)}"])
    if cluster == DEFAULT_CLUSTER_NAME:
        warn("The cluster has the default cluster_name, so another such cluster would accept this context's requests.")


@context.command(short_help="Choose the default context.")
@click.argument("name", required=False)
@click.option("--none", is_flag=True, help="Have no default.")
def use(name: str | None, none: bool) -> None:
    """Make NAME the default. It applies to commands for which no flag or variable names a server or a credential.

    Example: artemis context use staging
    """
    from artemis.client.contexts import read_contexts

    if (name is None) != none:
        raise CommandError("give either NAME or --none", EXIT_USAGE)
    saved = read_contexts()
    if name is not None:
        saved.get(name)
    saved.default = name
    _write(saved)
    text = "there is no default context" if name is None else f"the default context is {printable(name)}"
    show({"default": name, "overridden_by": _overriding_variables(name)}, [text])
    _warn_if_overridden(name)


@context.command("list")
def list_contexts() -> None:
    """List the contexts.

    Example: artemis context list
    """
    from artemis.client.contexts import FILE_FIELDS, read_contexts

    saved = read_contexts()
    found = []
    for name in sorted(saved.contexts):
        each = saved.get(name)
        urls = [without_credentials(url) for url in each.urls]
        files = {field: getattr(each, field) for field in FILE_FIELDS}
        found.append({"name": name, "cluster": each.cluster, "servers": urls, **files})
    rows = [
        (row["name"], "yes" if row["name"] == saved.default else "no", row["cluster"], row["servers"]) for row in found
    ]
    result = {"contexts": found, "default": saved.default, "overridden_by": _overriding_variables(saved.default)}
    show(result, table(("NAME", "DEFAULT", "CLUSTER", "SERVERS"), *rows))
    _warn_if_overridden(saved.default)


@context.command()
@click.argument("name")
def remove(name: str) -> None:
    """Remove the context NAME. The files that it names stay.

    Example: artemis context remove staging
    """
    from artemis.client.contexts import read_contexts

    saved = read_contexts()
    saved.get(name)
    del saved.contexts[name]
    if saved.default == name:
        saved.default = None
    _write(saved)
    show({"name": name}, [f"removed the context {printable(name)}"])


def _overriding_variables(default: str | None) -> list[str]:
    if default is None:
        return []
    chooses_another = os.environ.get("ARTEMIS_CONTEXT", "").strip() not in ("", default)
    return ["ARTEMIS_CONTEXT", *connection_variables()] if chooses_another else connection_variables()


def _warn_if_overridden(default: str | None) -> None:
    if variables := _overriding_variables(default):
        warn(f"The default context does not apply in this shell, which sets {', '.join(variables)}.")


def _write(saved: ContextFile) -> None:
    import msgspec
    import tomli_w

    from artemis.client.contexts import file_path

    path = Path(os.path.realpath(file_path()))  # a link into a repository of dotfiles stays a link
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        content = tomli_w.dumps(msgspec.to_builtins(saved)).encode()
        with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as file:
            file.write(content)
        os.replace(file.name, path)
    except (OSError, UnicodeError) as exc:
        raise CommandError(f"cannot write {path}: {getattr(exc, 'strerror', exc)}", EXIT_USAGE) from exc
