"""The CA in a cluster's directory, and the certificates that it has issued. Raises ``CommandError``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from artemis.api.programs.cli.authority import CertificateAuthority, KeyPair, hosts_of
from artemis.api.programs.cli.directories.files import read, read_optional, write
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError

REPLACED = "replaced.pem"
"""The earlier certificates of a name. They stay valid until they expire, so ``revoke`` needs them."""


def create_ca(directory: Path) -> None:
    """Create a CA, unless the directory has one or a part of one."""
    if not (directory / "ca-key.pem").exists() and not (directory / "ca.pem").exists():
        issued = CertificateAuthority.create("Artemis").issued
        write(directory / "ca-key.pem", issued.key)
        try:
            write(directory / "ca.pem", issued.certificate)
        except BaseException:
            (directory / "ca-key.pem").unlink()  # it has signed nothing, and would block a repetition
            raise


@contextmanager
def _load_ca(directory: Path) -> Iterator[CertificateAuthority]:
    """Yield the CA, and turn errors while using it into a ``CommandError``."""
    try:
        own = KeyPair(read(directory / "ca.pem"), read(directory / "ca-key.pem"))
    except CommandError as exc:
        raise CommandError(f"{exc}; artemis tls init creates it", EXIT_USAGE) from exc
    try:
        yield CertificateAuthority.load(own)
    except ValueError as exc:
        raise CommandError(f"{directory}: {exc}", EXIT_USAGE) from exc


def current_hosts(directory: Path, name: str) -> list[str]:
    """Return the names and addresses in the certificate of ``name``, or none if there is no certificate."""
    path = directory / name / "cert.pem"
    try:
        return hosts_of(read(path)) if path.exists() else []
    except ValueError as exc:
        raise CommandError(f"{path}: {exc}", EXIT_USAGE) from exc


def issue(directory: Path, name: str, hosts: Iterable[str], days: int = 365) -> dict[Path, bytes]:
    """Return the files for a new certificate of ``name``, in the order in which to write them."""
    target = directory / name
    with _load_ca(directory) as authority:
        issued = authority.issue(name, hosts, days)
    files = {}
    if former := read_optional(target / "cert.pem"):
        files[target / REPLACED] = read_optional(target / REPLACED) + former
    files[target / "ca.pem"] = read(directory / "ca.pem")  # may list a second CA during a rotation
    files[target / "key.pem"] = issued.key
    files[target / "cert.pem"] = issued.certificate
    return files


def revoke(directory: Path, name: str) -> Path:
    """Add all certificates of ``name`` to the revocation list, and return its path."""
    path, target = directory / "crl.pem", directory / name
    with _load_ca(directory) as authority:
        write(path, authority.revoke(read(target / "cert.pem"), read_optional(path), read_optional(target / REPLACED)))
    return path
