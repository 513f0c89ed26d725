"""``artemis host``: gives hosts that call Consul's agent API a node name and metadata."""

from __future__ import annotations

import click

from artemis.api.common.text import counted
from artemis.api.programs.cli.api_client import read, write
from artemis.api.programs.cli.options import CliGroup, not_blank, single_option
from artemis.api.programs.cli.output import hint, printable, show, table, warn
from artemis.api.programs.repeatable_options import repeatable_option


@click.group("host", cls=CliGroup, short_help="Give hosts their Consul node names and metadata.")
def host() -> None:
    """Manage the Consul nodes that represent hosts. An undeclared host's node is named after its address.

    A change requires the operate permission for all services.

    Example: artemis host list
    """


def _entry(text: str) -> tuple[str, str]:
    key, separator, value = text.partition("=")
    if not key or not separator:
        raise click.BadParameter(f"must be KEY=VALUE, not {text!r}")
    return key, value


@host.command()
@click.argument("name", type=not_blank)
@single_option(
    "--address",
    metavar="IP",
    strict=True,
    help="Source address of the host's requests. [default: the Consul node's address]",
)
@repeatable_option(
    "--meta",
    metavar="KEY=VALUE",
    type=_entry,
    help="Replace the node's metadata with these entries.",
)
def declare(name: str, address: str | None, meta: tuple[tuple[str, str], ...]) -> None:
    """Bind the Consul node NAME to the host at --address, and create the node if necessary.

    Services that the host registers through the agent API then belong to this node. Its existing services move there at
    their next registration.

    Example: artemis host declare db-host-1 --address 10.0.0.2 --meta rack=r7
    """
    if len(dict(meta)) < len(set(meta)):
        raise click.UsageError("--meta has different values for one key")
    result = write("hosts/declare", {"name": name, "address": address, "metadata": dict(meta) or None}).content
    row = result.get("host")
    if row is None:
        show(result, [printable(f"declared {name}, but it has been undeclared since")])
        return
    show(result, [printable(f"declared {row['name']} as the host {row['address']}")])
    if row["unmoved"]:
        hint(f"Not on this node yet: {counted(row['unmoved'], 'service')}. Each moves when it registers again.")
    if former := result.get("former_address"):
        warn(
            f"the services and checks that {former} has on this node now count as those of {row['address']}. If that is"
            f" another running host, register them again there"
        )


@host.command("list")
def list_hosts() -> None:
    """List the declared hosts. UNMOVED counts a host's services that stay on another node until they register again.

    Example: artemis host list
    """
    result = read("hosts")
    rows = [
        (row["name"], row["address"], row["unmoved"], [f"{key}={value}" for key, value in row["metadata"].items()])
        for row in result["hosts"]
    ]
    show(result, table(("NAME", "ADDRESS", "UNMOVED", "META"), *rows))


@host.command()
@click.argument("name", type=not_blank)
def undeclare(name: str) -> None:
    """Unbind the Consul node NAME from its host. The node stays in the catalog.

    The host's services leave the node at their next registration.

    Example: artemis host undeclare db-host-1
    """
    show(write("hosts/undeclare", {"name": name}).content, [printable(f"undeclared {name}; the node stays")])


@host.command("end-maintenance")
@click.argument("name", type=not_blank)
def end_maintenance(name: str) -> None:
    """End the maintenance mode of the host with this Consul node name or address, whether or not it is declared.

    It does what `consul maint -disable` does on that host.

    Example: artemis host end-maintenance db-host-1
    """
    show(write("hosts/end-maintenance", {"name": name}).content, [printable(f"ended the maintenance mode of {name}")])
