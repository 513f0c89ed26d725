"""``artemis issuer``: manages the identity providers whose JWTs the cluster accepts."""

from __future__ import annotations

from pathlib import Path

import click
import orjson

from artemis.api.programs.cli.api_client import REQUEST_ID, allow_long_requests, read, write
from artemis.api.programs.cli.options import FILE, CliGroup, not_blank
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError, hint, show, table, time_of, warn
from artemis.api.programs.cli.removals import notice_of
from artemis.api.programs.cli.streams import read_option_file
from artemis.api.programs.repeatable_options import repeatable_option
from artemis.common.text_files import parse_token


@click.group("issuer", cls=CliGroup, short_help="Accept JWTs: company login, pods and CI jobs.")
def issuer() -> None:
    """Manage the identity providers whose JWTs the cluster accepts in place of a secret.

    An issuer grants nothing by itself; see artemis token create --issuer. This requires the admin permission.

    Example: artemis issuer list
    """


@issuer.command()
@click.argument("name")
@click.option(
    "--url",
    required=True,
    metavar="URL",
    help="The iss claim of the JWTs. Members discover the issuer's keys at this URL.",
)
@repeatable_option(
    "--audience",
    "audiences",
    type=not_blank,
    required=True,
    metavar="NAME",
    help="An accepted value of the aud claim. A JWT must have at least one.",
)
@click.option("--name-claim", default="sub", metavar="CLAIM", help="The claim that names the caller. [default: sub]")
@click.option("--ca-file", type=FILE, metavar="PATH", help="CA of the provider's certificate. [default: the system's]")
@click.option(
    "--bearer-file",
    type=FILE,
    metavar="PATH",
    help="Bearer token with which members fetch the keys. The cluster stores it.",
)
@click.option("--jwks-url", metavar="URL", help="Fetch the keys here, without discovery.")
@click.option("--jwks-file", type=FILE, metavar="PATH", help="Fixed public keys, as a JWKS. Nothing is fetched.")
@click.option(
    "--force",
    is_flag=True,
    help="Allow another URL or name claim, or fewer audiences, or take over the tokens of a removed issuer NAME.",
)
def add(ca_file: Path | None, bearer_file: Path | None, jwks_file: Path | None, force: bool, **body: object) -> None:
    """Add the issuer NAME, or replace its keys and their source. It is refused unless its keys can be loaded.

    Example: artemis issuer add corp --url https://login.example --audience artemis --name-claim email
    """
    from artemis.client.connection.tokens import jwt_expiry_s

    if jwks_file is not None and (ca_file or bearer_file or body["jwks_url"]):
        raise CommandError("--jwks-file cannot be combined with --jwks-url, --ca-file or --bearer-file", EXIT_USAGE)
    bearer = None if bearer_file is None else read_option_file("--bearer-file", bearer_file, parse_token)
    body["bearer"] = bearer
    if ca_file is not None:
        body["ca"] = read_option_file("--ca-file", ca_file, str)
    if jwks_file is not None:
        body["jwks"] = read_option_file("--jwks-file", jwks_file, _parse_jwks)
    with notice_of("issuers", str(body["name"])) as notice:
        allow_long_requests()  # the node waits for the provider
        result = write("issuers/add", {**body, "force": force}).content
    added = result["issuer"]
    verb = "replaced" if result["existed"] else "added"
    options = f"audience: {', '.join(added['audiences'])}; name claim: {added['name_claim']}"
    show(result, [f"{verb} issuer {added['name']}; {options}; signing keys: {len(added['key_ids'])}"])
    if result["tokens"]:
        hint(f"Its JWTs can match these tokens: {', '.join(result['tokens'])}")
    else:
        hint(
            f"Grant permissions with: artemis token create NAME --issuer {added['name']} --claim CLAIM=VALUE --right …"
        )
    if (expiry_s := jwt_expiry_s(bearer)) is not None:
        warn(f"The token in --bearer-file expires at {time_of(int(expiry_s * 1000))}. Later keys cannot be fetched.")
    notice.report_if_defined()


@issuer.command("list")
def list_issuers() -> None:
    """List all issuers and the ids of their keys. artemis status reports keys that cannot be refreshed.

    Example: artemis issuer list
    """
    result = read("issuers")
    rows = [
        (
            each["name"],
            each["url"],
            each["audiences"],
            each["name_claim"],
            "fixed" if each["fixed_keys"] else "fetched",
            time_of(each.get("keys_changed_at")),
            each["key_ids"],
        )
        for each in result["issuers"]
    ]
    show(result, table(("NAME", "URL", "AUDIENCE", "NAME_CLAIM", "KEYS", "CHANGED", "KEY_IDS"), *rows))


@issuer.command()
@click.argument("name")
@REQUEST_ID
def remove(name: str, request_id: str | None) -> None:
    """Remove the issuer NAME. Its JWTs are refused immediately. Exits with 1 if there is no such issuer.

    Example: artemis issuer remove corp
    """
    with notice_of("issuers", name) as notice:
        result = write("issuers/remove", {"name": name}, request_id).content
    if not result["existed"]:
        raise CommandError(
            f"there is no issuer {name}, so no access was revoked; see artemis issuer list", code="not-found"
        )
    show(result, [f"removed issuer {name}"])
    if result["tokens"]:
        hint(f"These tokens stay, but match no JWT now: {', '.join(result['tokens'])}")
    notice.report()


def _parse_jwks(text: str) -> object:
    try:
        document = orjson.loads(text)
    except ValueError:
        document = None
    if not isinstance(document, dict):
        raise ValueError('is not a JSON Web Key Set, which has the form {"keys": [{"kty": …}]}')
    return document
