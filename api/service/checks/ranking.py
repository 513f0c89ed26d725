"""Which members probe a health check. Every member computes the same result from the replicated state."""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b

from artemis.checks.table import Check


def is_healthy(check: Check) -> bool:
    """Whether the check's last confirmed result is that the instance responds."""
    return check.verdict in ("passing", "warning")


def ranked_probers(check: Check, probers: Iterable[str]) -> list[str]:
    """Order ``probers`` by rendezvous hashing, so that when a member leaves only its own checks move.

    Members whose failure report another member has contradicted (``check.doubted``) come last.
    """
    doubt = {member: position for position, member in enumerate(check.doubted, 1)}

    def rank(member: str) -> tuple[int, bytes]:
        return doubt.get(member, 0), blake2b(f"{check.id}/{member}".encode(), digest_size=8).digest()

    return sorted(probers, key=rank)


def active_probers(check: Check, probers: Iterable[str]) -> list[str]:
    """The members that probe ``check`` now.

    The first-ranked member always probes. The second joins while the check is unhealthy or has an unconfirmed failure.
    So one member with a broken route can neither hide an instance nor keep it hidden.
    """
    if not check.definition.is_probed:
        return []
    return ranked_probers(check, probers)[: 1 if is_healthy(check) and check.suspect is None else 2]
