"""``artemis wait``."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from artemis.api.common.text import counted
from artemis.api.programs.cli.api_client import TIMEOUT_S, connect, timeout_s, warn_of_expiry
from artemis.api.programs.cli.commands.completion import instance_names, service_names
from artemis.api.programs.cli.options import CliCommand, not_blank, options, single_option
from artemis.api.programs.cli.output import EXIT_UNAVAILABLE, CommandError, printable, show
from artemis.api.programs.repeatable_options import repeatable_option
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
"""How often a node is asked, while the count depends on more than a view shows."""


class _Selection(NamedTuple):
    """The instances to wait for."""

    service: str
    instance: str | None
    group: str | None
    metadata: Sequence[str]
    includes_pulled_out: bool


@click.command(cls=CliCommand, short_help="Wait until enough instances are available.")
@click.argument("service", shell_complete=service_names)
@click.argument("instance", required=False, type=not_blank, shell_complete=instance_names)
@click.option("--count", type=click.IntRange(1), default=1, show_default=True, help="Instances to wait for.")
@single_option(
    "--group",
    metavar="GROUP",
    type=not_blank,
    strict=True,
    help="Count only this group: at any share, and after its rollback.",
)
@repeatable_option(
    "--metadata", metavar="NAME[=VALUE]", type=not_blank, help="Count only instances with this metadata."
)
@click.option("--include-pulled-out", is_flag=True, help="Also count instances that only a pull-out keeps unavailable.")
def wait(
    service: str, instance: str | None, count: int, group: str | None, metadata: Sequence[str], include_pulled_out: bool
) -> None:
    """Wait until --count instances of SERVICE are available, or one INSTANCE. The default --timeout is one minute.

    Instances count once per host and port, and only with a weight and a traffic share above 0. INSTANCE needs neither.
    The exit code is 1 after a timeout, and 3 if no node responded.

    Example: artemis wait orders --count 3 --timeout 5m
    """
    if instance is not None and count != 1:
        raise click.UsageError("--count cannot be combined with INSTANCE")
    wait_s = options().timeout or WAIT_S
    deadline = time.monotonic() + wait_s
    with connect(budget_s=min(TIMEOUT_S, wait_s)) as client:
        warn_of_expiry(client, wait_s)
        if instance is not None or metadata or include_pulled_out:
            _wait_for(client, _Selection(service, instance, group, metadata, include_pulled_out), count, deadline)
            return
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
                    raise _no_response(service, cause)
                message = f"{_text(up, service, group)}, not {count}{_uncounted(view, group, up)}"
                raise CommandError(message, code="not-in-time")
            time.sleep(max(0.0, min(pause_s, deadline - time.monotonic())))
    show({"service_id": service, "up": up, "revision": view.revision}, [printable(_text(up, service, group))])


def _wait_for(client: ArtemisClient, wanted: _Selection, count: int, deadline: float) -> None:
    """Wait by polling a node's list of instances. A view lacks the hidden ones, and the node applies the filters."""
    filters = {"service": wanted.service, "group": wanted.group, "metadata": wanted.metadata}
    if wanted.instance is not None:
        filters |= {"instance": wanted.instance, "workers": "true"}
    while True:
        try:
            rows, revision = _listing(client, filters)
        except Unavailable as exc:
            failure = _no_response(wanted.service, exc.message)
        else:
            up = len({counted_address(Instance(**_instance_fields(row))) for row in rows if _is_counted(row, wanted)})
            text = _selection_text(up, wanted)
            if up >= count:
                show({"service_id": wanted.service, "up": up, "revision": revision}, [printable(text)])
                return
            if wanted.instance is None:
                text += f", not {count}"
            if not rows:
                text += "; no registered instance matches"
            elif not wanted.includes_pulled_out and any(row.get("only_pulled_out") for row in rows):
                text += "; add --include-pulled-out to accept a healthy instance that is pulled out"
            else:
                text += f"; see artemis why {wanted.service}"
            failure = CommandError(text, code="not-in-time")
        if time.monotonic() >= deadline:
            raise failure
        time.sleep(max(0.0, min(ASK_S, deadline - time.monotonic())))


def _is_counted(row: Mapping[str, Any], wanted: _Selection) -> bool:
    is_excused = (wanted.includes_pulled_out and row.get("only_pulled_out")) or (
        wanted.group is not None and row.get("only_rolled_back")
    )
    if not (row["available"] or is_excused):
        return False
    if wanted.instance is not None:
        return True
    has_share = wanted.group is not None or not row.get("no_share")
    return has_share and own_weight(Instance(**_instance_fields(row))) > 0


def _selection_text(up: int, wanted: _Selection) -> str:
    subject = wanted.service
    if wanted.group is not None:
        subject += f" in group {wanted.group}"
    if wanted.metadata:
        subject += f" with {' and '.join(wanted.metadata)}"
    state = "healthy" if wanted.includes_pulled_out else "up"
    if wanted.instance is None:
        return f"{counted(up, 'instance')} of {subject} {state}"
    return f"{wanted.instance} of {subject} {'is' if up else 'is not'} {state}"


def _no_response(service: str, cause: str) -> CommandError:
    return CommandError(f"no node reported how many instances of {service} are up; {cause}", EXIT_UNAVAILABLE)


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
    rows, _ = _listing(client, {"service": service, "health": "held"})
    return {(canonical(row.get("region_id")), canonical(row["instance_id"])) for row in rows}


def _rolled_back(client: ArtemisClient, service: str, group: str) -> list[Instance]:
    """The instances that only the rollback of their group keeps out. A share for the group would end that."""
    rows, _ = _listing(client, {"service": service, "group": group, "health": "pulled-out"})
    return [Instance(**_instance_fields(row)) for row in rows if row.get("only_rolled_back")]


def _instance_fields(row: Mapping[str, Any]) -> dict[str, Any]:
    return {name: row[name] for name in Instance.__struct_fields__ if name in row}


def _listing(
    client: ArtemisClient, filters: Mapping[str, Sequence[str] | None]
) -> tuple[list[dict[str, Any]], int | None]:
    """The rows of all pages of the list of instances, and the revision of the last page."""
    query = {**filters, "limit": "1000"}
    rows = []
    while True:
        reply = client.request("/api/instances", query)
        page = reply.content
        rows += page["instances"]
        if not page.get("next"):
            return rows, reply.revision
        query["after"] = page["next"]


def _text(up: int, service: str, group: str | None) -> str:
    return f"{counted(up, 'instance')} of {service}{'' if group is None else f' in group {group}'} up"


def _uncounted(view: ServiceView, group: str | None, up: int) -> str:
    """Explain why lookups list more instances than were counted."""
    if (listed := len(_serving(view, group))) <= up:
        return ""
    return f"; lookups list {listed}, but the others repeat an address, have the weight or share 0, or are held"
