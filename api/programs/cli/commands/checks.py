"""``artemis checks`` and ``artemis checks run``, and the options with which other commands ask for checks."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any, get_args

import click

from artemis.api.programs.cli.api_client import connect_to, read, timeout_s
from artemis.api.programs.cli.commands.completion import instance_names, service_names
from artemis.api.programs.cli.commands.services import fail_not_found
from artemis.api.programs.cli.options import (
    CliCommand,
    CliGroup,
    combine,
    seconds,
    single_option,
    warn_about_environment,
)
from artemis.api.programs.cli.output import EXIT_NO, CommandError, hint, show, table, time_of
from artemis.api.programs.repeatable_options import repeatable_option
from artemis.errors import ArtemisError
from artemis.model import Verdict

if TYPE_CHECKING:
    from artemis.client import ArtemisClient

Row = Mapping[str, Any]

check_options = combine(
    repeatable_option(
        "--check",
        metavar="TYPE[=TARGET]",
        help="A health check: http[=PATH or URL], tcp[=HOST:PORT], grpc[=[HOST:PORT][/SERVICE]] or ttl=TIME.",
    ),
    click.option("--check-interval", metavar="TIME", type=seconds, help="Time between probes. [default: 10s]"),
    click.option(
        "--remove-after",
        metavar="TIME",
        type=seconds,
        help="Unregister the instance once a check has failed for this long.",
    ),
)
"""The options that ask for checks, for ``check_fields``."""


def check_fields(given: Mapping[str, Any], instance_url: str) -> list[dict[str, Any]]:
    """Build checks in the API's format from ``check_options``. Raises ``UsageError``."""
    found = [_check_of(text, instance_url) for text in given["check"]]
    probed = [check for check in found if check["type"] != "ttl"]
    for option, field, targets in ("check_interval", "interval_ms", probed), ("remove_after", "remove_after_ms", found):
        if given[option] is None:
            continue
        if not targets:
            raise click.UsageError(f"--{option.replace('_', '-')} requires a --check to which it applies")
        for check in targets:
            check[field] = round(given[option] * 1000)
    return found


def _check_of(text: str, instance_url: str) -> dict[str, Any]:
    kind, _, target = text.partition("=")
    if kind == "http":
        return {"type": kind, "url": target or (instance_url if instance_url.lower().startswith("http") else "/")}
    if kind == "tcp":
        return {"type": kind, "address": target or None}
    if kind == "grpc":
        address, _, service = target.partition("/")
        return {"type": kind, "address": address or None, "service": service or None}
    if kind != "ttl":
        raise click.BadParameter("must begin with http, tcp, grpc or ttl", param_hint="--check")
    try:
        return {"type": kind, "ttl_ms": round(seconds(target) * 1000)}
    except (ValueError, click.BadParameter) as exc:
        raise click.BadParameter("ttl requires a time, such as ttl=30s", param_hint="--check") from exc


class _ListByDefault(CliGroup):
    """A group whose arguments go to ``list`` unless the first one names a command."""

    ignore_unknown_options = True

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        return super().resolve_command(ctx, args if args[0] in self.commands else ["list", *args])


@click.group(cls=_ListByDefault, invoke_without_command=True, short_help="List or run health checks.")
@click.pass_context
def checks(context: click.Context) -> None:
    """List health checks, or probe an instance now. The default command is list.

    Example: artemis checks orders
    """
    if context.invoked_subcommand is None:
        warn_about_environment(context)
        context.invoke(list_checks)


@checks.command("list", cls=CliCommand, short_help="List checks and their verdicts.")
@click.argument("service", default="", shell_complete=service_names)
@click.argument("instance", default="", shell_complete=instance_names)
@single_option("--verdict", type=click.Choice(get_args(Verdict)), help="Only checks with this verdict.")
def list_checks(service: str, instance: str, verdict: str | None) -> None:
    """List the checks of an INSTANCE of SERVICE, of a whole SERVICE, or all.

    PROBERS are the members that probe a check now.

    Example: artemis checks list --verdict failing
    """
    result = read("checks", service=service or None, instance=instance or None, verdict=verdict)
    if service and not result["checks"]:
        _require_registered(service, instance)
    rows = [
        (row["service_id"], row["instance_id"], _label(row), row["verdict"], time_of(row["since"]), *_details(row))
        for row in result["checks"]
    ]
    show(result, table(("SERVICE", "INSTANCE", "CHECK", "VERDICT", "SINCE", "PROBERS", "REASON"), *rows))
    if result["truncated"]:
        hint("There are more. Name a SERVICE or a --verdict.")


def _label(row: Row) -> str:
    return f"{row['type']} {row['target'] or row.get('name', '')}".rstrip()


def _details(row: Row) -> tuple[object, str]:
    suspected = f"suspected by {row['suspected_by']}" if "suspected_by" in row else ""
    return row["probers"], row["summary"] or suspected


def _require_registered(service: str, instance: str) -> None:
    if not read("instances", service=service, instance=instance or None, limit=1000)["instances"]:
        fail_not_found(service, instance or "-")


@checks.command("run", cls=CliCommand, short_help="Probe an instance from every member.")
@click.argument("service", shell_complete=service_names)
@click.argument("instance", shell_complete=instance_names)
def run_checks(service: str, instance: str) -> int:
    """Have every member probe an INSTANCE of SERVICE now, without changing any verdict.

    The exit code is 1 if a probe fails or a member cannot probe.

    Example: artemis checks run database db-1
    """
    probed = [row for row in read("checks", service=service, instance=instance)["checks"] if "timeout_ms" in row]
    if not probed:
        _require_registered(service, instance)
        raise CommandError(f"{instance!r} has no HTTP, TCP or gRPC check", code="not-found")
    wait_s = timeout_s() + max(row["timeout_ms"] for row in probed) / 1000
    members = read("status/report")["members"]
    urls = {member["node_id"]: member["url"] for member in members if member["url"]}
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        clients = [stack.enter_context(connect_to(url, wait_s)) for url in urls.values()]
        outcomes = dict(zip(urls, pool.map(partial(_probe, service, instance), clients), strict=True))
    if not any(isinstance(outcome, list) for outcome in outcomes.values()):
        errors = (each for each in outcomes.values() if isinstance(each, ArtemisError))
        raise next(errors, CommandError("no member has announced its address yet"))
    results: list[Row] = []
    for node_id, outcome in outcomes.items():
        if isinstance(outcome, list):
            results += [{"node_id": node_id, **row} for row in outcome]
        else:
            results.append({"node_id": node_id, "result": "unknown", "summary": outcome.message})
    rows = [(row["node_id"], _label(row) if "type" in row else None, row["result"], row["summary"]) for row in results]
    show({"results": results}, table(("MEMBER", "CHECK", "RESULT", "REASON"), *rows))
    return 0 if all(row["result"] in ("pass", "warn") for row in results) else EXIT_NO


def _probe(service: str, instance: str, client: ArtemisClient) -> list[Row] | ArtemisError:
    try:
        body = {"service_id": service, "instance_id": instance}
        return list(client.request("/api/checks/run", body=body, changes=False).content["results"])
    except ArtemisError as exc:
        return exc
