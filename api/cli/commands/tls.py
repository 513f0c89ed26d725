"""``artemis tls``: issues certificates for clusters that have no CA of their own."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click

from artemis.api.cli.extras import require_extra
from artemis.api.cli.options import CliGroup
from artemis.api.cli.output import EXIT_USAGE, CommandError, show
from artemis.api.file_reading import read_file
from artemis.api.repeatable_options import repeatable_option
from artemis.api.service.endpoints import parse_host
from artemis.text_files import PEM_BYTES_MAX

if TYPE_CHECKING:
    from artemis.api.cli.authority import CertificateAuthority

MEMBER = """\
# Start this member in this directory: artemis-node --config member.toml
node_id = "{node_id}"
listen = "{listen}"
advertise = "https://{listen}"
raft_listen = "{raft}"
data_dir = "data"

tls_cert_file = "cert.pem"
tls_key_file = "key.pem"
tls_ca_file = "ca.pem"
tls_members = "require"
access = "enforce"

# The audit log has a JSON line for each change and each refusal. "-" is standard output, which systemd sends to the
# journal. For a file that the node rotates, give a path: under the systemd unit, /var/log/artemis/audit.log.
{audit}

# The networks that HTTP, TCP and gRPC health checks may probe. Without any, such checks are refused.
{check_networks}

{peers}
"""
"""Template of ``member.toml``. It has no ``[peers]`` header, below which an appended setting would become a peer."""

STAGGER_DAYS = 21
"""Days between the expiries of the members' certificates, so that a forgotten renewal does not cost the quorum."""

REPLACED = "replaced.pem"
"""The earlier certificates of a name. They stay valid until they expire, so ``revoke`` needs them."""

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
def init(directory: Path, members: tuple[str, ...], check_networks: tuple[str, ...]) -> None:
    """Create a CA, and the certificate and settings of each member.

    The member listens for clients at HOST:PORT, and for other members at PORT + 1000. The first member's certificate
    expires after one year, and each further one three weeks after the previous one.

    Example: artemis tls init cluster n1=10.0.0.1:8443 n2=10.0.0.2:8443 n3=10.0.0.3:8443 --check-networks 10.0.0.0/8
    """
    require_extra("server", "tls init")
    from artemis.api.cli.authority import CertificateAuthority
    from artemis.api.config.addresses import NAME, NAME_RULE, RAFT_PORT_OFFSET, Address
    from artemis.api.config.sources import DEFAULT_AUDIT_LINE

    clients: dict[str, Address] = {}
    links: dict[str, Address] = {}
    for member in members:
        node_id, _, address = member.partition("=")
        if not re.fullmatch(NAME, node_id):
            raise click.UsageError(f"{member}: must be ID=HOST:PORT, with an ID of {NAME_RULE}")
        if node_id in clients:
            raise click.UsageError(f"{member}: another member has this ID")
        try:
            clients[node_id] = Address(address)
            links[node_id] = clients[node_id].with_port(clients[node_id].port + RAFT_PORT_OFFSET)
        except ValueError as exc:
            raise click.UsageError(f"{member}: must be ID=HOST:PORT, with a PORT up to 64535") from exc
    networks = _networks(check_networks)
    networks_line = f'check_networks = "{networks}"' if networks else '# check_networks = "10.0.0.0/8"'
    authority = CertificateAuthority.create("Artemis")
    _write(directory / "ca-key.pem", authority.issued.key)
    _write(directory / "ca.pem", authority.issued.certificate)
    peers = "\n".join(f'peers."{node_id}" = "{address}"' for node_id, address in links.items())
    for position, (node_id, listen) in enumerate(clients.items()):
        settings = MEMBER.format(
            audit=DEFAULT_AUDIT_LINE,
            node_id=node_id,
            listen=listen,
            raft=links[node_id],
            peers=peers,
            check_networks=networks_line,
        )
        _issue(directory, node_id, (listen.host,), days=365 + position * STAGGER_DAYS)
        _write(directory / node_id / "member.toml", settings.encode())
    first_id, first_address = next(iter(clients.items()))
    lines = [
        f"Copy each directory in {directory} to its machine, and start artemis-node --config member.toml there.",
        f"Then create a token for yourself, in the directory of {first_id}:",
        f"  artemis token create operator --right admin --server https://{first_address} --cacert ca.pem"
        " --token-file data/admin-token",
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

    DIRECTORY was created by init. For a member, NAME is its node id and HOST its address.

    Example: artemis tls issue cluster n1 10.0.0.1
    """
    require_extra("server", "tls issue")
    if wrong := [host for host in hosts if parse_host(host.removeprefix("*.")) is None]:
        raise click.UsageError(f"HOST must be one name or IP address, without a port, not {wrong[0]!r}")
    _issue(directory, name, hosts, days)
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
    path = directory / "crl.pem"
    with _load_ca(directory) as authority:
        certificate = read_file(directory / name / "cert.pem")
        revoked = authority.revoke(certificate, _read_optional(path), _read_optional(directory / name / REPLACED))
    _write(path, revoked, overwrite=True)
    text = f"Revoked {directory / name / 'cert.pem'}, and any earlier certificates in {directory / name / REPLACED}."
    show({"file": str(path)}, [text, f"Copy {path} to each member, for its setting tls_crl_file."])


def _issue(directory: Path, name: str, hosts: tuple[str, ...], days: int) -> None:
    if Path(name).name != name or name in ("", ".."):
        raise click.UsageError(f"{name!r}: must be a name for a directory in {directory}, without a slash")
    target = directory / name
    with _load_ca(directory) as authority:
        issued = authority.issue(name, hosts, days)
        trusted = read_file(directory / "ca.pem")  # may list a second CA during a rotation
        former = _read_optional(target / "cert.pem")
        replaced = _read_optional(target / REPLACED) + former
    if former:
        _write(target / REPLACED, replaced, overwrite=True)
    _write(target / "ca.pem", trusted, overwrite=True)
    _write(target / "key.pem", issued.key, overwrite=True)
    _write(target / "cert.pem", issued.certificate, overwrite=True)


@contextmanager
def _load_ca(directory: Path) -> Iterator[CertificateAuthority]:
    """Yield the CA that ``init`` created, and turn errors while using it into a ``CommandError``."""
    from artemis.api.cli.authority import CertificateAuthority, KeyPair

    try:
        yield CertificateAuthority.load(KeyPair(read_file(directory / "ca.pem"), read_file(directory / "ca-key.pem")))
    except OSError as exc:
        raise CommandError(f"{exc.filename}: {exc.strerror}; artemis tls creates it", EXIT_USAGE) from exc
    except ValueError as exc:
        raise CommandError(f"{directory}: {exc}", EXIT_USAGE) from exc


def _read_optional(path: Path) -> bytes:
    return read_file(path, PEM_BYTES_MAX) if path.exists() else b""


def _write(path: Path, content: bytes, *, overwrite: bool = False) -> None:
    """Write a file that only its owner can read."""
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        flags = os.O_CREAT | os.O_WRONLY | (os.O_TRUNC if overwrite else os.O_EXCL)
        with open(os.open(path, flags, 0o600), "wb") as file:
            file.write(content)
    except OSError as exc:
        raise CommandError(f"{path}: {exc.strerror}", EXIT_USAGE) from exc
