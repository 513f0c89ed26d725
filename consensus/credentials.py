"""What two nodes tell each other about their identity, and the rule that decides whether they may talk.

Names and addresses do not identify a node: a cluster can be bootstrapped again under the same names, and a name can be
removed and added again. So a cluster has a random id, and each name has an *incarnation* number, which increases
whenever its member is removed or replaced (``members.ClusterIdentity``).

The cluster id is stored in a log entry. A member may lack that entry, or hold a version that a later leader overwrites.
So the entry also lists each member's journal id, the random id of its data directory. Until a member has the entry, it
is recognised by its journal id.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec


class Credentials(msgspec.Struct, frozen=True, array_like=True, tag=25):
    """The sender's identity and what it knows of the receiver's. Sent in the handshake, and again when it changes."""

    cluster_id: bytes = b""
    """Empty while the sender's log has no cluster id."""
    committed: bool = False
    """The sender knows that the entry with ``cluster_id`` is committed."""
    journal_id: bytes = b""
    admitted: bool = True
    """False while the sender waits to bootstrap or join a cluster."""
    incarnation: int = 0
    receiver_journal_id: bytes = b""
    """The receiver's journal id when the cluster got its id. Empty if it was no member then."""
    receiver_incarnation: int = 0
    """Incarnations of the receiver's name below this number were removed."""
    bootstraps_alone: bool = False
    """With an empty data directory, the sender's settings would bootstrap a cluster of one."""
    receiver_left_before_id: bool = False
    """The receiver's name was removed before the cluster got its id, so only the name can identify it."""


UNKNOWN: Final = Credentials()
"""Stands in for the credentials of a node that has not presented any yet."""

Rejection = Literal["foreign", "removed"]


def rejection(ours: Credentials, theirs: Credentials) -> Rejection | None:
    """Return why the node that presents ``theirs`` must be rejected, or None if it may connect."""
    if _is_foreign(ours, theirs):
        return "foreign"
    if theirs.admitted and theirs.incarnation < ours.receiver_incarnation:
        return "removed"
    return None


def _is_foreign(one: Credentials, other: Credentials) -> bool:
    if one.cluster_id == other.cluster_id:
        return False
    if one.committed and other.committed:
        return True
    if _recognises(one, other) or _recognises(other, one):
        return False
    if one.cluster_id and other.cluster_id:
        return True
    # An uncommitted id may still be truncated, so it must not lock out a member that joined under another leader.
    identified, anonymous = (one, other) if one.cluster_id else (other, one)
    return identified.committed and anonymous.admitted and not identified.receiver_left_before_id


def _recognises(sender: Credentials, receiver: Credentials) -> bool:
    return bool(sender.receiver_journal_id) and sender.receiver_journal_id == receiver.journal_id
