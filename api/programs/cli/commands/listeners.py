"""``artemis listeners``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import click

from artemis.api.programs.cli.api_client import allow_long_requests, connect, read, servers
from artemis.api.programs.cli.commands.completion import service_names
from artemis.api.programs.cli.commands.readers import BLIND_SPOTS, reader_table, services_of
from artemis.api.programs.cli.options import CliCommand
from artemis.api.programs.cli.output import hint, printable, show, table
from artemis.api.programs.cli.permissions import is_denied
from artemis.errors import ArtemisError, Unavailable

Row = Mapping[str, Any]


@click.command(cls=CliCommand, short_help="List the clients that watch or read services.")
@click.argument("service", default="", shell_complete=service_names)
@click.option(
    "--all-members",
    is_flag=True,
    help="List the clients of all members, also without a quorum. Each has 2 s to respond, with up to 128 KiB.",
)
@click.option(
    "--readers",
    is_flag=True,
    help="Also list the clients that have read over HTTP in the last 10 minutes. Implies --all-members.",
)
def listeners(service: str, all_members: bool, readers: bool) -> None:
    """List the clients that watch SERVICE, or any service, on each node in --server.

    BEHIND is the number of changes that the node has not yet sent. It does not tell what the client has received or
    uses. Each xDS stream counts as a client.

    Clients that poll appear only with --readers. LAST is the time since their last read, and INTERVAL the longest gap
    between their recent reads. PASSING is whether a Consul client asks only for passing instances (?passing).

    Example: artemis listeners orders --readers
    """
    if readers:
        _show_with_readers(service)
        return
    if all_members:
        result = read("status/listeners", service=service or None, members="all")
    elif len(servers()) == 1:
        result = read("status/listeners", service=service or None)
    else:
        result = _listeners_of_all_servers(service)
    show(result, _watcher_table(result, all_members=all_members))
    _hint_missing_watchers(result)


def _watchers_if_permitted(service: str) -> Row | None:
    from artemis.client import Refused

    with suppress(Unavailable):
        if is_denied("read-all"):
            return None
    try:
        return read("status/listeners", service=service or None, members="all")
    except Refused as exc:
        if exc.code != "http-403":
            raise
        return None


def _show_with_readers(service: str) -> None:
    allow_long_requests()  # the node's wait for an unresponsive member exceeds the default request timeout
    found = read("status/readers", service=service or None)
    watchers = _watchers_if_permitted(service)
    if watchers is None:
        show(found, reader_table(found["readers"]))
        hint("Watchers are not listed, because that requires a token that may read all services.")
    else:
        show({**watchers, **found}, [*_watcher_table(watchers, all_members=True), "", *reader_table(found["readers"])])
        _hint_missing_watchers(watchers)
    for warning in found["warnings"]:
        hint(printable(warning["text"]))
    hint(BLIND_SPOTS)


def _watcher_table(result: Row, *, all_members: bool) -> Iterator[str]:
    header = ["ADDRESS", "SERVICES", "BEHIND"]
    if all_members or len(servers()) > 1:
        header.append("NODE")
    for field in ("token", "subject"):
        # Add these columns only with --all-members or --readers, because scripts parse the default columns.
        if all_members and any(field in each for each in result["listeners"]):
            header.append(field.upper())
    if any("client_id" in each for each in result["listeners"]):
        header.append("XDS CLIENT")
    rows = []
    for each in result["listeners"]:
        cells = {
            "ADDRESS": each.get("address"),
            "SERVICES": services_of(each),
            "BEHIND": each["behind"],
            "NODE": each.get("node_id") or each.get("url"),
            "TOKEN": each.get("token"),
            "SUBJECT": each.get("subject"),
        }
        if "client_id" in each:
            cells["XDS CLIENT"] = f"{each['client_id']} ({each['user_agent']})"
        rows.append([cells.get(column) for column in header])
    return table(header, *rows)


def _hint_missing_watchers(result: Row) -> None:
    if result["truncated"]:
        hint(f"These are {len(result['listeners'])} of {result['count']} clients.")
    if missing := result.get("missing_members"):
        hint(printable(f"The clients of {', '.join(missing)} are missing: no response."))


def _listeners_of_all_servers(service: str) -> dict[str, Any]:
    """Merge the lists of the nodes, each of which knows only its own clients. Fails only if none responds."""
    merged: dict[str, Any] = {"count": 0, "listeners": [], "truncated": False}
    urls, errors = list(dict.fromkeys(servers())), {}
    for url in urls:
        try:
            with connect([url], attempts=1) as client:  # a retry could reach a different node
                found = client.request("/api/status/listeners", {"service": service or None}).content
        except ArtemisError as exc:
            errors[url] = exc
            continue
        merged["count"] += found["count"]
        merged["listeners"] += [{**each, "url": url} for each in found["listeners"]]
        merged["truncated"] |= found["truncated"]
    if len(errors) == len(urls):
        raise errors[urls[0]]
    for url, error in errors.items():
        hint(printable(f"The clients of {url} are missing: {error.message}"))
    return merged
