"""``artemis lost`` and ``dismiss``."""

from __future__ import annotations

import click

from artemis.api.common.times import duration
from artemis.api.programs.cli.api_client import read, write
from artemis.api.programs.cli.options import CliCommand, single_option
from artemis.api.programs.cli.output import CommandError, printable, show, table, time_of, warn
from artemis.model import canonical

BATCH_SIZE = 100
"""The most services that one request may dismiss."""


@click.command(cls=CliCommand, short_help="List the services that lost all instances.")
@click.argument("text", default="")
@single_option("--team", metavar="TEAM", help="Only the services of this team; - for those without a team.")
@click.option("--interrupted", is_flag=True, help="Instead, list the services whose last serving instance has failed.")
def lost(text: str, team: str | None, interrupted: bool) -> None:
    """List the services that have lost all their instances. TEXT filters them by name.

    LIVED is the time from the service's first registration to its last sign of life; the longest-lived come first. PEAK
    is the most instances that it had.

    Example: artemis lost pay
    """
    result = read("lost-services", text=text, team=team, interrupted="true" if interrupted else None, limit=1000)
    rows = [
        (
            row["service_id"],
            duration(row["lifetime_ms"]),
            row["peak_instances"],
            row["because"],
            time_of(row["at"]),
            row["instance_id"],
        )
        for row in result["services"]
    ]
    show(result, table(("SERVICE", "LIVED", "PEAK", "CAUSE", "TIME", "LAST INSTANCE"), *rows))


@click.command(cls=CliCommand, short_help="Declare that the outage of a service is expected.")
@click.argument("services", metavar="[SERVICE]...", nargs=-1)
@single_option("--prefix", metavar="TEXT", strict=True, help="All services that begin with TEXT and have an outage.")
def dismiss(services: tuple[str, ...], prefix: str | None) -> None:
    """Dismiss the ongoing outage of each SERVICE, for example because the service is retired.

    Its finding and its page end, unless an instance is still failing or down. The outage stays listed, as dismissed. If
    the service returns and fails again, it is reported again.

    Example: artemis dismiss --prefix batch-
    """
    if bool(services) == bool(prefix):
        raise click.UsageError("give either SERVICE or --prefix")
    wanted = list(map(canonical, services))
    dismissed: list[str] = []
    if prefix:
        dismissed += write("lost-services/dismiss", {"prefix": prefix}).content["dismissed"]
    for start in range(0, len(wanted), BATCH_SIZE):
        reply = write("lost-services/dismiss", {"service_ids": wanted[start : start + BATCH_SIZE]})
        dismissed += reply.content["dismissed"]
    if not dismissed:
        raise CommandError("no such service has an outage to dismiss; see artemis outages --ongoing", code="not-found")
    show({"dismissed": dismissed}, [printable(f"dismissed the outage of {name}") for name in dismissed])
    for name in sorted(set(wanted) - set(dismissed)):
        warn(f"{name!r} has no outage to dismiss.")
