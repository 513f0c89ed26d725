"""``artemis bridge``. ``artemis.api.programs.bridge`` does the work, and is imported late to keep --help fast."""

from __future__ import annotations

import logging
import os
import re
from typing import TYPE_CHECKING, Any

import click

from artemis.api.programs.cli.api_client import servers
from artemis.api.programs.cli.options import FILE, CliCommand, not_blank, seconds, seconds_or_zero
from artemis.api.programs.cli.output import EXIT_NO, EXIT_UNAVAILABLE, CommandError, hint, printable, show, warn
from artemis.api.programs.cli.target import target
from artemis.api.programs.repeatable_options import repeatable_option
from artemis.common.text_files import env_file_warning
from artemis.model import canonical

if TYPE_CHECKING:
    from artemis.api.programs.bridge.bridge import Bridge, Report
    from artemis.api.programs.bridge.settings import Settings, Status

KINDS = ("eureka", "consul", "artemis")
TTL_S_MIN, TTL_S_MAX = 3, 86_400


def _name(text: str) -> str:
    if not re.fullmatch(r"[a-z0-9](?:[-a-z0-9]{0,38}[a-z0-9])?", text):
        raise click.BadParameter(f"must have 1 to 40 lower-case letters, digits and inner '-', not {text!r}")
    return text


def _ttl_s(text: str) -> int:
    if not TTL_S_MIN <= (ttl_s := seconds(text)) <= TTL_S_MAX:
        raise click.BadParameter(f"must be {TTL_S_MIN}s to 1d, not {text!r}")
    return round(ttl_s)


@click.command(cls=CliCommand, context_settings={"show_default": True})
@click.argument("kind", type=click.Choice(KINDS))
@click.argument("urls", metavar="URL[,URL...]", nargs=-1, required=True)
@click.option(
    "--direction",
    type=click.Choice(["both", "in", "out"]),
    default="both",
    help="in copies only into Artemis, out only into the old registry.",
)
@repeatable_option(
    "--service", type=not_blank, metavar="PATTERN", help="Copy only matching services, such as 'shop-*'."
)
@repeatable_option("--keys", metavar="PREFIX", help="Also copy the Consul keys with this prefix.")
@repeatable_option(
    "--leave-keys", metavar="PREFIX", help="With --check: the Consul keys with this prefix stay behind. '' means all."
)
@click.option(
    "--name",
    type=_name,
    metavar="NAME",
    help="Name of this bridge, which marks its copies and names its lock. [default: the kind]",
)
@click.option(
    "--region", type=not_blank, metavar="NAME", help="Region for copied instances that have none. [default: the node's]"
)
@click.option("--interval", type=seconds, default="1s", metavar="TIME", help="How often to read the old registry.")
@click.option(
    "--ttl", type=_ttl_s, default="120s", metavar="TIME", help="Lease TTL of the copies in Artemis and Eureka."
)
@click.option(
    "--settle",
    type=seconds_or_zero,
    metavar="TIME",
    help="How long copies of missing instances stay after a registry may have lost data."
    " [default: depends on the registry]",
)
@click.option("--dry-run", is_flag=True, help="Print the writes of one pass, and exit.")
@click.option(
    "--check", is_flag=True, help="Compare both registries. Exit with 0 if every instance has moved to Artemis."
)
@click.option("--clean", is_flag=True, help="Remove the copies of this bridge, and exit.")
@click.option("--old-token-file", type=FILE, metavar="PATH", help="File with a bearer token for the old registry.")
@click.option("--old-user", metavar="NAME", help="User for basic authentication at the old registry.")
@click.option(
    "--old-password-file",
    type=FILE,
    metavar="PATH",
    help="File with that user's password. Or set ARTEMIS_OLD_PASSWORD.",
)
@click.option("--old-cacert", type=FILE, metavar="PATH", help="CA of the old registry's certificates.")
@click.option("--old-cert", type=FILE, metavar="PATH", help="Client certificate for the old registry.")
@click.option("--old-key", type=FILE, metavar="PATH", help="Key of --old-cert, if it is in a separate file.")
@click.option("--probe-listen", metavar="HOST:PORT", help="Serve /livez, /readyz and /metrics here.")
@click.option(
    "--log-level", type=click.Choice(["debug", "info", "warning", "error"]), default="info", help="Log level."
)
@click.option("--log-format", type=click.Choice(["text", "json"]), default="text", help="Log format.")
def bridge(**given: Any) -> int:
    """Copy instances between Artemis and an old registry in both directions, while applications move one at a time.

    The kind 'artemis' is the Java or the Rust server. Give the URLs of all nodes of the old registry.

    Example: artemis bridge eureka http://old-1:8761/eureka,http://old-2:8761/eureka --dry-run
    """
    import asyncio

    from artemis.api.programs.bridge.adapter import SourceError
    from artemis.api.server.logs import configure as configure_logging

    if given["dry_run"] + given["check"] + given["clean"] > 1:
        raise click.UsageError("give only one of --dry-run, --check and --clean")
    if given["dry_run"] or given["check"] or given["clean"]:
        logging.getLogger("artemis").addHandler(logging.NullHandler())  # the command's output lists the problems
    else:
        configure_logging(given["log_level"], given["log_format"])
        logging.getLogger("httpx").setLevel(logging.WARNING)
    try:
        return asyncio.run(_run(given))
    except SourceError as exc:
        raise CommandError(f"cannot use the old registry: {exc}", EXIT_UNAVAILABLE) from exc


