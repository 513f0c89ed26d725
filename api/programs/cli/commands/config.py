"""``artemis config``: checks and prints a node's settings, and makes running nodes reload them."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from artemis.api.programs.cli.api_client import connect, servers
from artemis.api.programs.cli.commands.status import FETCHED_FROM, Report, fetch_reports
from artemis.api.programs.cli.extras import require_extra, require_unix
from artemis.api.programs.cli.options import FILE, CliGroup, combine
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError, printable, show, table, to_command_error, warn
from artemis.errors import ArtemisError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from artemis.api.config.settings import Config
    from artemis.api.config.table import ExplicitValue

_FILE = combine(
    click.argument("file", type=FILE, required=False),
    click.option("--config", "config_file", metavar="PATH", type=FILE, help="The same as FILE, as for artemis-node."),
)


@click.group("config", cls=CliGroup, short_help="Check, print and reload settings of a node.")
def config() -> None:
    """Check and print settings without starting a node, or make running nodes reload them.

    Example: artemis config check /etc/artemis/member.toml
    """


@config.command(short_help="Check the settings of a node.")
@_FILE
def check(file: Path | None, config_file: Path | None) -> None:
    """Validate FILE, the environment, and the secrets and certificates that they name, as artemis-node would.

    The exit code is 2 if a node would refuse to start.

    Example: artemis config check /etc/artemis/member.toml
    """
    require_extra("server", "config check")
    from artemis.api.config.rules import (
        check_data_dir,
        check_relative_paths,
        port_mapping_warning,
        read_secrets,
        secret_warnings,
        weaknesses,
    )
    from artemis.api.config.table import ConfigError
    from artemis.api.config.tls import load_certificates, read_check_cas

    found, given = _read(file, config_file)
    try:
        check_relative_paths(given)
        check_data_dir(given)
        secrets = read_secrets(found)
        read_check_cas(found)
        certificates = load_certificates(found)
    except ConfigError as exc:
        raise CommandError(str(exc), EXIT_USAGE) from exc
    others = [f"{name}={address}" for name, address in found.peers.items() if name != found.node_id]
    size = f"a member of {found.cluster_name} with {', '.join(others)}" if others else "a single-node cluster"
    open_to = [*weaknesses(found), *secret_warnings(found, secrets), *(certificates.problems() if certificates else ())]
    if warning := port_mapping_warning(found):
        open_to.append(warning)
    lines = [
        f"{found.node_id} would be {size}.",
        f"It would serve clients at {found.advertise}, and keep its data in {found.data_dir}.",
        *(f"warning: {weakness}" for weakness in open_to),
    ]
    show({"node_id": found.node_id, "advertise": found.advertise, "warnings": open_to}, lines)


@config.command("print", short_help="Print each setting and where it comes from.")
@_FILE
def print_settings(file: Path | None, config_file: Path | None) -> None:
    """Print every setting with its value, and the variable or key that set it.

    Example: artemis config print /etc/artemis/member.toml | grep -v default
    """
    require_unix("config print", "run it on the node's machine, which decides some defaults")
    from artemis.api.config.table import flatten, format_value

    found, given = _read(file, config_file)
    rows = [
        (key, format_value(value), given[key].source if key in given else "default")
        for key, value in flatten(found).items()
    ]
    settings = {key: {"value": value, "source": source} for key, value, source in rows}
    show({"settings": settings}, table(("SETTING", "VALUE", "SOURCE"), *rows))


@config.command(short_help="Apply changed settings without a restart.")
@click.option("--all", "all_members", is_flag=True, help="Also reload the members that --server does not name.")
def reload(all_members: bool) -> None:
    """Apply changed settings and certificates on each node in --server, and list the changes that need a restart.

    It names the members that it has skipped. A node that fails does not stop the others. The exit code is then that of
    the first failure.

    Example: artemis config reload --all --server https://10.0.0.1:8443 --token-file operator.token
    """
    urls = servers()
    # Before the reload, which may change a member's URL or the certificates that it accepts.
    reports, errors = fetch_reports(urls)
    if all_members and not reports:
        raise next(iter(errors.values()))
    outcomes = {url: _reload(url) for url in urls}
    skipped = _skipped_members(reports, outcomes)
    if all_members:
        outcomes |= {url: _reload(url) for url in skipped.values()}
    elif skipped:
        named = ", ".join(f"{node_id} at {url}" for node_id, url in skipped.items())
        warn(f"Not reloaded: {named}. To reload every member, add --all.")
    _warn_of(outcomes)
    if len(outcomes) == 1 and not all_members:
        _report_one(outcomes[urls[0]])
    else:
        _report_several(outcomes)


class _Outcome(NamedTuple):
    """The result of one node's reload. If its certificates are rejected, it has both a response and an error."""

    node_id: str | None
    response: Mapping[str, Any] | None
    error: CommandError | None


