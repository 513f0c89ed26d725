"""``artemis tls``: issues certificates for clusters that have no CA of their own."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import click

from artemis.api.common.endpoints import parse_host
from artemis.api.programs.cli.extras import require_extra
from artemis.api.programs.cli.options import CliGroup
from artemis.api.programs.cli.output import show
from artemis.api.programs.repeatable_options import repeatable_option

_DIRECTORY = click.Path(path_type=Path, file_okay=False)


@click.group("tls", cls=CliGroup, short_help="Issue certificates for a cluster.")
def tls() -> None:
    """Issue certificates if you have no certificate authority (CA). They are valid for one year, and the CA for ten.

    Keep DIRECTORY/ca-key.pem on a protected machine: anyone who has it can join the cluster.

    Example: artemis tls init cluster n1=10.0.0.1:8443 n2=10.0.0.2:8443 n3=10.0.0.3:8443
    """


@tls.command()
@click.argument("directory", type=_DIRECTORY)
@click.argument("members", metavar="ID=HOST:PORT…", nargs=-1, required=True)
@repeatable_option(
    "--check-networks",
    metavar="NETWORK,…",
    help="Networks that health checks may probe, such as 10.0.0.0/8. [default: none, so such checks are refused]",
)
@click.option("--backup-dir", metavar="PATH", help="Make each member save a backup there every six hours.")
@click.option("--cluster-name", metavar="NAME", help="Name of the cluster, as in its backups. [default: artemis]")
@click.option(
    "--raft-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="Port at which the members connect to each other. [default: each member's PORT + 1000]",
)
def init(
    directory: Path,
    members: tuple[str, ...],
    check_networks: tuple[str, ...],
    backup_dir: str | None,
    cluster_name: str | None,
    raft_port: int | None,
) -> None:
    """Create a CA, and a directory for each member with its certificate, its settings and the command install.

    Clients reach the member at HOST:PORT. If HOST is a name, it listens on all addresses of its machine. The first
    member's certificate expires after one year, and each further one three weeks after the previous one.

    Example: artemis tls init cluster n1=10.0.0.1:8443 n2=10.0.0.2:8443 n3=10.0.0.3:8443 --check-networks 10.0.0.0/8
    """
    require_extra("server", "tls init")
    from artemis.api.config.addresses import NAME, NAME_RULE, RAFT_PORT_OFFSET, Address
    from artemis.api.programs.cli.directories import cluster

    clients: dict[str, Address] = {}
    peers: dict[str, Address] = {}
    for member in members:
        node_id, _, address = member.partition("=")
        if not re.fullmatch(NAME, node_id):
            raise click.UsageError(f"{member}: must be ID=HOST:PORT, with an ID of {NAME_RULE}")
        if node_id in clients:
            raise click.UsageError(f"{member}: another member has this ID")
        try:
            clients[node_id] = Address(address)
            peers[node_id] = clients[node_id].with_port(raft_port or clients[node_id].port + RAFT_PORT_OFFSET)
        except ValueError as exc:
            port_max = 65535 if raft_port else 65535 - RAFT_PORT_OFFSET
            raise click.UsageError(f"{member}: must be ID=HOST:PORT, with a PORT up to {port_max}") from exc
    if taken := set(clients.values()) & set(peers.values()):
        raise click.UsageError(f"{min(taken)} would serve both clients and members: choose other ports")
    if cluster_name is not None and not re.fullmatch(NAME, cluster_name):
        raise click.BadParameter(f"must be {NAME_RULE}", param_hint="--cluster-name")
    if backup_dir is not None and not (backup_dir.startswith("/") and backup_dir.isprintable()):
        raise click.BadParameter("must be an absolute path on the members' machines", param_hint="--backup-dir")
    networks = _networks(check_networks)
    shared = {"cluster_name": cluster_name, "check_networks": networks or None, "backup_dir": backup_dir}
    cluster.create(directory, clients, peers, shared)
    first_id, first_address = next(iter(clients.items()))
    flags = ", the first time with --bootstrap" if len(clients) == 1 else ""
    lines = [
        f"Copy each directory in {directory} to its machine, and run sudo ./install in it.",
        f"Then create a token for yourself, as root on the machine of {first_id}:",
        f"  artemis token create operator --right admin --server {shlex.quote(f'https://{first_address}')}"
        " --cacert /etc/artemis/ca.pem --token-file /var/lib/artemis/admin-token",
        f"Without systemd, start artemis-node --config member.toml{flags}. Its token is in data/admin-token.",
    ]
    if not networks:
        lines.append("HTTP, TCP and gRPC health checks are refused until you set check_networks in each member.toml.")
    show({"directories": [str(directory / node_id) for node_id in clients]}, lines)


def _networks(given: tuple[str, ...]) -> str:
    """Validate the values of ``--check-networks`` as a node would, and return them as one list with commas."""
    from artemis.api.config.table import format_value, settings

    try:
        return format_value(settings()["check_networks"].read(list(given), is_text=True))
    except ValueError as exc:
        raise click.BadParameter(str(exc), param_hint="--check-networks") from exc


@tls.command()
@click.argument("directory", type=_DIRECTORY)
@click.argument("name")
@click.argument("hosts", metavar="[HOST]…", nargs=-1)
@click.option("--days", type=click.IntRange(1, 3650), default=365, show_default=True, help="Days until it expires.")
def issue(directory: Path, name: str, hosts: tuple[str, ...], days: int) -> None:
    """Issue a certificate in DIRECTORY/NAME for a client, or renew a member's.

    DIRECTORY was created by init. For a member, NAME is its node id. Without HOST, the certificate keeps the names and
    addresses of the one that it replaces. A member's always has the host that it advertises.

    Example: artemis tls issue cluster n1
    """
    require_extra("server", "tls issue")
    from artemis.api.programs.cli.directories import certificates, cluster, files

    if Path(name).name != name or name in ("", ".."):
        raise click.UsageError(f"{name!r}: must be a name for a directory in {directory}, without a slash")
    if wrong := [host for host in hosts if parse_host(host.removeprefix("*.")) is None]:
        raise click.UsageError(f"HOST must be one name or IP address, without a port, not {wrong[0]!r}")
    wanted = [*(hosts or certificates.current_hosts(directory, name)), *cluster.advertised_hosts(directory, name)]
    issued = certificates.issue(directory, name, wanted, days)
    for path, content in issued.items():
        files.write(path, content)
    show({"directories": [str(directory / name)]}, [f"{directory / name}: cert.pem and key.pem are new"])


@tls.command()
@click.argument("directory", type=_DIRECTORY)
@click.argument("name")
def revoke(directory: Path, name: str) -> None:
    """Add the certificate in DIRECTORY/NAME, and those that it has replaced, to the revocation list DIRECTORY/crl.pem.

    Nodes reject them once their setting tls_crl_file points to a copy of the list.

    Example: artemis tls revoke cluster orders
    """
    require_extra("server", "tls revoke")
    from artemis.api.programs.cli.directories import certificates

    path, target = certificates.revoke(directory, name), directory / name
    text = f"Revoked {target / 'cert.pem'}, and any earlier certificates in {target / certificates.REPLACED}."
    show({"file": str(path)}, [text, f"Copy {path} to each member, for its setting tls_crl_file."])
