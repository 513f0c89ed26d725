"""``artemis wait``."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

import click

from artemis.api.common.text import counted
from artemis.api.programs.cli.api_client import TIMEOUT_S, connect, timeout_s, warn_of_expiry
from artemis.api.programs.cli.commands.completion import service_names
from artemis.api.programs.cli.options import CliCommand, not_blank, options, single_option
from artemis.api.programs.cli.output import EXIT_UNAVAILABLE, CommandError, printable, show
from artemis.catalog.machines import counted_address
from artemis.errors import Unavailable
from artemis.model import Instance, canonical
from artemis.traffic.weights import group_name, own_weight

if TYPE_CHECKING:
    from artemis.client import ArtemisClient, ServiceView

WAIT_S = 60.0
POLL_S = 0.05
"""How often the local view is counted, which makes no request."""
ASK_S = 0.5
"""How often a node is asked, while the count may depend on instances that are held or rolled back."""


@click.command(cls=CliCommand, short_help="Wait until enough instances are available.")
@click.argument("service", shell_complete=service_names)
@click.option("--count", type=click.IntRange(1), default=1, show_default=True, help="Instances to wait for.")
@single_option(
    "--group",
    metavar="GROUP",
    type=not_blank,
    strict=True,
    help="Count only this group: at any share, and after its rollback.",
)
def wait(service: str, count: int, group: str | None) -> None:
    """Wait until --count instances of SERVICE are available. The default --timeout is one minute.

    Instances count once per host and port, and only with a weight and a traffic share above 0. The exit code is 1 after
    a timeout, and 3 if no node responded.

    Example: artemis wait orders --count 3 --timeout 5m
    """
    wait_s = options().timeout or WAIT_S
    deadline = time.monotonic() + wait_s
    with connect(budget_s=min(TIMEOUT_S, wait_s)) as client:
        warn_of_expiry(client, wait_s)
        view = client.follow(service, rule=None)
        cause = "see artemis status"
        if view.revision is None:  # a view retries after any error, so check once for a rejected token or a TLS error
            with connect(budget_s=min(1.0, timeout_s())) as once:
                try:
                    once.lookup(service)
                except Unavailable as exc:
                    cause = exc.message
        while True:
            up = None if view.stale else _count(view, group)
            pause_s = POLL_S
            if up is not None and (up >= count or group is not None):
                # A view does not tell which instances are held, and lacks those of a rolled-back group.
                try:
                    rolled_back = [] if group is None else _rolled_back(client, service, group)
                    up = _count(view, group, _held(client, service), rolled_back)
                except Unavailable as exc:
                    up, cause = None, exc.message
                if up is not None and up >= count:
                    break
                pause_s = ASK_S
            if time.monotonic() >= deadline:
                if up is None:
                    message = f"no node reported how many instances of {service} are up; {cause}"
                    raise CommandError(message, EXIT_UNAVAILABLE)
                message = f"{_text(up, service, group)}, not {count}{_uncounted(view, group, up)}"
                raise CommandError(message, code="not-in-time")
            time.sleep(max(0.0, min(pause_s, deadline - time.monotonic())))
    show({"service_id": service, "up": up, "revision": view.revision}, [printable(_text(up, service, group))])


def _count(
    view: ServiceView, group: str | None, held: Collection[tuple[str, str]] = (), others: Iterable[Instance] = ()
) -> int:
    instances = view.routed() if group is None else [*_serving(view, group), *others]
    return len(
        {
            counted_address(each)
            for each in instances
            if own_weight(each) and (canonical(each.region_id), canonical(each.instance_id)) not in held
        }
    )


def _serving(view: ServiceView, group: str | None) -> list[Instance]:
    return [each for each in view.instances if group is None or group_name(each) == canonical(group).strip()]


def _held(client: ArtemisClient, service: str) -> set[tuple[str, str]]:
    """The canonical region and id of each instance that is listed although it may be dead."""
    rows = _rows(client, service=service, health="held")
    return {(canonical(row.get("region_id")), canonical(row["instance_id"])) for row in rows}


def _rolled_back(client: ArtemisClient, service: str, group: str) -> list[Instance]:
    """The instances that only the rollback of their group keeps out. A share for the group would end that."""
    rows = _rows(client, service=service, group=group, health="pulled-out")
    return [Instance(**_instance_fields(row)) for row in rows if row.get("only_rolled_back")]


def _instance_fields(row: Mapping[str, Any]) -> dict[str, Any]:
    return {name: row[name] for name in Instance.__struct_fields__ if name in row}


def _rows(client: ArtemisClient, **filters: str) -> Iterator[dict[str, Any]]:
    query = {**filters, "limit": "1000"}
    while True:
        page = client.request("/api/instances", query).content
        yield from page["instances"]
        if not page.get("next"):
            return
        query["after"] = page["next"]


def _text(up: int, service: str, group: str | None) -> str:
    return f"{counted(up, 'instance')} of {service}{'' if group is None else f' in group {group}'} up"


def _uncounted(view: ServiceView, group: str | None, up: int) -> str:
    """Explain why lookups list more instances than were counted."""
    if (listed := len(_serving(view, group))) <= up:
        return ""
    return f"; lookups list {listed}, but the others repeat an address, have the weight or share 0, or are held"