def _skipped_members(reports: Mapping[str, Report], outcomes: Mapping[str, _Outcome]) -> dict[str, str]:
    """Return the URL of each member that was not asked to reload, by its id."""
    if not reports:
        return {}
    # Compare ids where they are known, because --server may have another name for a member, or a load balancer.
    responders = {report[FETCHED_FROM]: node_id for node_id, report in reports.items()}
    asked = {outcome.node_id or responders.get(url) for url, outcome in outcomes.items()}
    newest = max(reports.values(), key=lambda report: (report["term"], report["committed_index"]))
    # A member without a URL has never started, so it has nothing to reload.
    urls = {each["node_id"]: each["url"] for each in newest["members"] if each["url"]}
    return {node_id: url for node_id, url in urls.items() if node_id not in asked and url not in outcomes}


def _reload(url: str) -> _Outcome:
    try:
        with connect([url], attempts=1) as client:  # a retry could reach a different node
            reply = client.request("/api/status/reload", body={})
    except ArtemisError as exc:
        return _Outcome(None, None, to_command_error(exc))
    return _Outcome(reply.node, reply.content, _certificate_error(reply.content))


def _warn_of(outcomes: Mapping[str, _Outcome]) -> None:
    """Print the warnings of the nodes, except those about a dropped setting that a later node has reset."""
    responses = [(url, each.response) for url, each in outcomes.items() if each.response is not None]
    for position, (url, response) in enumerate(responses):
        changed_later = {key for _, later in responses[position + 1 :] for key in later["changed"]}
        warning = response.get("warning", "")
        for key, sentence in response.get("staying", ()):
            if key in changed_later:
                warning = warning.replace(f". {sentence}", "").removeprefix(sentence).removeprefix(". ")
        if warning:
            warn(printable(f"{url}: {warning}"))


def _report_one(outcome: _Outcome) -> None:
    if outcome.response is not None:
        show(outcome.response, _reload_lines(outcome.response))
    if outcome.error is not None:
        raise outcome.error


def _report_several(outcomes: Mapping[str, _Outcome]) -> None:
    nodes: list[dict[str, Any]] = []
    lines: list[str] = []
    failures: dict[str, CommandError] = {}
    for url, (_, response, error) in outcomes.items():
        if response is not None:
            nodes.append({"url": url, **response})
            lines += [f"{url}: {line}" for line in _reload_lines(response)]
        elif error is not None:
            nodes.append({"url": url, "failure": error.message})
        if error is not None:
            failures[url] = error
            lines.append(printable(f"{url}: failed: {error.message}"))
    show({"nodes": nodes}, lines)
    if failures:
        url, first = next(iter(failures.items()))
        text = f"the reload failed on {len(failures)} of {len(outcomes)} nodes, first on {url}: {first.message}"
        raise CommandError(text, first.exit_code, first.code)


def _reload_lines(found: Mapping[str, Any]) -> list[str]:
    changed = [*found["changed"], *(["certificates"] if found["certificates"] else [])]
    waiting = [f"need a restart: {', '.join(found['waiting'])}"] if found["waiting"] else []
    return [f"applied: {', '.join(changed) or 'nothing has changed'}", *waiting]


def _certificate_error(found: Mapping[str, Any]) -> CommandError | None:
    if not found.get("error"):
        return None
    return CommandError(f"the previous certificates remain in use: {found['error']}", EXIT_USAGE)


def _read(file: Path | None, config_file: Path | None) -> tuple[Config, Mapping[str, ExplicitValue]]:
    """Return the complete configuration and the settings that were set explicitly. Raises ``CommandError``."""
    from artemis.api.config.sources import complete, read
    from artemis.api.config.table import ConfigError

    if file and config_file and file != config_file:
        raise click.UsageError("give either FILE or --config")
    file = file or config_file
    path = None if file is None else str(file)
    try:
        given = read({}, os.environ, path)
        return complete(given), given
    except ConfigError as exc:
        raise CommandError(str(exc), EXIT_USAGE) from exc
