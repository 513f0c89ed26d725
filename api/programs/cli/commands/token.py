"""``artemis token`` and ``artemis whoami``: manage and show access tokens."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click

from artemis.access.tokens import PERMISSIONS
from artemis.api.programs.cli.api_client import REQUEST_ID, read, write
from artemis.api.programs.cli.options import (
    CliCommand,
    CliGroup,
    combine,
    force_fields,
    granted_prefix,
    seconds_or_zero,
)
from artemis.api.programs.cli.output import (
    EXIT_USAGE,
    CommandError,
    cluster_suffix,
    hint,
    printable,
    show,
    table,
    time_of,
    warn,
)
from artemis.api.programs.cli.removals import notice_of
from artemis.api.programs.cli.secret_output import OUTPUT, secret_output
from artemis.api.programs.cli.streams import STANDARD
from artemis.api.programs.repeatable_options import repeatable_option

Row = Mapping[str, Any]
LISTS = {
    "service": "services",
    "exact-service": "exact_services",
    "read-service": "read_services",
    "read-keys": "read_keys",
    "write-keys": "write_keys",
    "locks": "locks",
}
"""The options that limit a token, and their fields in the API."""


@click.group("token", cls=CliGroup, short_help="Manage access tokens.")
def token() -> None:
    """Create, change and delete the tokens that grant permissions to clients.

    This requires the admin permission. Each node writes an admin token to admin-token in its data_dir.

    Example: artemis token list --token-file data/admin-token
    """


def _service(text: str) -> str:
    if text == "*":
        raise click.BadParameter("must be a prefix; a token without --service and --exact-service covers all services")
    return granted_prefix(text, "--exact-service")


def _exact_service(text: str) -> str:
    if text.endswith("*"):
        raise click.BadParameter("must be a whole id; for a prefix, use --service")
    return text


def _read_service(text: str) -> str:
    if text == "*":
        raise click.BadParameter("must be a prefix; a token without this option reads all services")
    return granted_prefix(text)


def _overlap(text: str) -> float:
    overlap_s = seconds_or_zero(text)
    if overlap_s and text[-1].isdigit():  # 24 seconds in place of 24 hours would be an outage
        raise click.BadParameter(f"needs a unit, such as {text}h")
    return overlap_s


def _claim(text: str) -> dict[str, str]:
    name, _, value = text.partition("=")
    if not name or not value:
        raise click.BadParameter(f"must be NAME=VALUE, such as groups=shop, not {text!r}")
    return {"name": name, "value": value}


_TOKEN_FIELDS = combine(
    click.option(
        "--right",
        type=click.Choice(("none", *PERMISSIONS)),
        help="The permission for services. Each includes the previous ones.",
    ),
    repeatable_option(
        "--service",
        "services",
        type=_service,
        metavar="PREFIX",
        help="Let the token register or operate only the services with this prefix. Every PREFIX must end in one"
        " of / - _ . : or in *.",
    ),
    repeatable_option(
        "--exact-service",
        "exact_services",
        type=_exact_service,
        metavar="SERVICE",
        help="Like --service, with a whole id: pay does not cover payroll.",
    ),
    repeatable_option(
        "--read-service",
        "read_services",
        type=_read_service,
        metavar="PREFIX",
        help="Limit reads to services with this prefix, plus those of --service and --exact-service. DNS and"
        " anonymous_read are not limited.",
    ),
    repeatable_option(
        "--read-keys", type=granted_prefix, metavar="PREFIX", help="Keys that the token may read; * for all."
    ),
    repeatable_option(
        "--write-keys", type=granted_prefix, metavar="PREFIX", help="Keys that the token may read and write."
    ),
    repeatable_option("--locks", type=granted_prefix, metavar="PREFIX", help="Locks that the token may hold."),
    click.option("--days", type=int, help="Days from now until the token expires."),
    click.option("--issuer", metavar="NAME", help="Identify clients by a JWT of this issuer, not by a secret."),
    repeatable_option(
        "--claim",
        "claims",
        type=_claim,
        metavar="NAME=VALUE",
        help="A claim that the JWT must have. All given claims are required.",
    ),
)


@token.command()
@click.argument("name")
@_TOKEN_FIELDS
@click.option("--certificate", is_flag=True, help="Identify clients by a certificate for NAME, not by a secret.")
@click.option(
    "--force",
    is_flag=True,
    help="Replace a token with this NAME, which locks out its clients. Also accept a literal , or * in values.",
)
@OUTPUT
@REQUEST_ID
def create(name: str, certificate: bool, force: bool, output: str, request_id: str | None, **options: Any) -> None:
    """Create a token and print its secret, or write that to --output. It cannot be shown again.

    It needs --right, or a prefix of keys or locks. By default it covers all services, and does not expire. To
    change a token that is in use, see update and rotate.

    Example: artemis token create orders --right register --exact-service orders --output orders.token
    """
    fields = _given(options)
    if fields.keys().isdisjoint(("right", "read_keys", "write_keys", "locks")):
        raise CommandError("Missing option '--right'. Choose from: " + ", ".join(PERMISSIONS), EXIT_USAGE)
    body = {"id": name, "right": "none", "certificate": certificate, **force_fields(force, _values(fields)), **fields}
    has_secret = not certificate and "issuer" not in fields
    if output != STANDARD and not has_secret:
        raise CommandError("--output cannot be combined with --certificate or --issuer: there is no secret", EXIT_USAGE)
    with secret_output(output) as deliver:
        with notice_of("tokens", name) as notice:
            created = write("tokens/create", body, request_id).content
        if has_secret:
            deliver(created, created["token"])
        else:
            show(created, [])
    if "issuer" in fields:
        hint(f"Created token {name}. It has no secret: clients send a JWT of {fields['issuer']} in its place.")
    notice.report_if_defined()


@token.command()
@click.argument("name")
@_TOKEN_FIELDS
@repeatable_option(
    "--set-claim",
    "set_claims",
    type=_claim,
    metavar="NAME=VALUE",
    help="Change or add this claim, and keep the others.",
)
@repeatable_option(
    "--unset",
    type=click.Choice((*LISTS, "days")),
    metavar="OPTION",
    help=f"Return an option to its default: {', '.join(LISTS)} or days. By default, a token covers all services and"
    " does not expire.",
)
@click.option("--add", is_flag=True, help="Add to the lists and claims. A list that covers everything stays so.")
@click.option(
    "--force",
    is_flag=True,
    help="Allow dropping a claim, or replacing entries of a list. Also accept a literal , or * in values.",
)
def update(name: str, unset: tuple[str, ...], add: bool, force: bool, **options: Any) -> None:
    """Change the token NAME. Its secret stays, and so do the leases, locks and watches that it still permits.

    Without --add, each option replaces all its earlier values. Other options stay as they are. An update is refused
    if it drops a claim, or if one list would both gain and lose access. To change one claim, use --set-claim.

    Example: artemis token update shop --add --service cart-
    """
    fields = _given(options)
    if "claims" in fields and "set_claims" in fields:
        raise CommandError("--set-claim cannot be combined with --claim, which replaces all claims", EXIT_USAGE)
    unset_fields = {option: LISTS.get(option, option) for option in unset}
    for option, field in unset_fields.items():
        if field in fields:
            raise CommandError(f"--unset {option} cannot be combined with --{option}", EXIT_USAGE)
    if not fields and not unset:
        raise CommandError("name at least one option to change; see artemis token update --help", EXIT_USAGE)
    body = {"id": name, **force_fields(force, _values(fields)), **fields}
    result = write("tokens/update", body | _given({"unset": tuple(unset_fields.values()), "add": add or None})).content
    before, after = result["before"], result["after"]
    show(result, _token_table([after]))
    for option, field in LISTS.items():
        dropped = [each for each in before.get(field, ()) if each not in after.get(field, ())]
        if dropped and option not in unset:
            warn(f"The token no longer has --{option} {', '.join(each or '*' for each in dropped)}.")
    had_limit, has_limit = (each["services"] or "exact_services" in each for each in (before, after))
    if had_limit and not has_limit and after["right"] not in ("none", "read"):
        warn("The token may now change all services.")
    if "set" in result:
        warn(f"The set {result['set']} defines this token. Change its files too, or their next apply undoes this.")


@token.command()
@click.argument("name")
@click.option(
    "--overlap",
    type=_overlap,
    default="24h",
    metavar="TIME",
    help="How long earlier secrets still work; 0 if one has leaked. [default: 24h]",
)
@click.option("--days", type=int, help="Days from now until the token expires. [default: unchanged]")
@OUTPUT
def rotate(name: str, overlap: float, days: int | None, output: str) -> None:
    """Give the token NAME a new secret. Clients that change to it keep their leases and locks.

    Example: artemis token rotate shop --overlap 24h --output shop.token
    """
    body = _given({"id": name, "overlap_ms": round(overlap * 1000), "days": days})
    with secret_output(output) as deliver:
        result = write("tokens/rotate", body).content
        deliver(result, result["token"])
    if "overlap_ends_at" in result:
        hint(f"The previous secret works until {time_of(result['overlap_ends_at'])}.")
    else:
        hint("The previous secret no longer works.")
    if result.get("ends_at") and days is None:
        warn(f"The token still expires at {time_of(result['ends_at'])}. See artemis token update --days.")


@token.command("list")
@click.option("--creators", is_flag=True, help="Also show who created each token, and last updated or rotated it.")
def list_tokens(creators: bool) -> None:
    """List all tokens.

    Example: artemis token list
    """
    result = read("tokens")
    show(result, _token_table(result["tokens"], creators=creators))


@token.command()
@click.argument("name")
@REQUEST_ID
def delete(name: str, request_id: str | None) -> None:
    """Delete the token NAME. Clients that use it are denied immediately. Exits with 1 if there is no such token.

    Example: artemis token delete orders
    """
    with notice_of("tokens", name) as notice:
        reply = write("tokens/delete", {"id": name}, request_id)
    if not reply.content["existed"]:
        raise CommandError(
            f"there is no token {name}, so no access was revoked; see artemis token list", code="not-found"
        )
    show({"id": name, "existed": True, "revision": reply.revision}, [f"deleted token {name}"])
    notice.report()


@click.command(cls=CliCommand)
def whoami() -> None:
    """Show who you are to the cluster, and what your tokens permit.

    Example: artemis whoami --token-file shop.token
    """
    result = read("whoami")
    tokens = result["tokens"]
    if "subject" in result:
        caller = f"{printable(result['subject'])}, with a JWT of {result['issuer']}"
    elif tokens:
        caller = f"token {tokens[0]['id']}"
    else:
        caller = f"no token; the address {result['address']} has the permission {result['right']}"
    if "ends_at" in result:
        caller += f", until {time_of(result['ends_at'])}"
    caller += cluster_suffix(result.get("cluster"))
    claims = [(each["name"], each["value"]) for each in result.get("claims", ())]
    claim_lines = table(("CLAIM", "VALUE"), *claims) if claims else ()
    show(result, [caller, *(_token_table(tokens) if tokens else claim_lines)])
    if "subject" in result and not tokens:
        warn("The claims of this JWT match no token, so it has no permission.")
    if result["access"] != "enforce":
        hint(f"This node has access = {result['access']}, so it enforces only the admin permission.")


def _given(options: Row) -> dict[str, Any]:
    """The options that have a value."""
    return {field: value for field, value in options.items() if value not in (None, ())}


def _values(fields: Row) -> Iterator[str]:
    for field in LISTS.values():
        yield from fields.get(field, ())
    for field in ("claims", "set_claims"):
        yield from (claim["value"] for claim in fields.get(field, ()))


def _token_table(tokens: Sequence[Row], *, creators: bool = False) -> Iterator[str]:
    """Scripts rely on the first six columns. The others appear if any token has a value for them."""
    details = list(map(_details, tokens))
    columns = [name for name in _details({}) if any(each[name] for each in details)]
    if not creators:  # these columns are rarely empty, so they would change the output that scripts parse
        columns = [name for name in columns if name not in ("CREATED", "CREATED_BY", "UPDATED_BY", "ROTATED_BY")]
    rows = []
    for each, detail in zip(tokens, details, strict=True):
        kind = "certificate" if each["certificate"] else "secret"
        services = [*_starred(each["services"]), *each.get("exact_services", ())]
        rows.append(
            (
                each["id"],
                "jwt" if "issuer" in each else kind,
                each["right"],
                services or ("" if "read_services" in each else "*"),
                _day(each.get("ends_at")),
                _day(each.get("used_at")),
                *(detail[name] for name in columns),
            )
        )
    return table(("NAME", "KIND", "RIGHT", "SERVICES", "ENDS", "USED", *columns), *rows)


def _details(token: Row) -> dict[str, object]:
    return {
        "READ_KEYS": _starred(token.get("read_keys", ())),
        "WRITE_KEYS": _starred(token.get("write_keys", ())),
        "LOCKS": _starred(token.get("locks", ())),
        "READ_SERVICES": _starred(token.get("read_services", ())),
        "ISSUER": token.get("issuer"),
        "CLAIMS": [f"{claim['name']}={claim['value']}" for claim in token.get("claims", ())],
        "OVERLAP_ENDS": time_of(token.get("overlap_ends_at")),
        "CREATED": _day(token.get("created_at")),
        "CREATED_BY": _actor(token.get("created_by")),
        "UPDATED_BY": _actor(token.get("updated_by")),
        "ROTATED_BY": _actor(token.get("rotated_by")),
    }


def _actor(actor: Mapping[str, str] | None) -> str | None:
    return None if actor is None else actor.get("subject") or actor["token"]


def _starred(prefixes: Sequence[str]) -> list[str]:
    return [f"{prefix}*" for prefix in prefixes]


def _day(at_ms: int | None) -> str | None:
    return (time_of(at_ms) or "").partition("T")[0]
