"""``artemis token``: manages access tokens."""

from __future__ import annotations

import click

from artemis.api.cli.api_client import read, write
from artemis.api.cli.options import CliGroup, service_prefix
from artemis.api.cli.output import show, show_secret, table, time_of, warn
from artemis.auth.tokens import PERMISSIONS


@click.group("token", cls=CliGroup, short_help="Manage access tokens.")
def token() -> None:
    """Create, list and delete the tokens that grant permissions to clients.

    This requires the admin permission. Each node writes an admin token to admin-token in its data_dir.

    Example: artemis token list --token-file data/admin-token
    """


@token.command()
@click.argument("name")
@click.option(
    "--right", type=click.Choice(PERMISSIONS), required=True, help="The permission. Each includes the previous ones."
)
@click.option(
    "--service", "services", type=service_prefix, multiple=True, metavar="PREFIX", help="Services that it may register."
)
@click.option("--days", type=int, help="Days until it expires. [default: no expiry]")
@click.option("--certificate", is_flag=True, help="Identify clients by a certificate for NAME, not by a secret.")
def create(name: str, right: str, services: tuple[str, ...], days: int | None, certificate: bool) -> None:
    """Create a token and print it. It cannot be shown again, and replaces any token with this NAME.

    Example: artemis token create orders --right register --service orders
    """
    body: dict[str, object] = {"id": name, "right": right, "services": services, "certificate": certificate}
    created = write("tokens/create", body if days is None else {**body, "days": days}).content
    if certificate:
        show(created, [])
    else:
        show_secret(created, created["token"])
    for prefix in services:
        if "," in prefix:
            warn(f"{prefix!r} is one prefix. For several, repeat --service.")
    if created.get("existed"):
        warn(f"This replaced the earlier token {name}, which no longer works.")


@token.command("list")
def list_tokens() -> None:
    """List all tokens.

    Example: artemis token list
    """
    result = read("tokens")
    rows = [
        (
            each["id"],
            "certificate" if each["certificate"] else "secret",
            each["right"],
            [f"{prefix}*" for prefix in each["services"]] or "*",
            _day(each.get("ends_at")),
            _day(each.get("used_at")),
        )
        for each in result["tokens"]
    ]
    show(result, table(("NAME", "KIND", "RIGHT", "SERVICES", "ENDS", "USED"), *rows))


@token.command()
@click.argument("name")
def delete(name: str) -> None:
    """Delete the token NAME. Clients that use it are denied immediately.

    Example: artemis token delete orders
    """
    reply = write("tokens/delete", {"id": name})
    existed = reply.content.get("existed", True)  # nodes before 0.3.0 do not say
    text = f"deleted token {name}" if existed else f"there is no token {name}; see artemis token list"
    show({"id": name, "existed": existed, "revision": reply.revision}, [text])


def _day(at_ms: int | None) -> str | None:
    return (time_of(at_ms) or "").partition("T")[0]