def _settings(given: dict[str, Any]) -> Settings:
    from artemis.api.programs.bridge.settings import Settings

    if given["interval"] < 0.01:
        raise click.UsageError("--interval must be at least 10ms")
    if given["keys"] and (given["kind"] != "consul" or given["direction"] == "out"):
        raise click.UsageError("--keys copies from Consul, so it requires the kind consul and the direction in or both")
    if given["leave_keys"] and given["kind"] != "consul":
        raise click.UsageError("--leave-keys requires the kind consul")
    return Settings(
        name=given["name"] or given["kind"],
        directions=("in", "out") if given["direction"] == "both" else (given["direction"],),
        services=tuple(canonical(each.strip()) for patterns in given["service"] for each in patterns.split(",")),
        key_prefixes=tuple(dict.fromkeys(given["keys"])),
        left_key_prefixes=tuple(given["leave_keys"]),
        region=given["region"],
        interval_s=given["interval"],
        ttl_s=given["ttl"],
        settle_s=given["settle"],
    )


def _check_password_variable(*, is_logging: bool) -> None:
    warning = env_file_warning("ARTEMIS_OLD_PASSWORD", os.environ.get("ARTEMIS_OLD_PASSWORD", ""))
    if warning and is_logging:
        logging.getLogger(__name__).warning("%s", warning)
    elif warning:
        warn(warning)


async def _run(given: dict[str, Any]) -> int:
    from artemis.api.programs.bridge.connections import OldCredentials, old_registry, open_bridge, serve
    from artemis.api.programs.bridge.settings import Status
    from artemis.api.programs.mirror.connections import artemis_client, listen_address
    from artemis.client.base import access_token_of

    settings, common = _settings(given), target()
    try:
        probe_address = None if given["probe_listen"] is None else listen_address(given["probe_listen"])
    except click.BadParameter as exc:
        raise click.UsageError(f"--probe-listen {exc.message}") from exc
    if given["old_user"] is not None and given["old_password_file"] is None:
        _check_password_variable(is_logging=not (given["dry_run"] or given["check"] or given["clean"]))
    http = old_registry(given["urls"], OldCredentials(*(given[f"old_{name}"] for name in OldCredentials._fields)))
    client = artemis_client(
        servers(),
        settings.region,
        token_file=common.token_file,
        cacert=common.cacert,
        cert=common.cert,
        key=common.key,
        headers=common.headers,
        reads_token_variable=common.reads_token_variable,
    )
    status = Status(settings)
    async with open_bridge(given["kind"], settings, client, http, status) as opened:
        opened.on_wait = lambda wait_s: hint(f"Waiting {wait_s:g} s, until the old registry has refreshed its cache.")
        if given["check"]:
            return _show_report(await opened.check())
        if given["dry_run"]:
            return await _dry_run(opened, status)
        if given["clean"]:
            count_in, count_out = await opened.clean()
            text = f"Removed {count_in} copies from Artemis, and {count_out} from the old registry."
            show({"removed_in": count_in, "removed_out": count_out}, [text])
            return 0
        status.logger.info("bridging to %s as %r", ", ".join(http.urls), settings.name)
        if warning := access_token_of(client).expiry_warning():
            status.logger.warning("%s", warning)
        await serve(opened, status, probe_address)
    return 0


async def _dry_run(opened: Bridge, status: Status) -> int:
    writes: list[str] = []
    await opened.dry_run(writes.append)
    if not writes and not status.describe() and await opened.wait_for_cache():
        await opened.dry_run(writes.append)
    problems = status.describe()
    show({"writes": writes, "problems": problems}, map(printable, [*writes, *problems] or ["Both sides agree."]))
    for text in await opened.leftovers():
        warn(text)
    return 0 if status.is_ready else EXIT_NO


def _show_report(report: Report) -> int:
    originals, differences = sorted(report.originals.items()), sorted(report.differences.items())
    lines = [f"registers at the old registry: {key} {address}".rstrip() for key, address in originals]
    lines += [f"differs: {key}: {why}" for key, why in differences]
    lines += [f"blocks: {each}" for each in report.blockers] + [f"note: {each}" for each in report.notes]
    if report.can_switch_off:
        lines.append("No instance registers at the old registry. Switch it off once no caller reads from it.")
    elif report.has_moved:
        count, example = len(report.other_services), report.other_services[0]
        lines.append(
            f"The selected services have moved. {count} others still need the old registry, such as {example}."
        )
    elif not originals:
        lines.append("The old registry lists no instance, but may still be needed: see the lines with 'blocks'.")
    else:
        services = {key.service_id for key in report.originals}
        lines.append(f"The old registry is still needed. Instances: {len(originals)}, services: {len(services)}.")
    content = {
        "can_switch_off": report.can_switch_off,
        "instances": [{**key._asdict(), "address": address} for key, address in originals],
        "differences": [{**key._asdict(), "difference": why} for key, why in differences],
        "blockers": report.blockers,
        "notes": report.notes,
        "other_services": report.other_services,
    }
    show(content, map(printable, lines))
    return 0 if report.has_moved else EXIT_NO
