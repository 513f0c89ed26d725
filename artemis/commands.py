"""Log entries and the proposals in them, as values and as bytes. Each part defines its own commands.

An encoded entry is a format byte followed by msgpack arrays. Decoding is strict: an unknown format, command or field,
or trailing bytes, raise ``DataDamaged``. A node that skipped them would compute a different state than its peers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Union

import msgspec

from artemis.catalog.commands import SetQuota
from artemis.coordination.commands import SetCoordinationQuota
from artemis.deduplication import RequestId
from artemis.errors import DataDamaged
from artemis.leases.part import SetProtection
from artemis.management.edits import SetRetention
from artemis.nodes.model import SetMemberMeta
from artemis.parts import PARTS
from artemis.transactions import Transaction

LOG_FORMAT = 8
"""Newest format of log entries, and their first byte.

- 1, 2: instances and conditions. Version 0.1.0 writes 2.
- 3: the quota. Only leases that were renewed count for protection. Cached outcomes are bounded in size.
- 4: tokens and the management plane. Entries carry the wall clock, and changes their cause and client address.
- 5: pull-outs of very many instances take several entries (``management.sweep``), as do many that expire together.
- 6: the quota and the limit of the management plane apply to the result of a command. The first entry after a
  restore moves revisions and lease ids. Health checks, permanent instances and native registrations.
  Pull-outs of a zone of all services, and of machines by the host of a URL (``management.model.wide_targets_of``).
  Imports, export tokens and failover. Version 0.3.0 writes 6.
- 7: written by version 0.4.0.
  Transactions. Consul's nodes are a part, and impose their verdict on their instances (``artemis.nodes``).
  Pull-outs match a missing region with that of the members, and cover the workers of an id (``ALIASES_FORMAT``).
  ``RenewGroups``. The quota of one instance applies to its native registration separately.
  A registration restarts the time until a failing check removes its instance. Export tokens with two secrets.
  Imported instances carry their exporter's marks ``held`` and ``warning``.
  Sessions, locks, primaries and keys, whose events draw revisions that belong to no service.
  Consul's verbs on keys, lock-delay, sessions that depend on checks, and the node metadata of members.
  ``operate`` tokens that are limited to services.
  The objects that each set of ``artemis apply`` owns.
- 8: written by version 0.5.0.
  Overloaded members hold leases and TTL checks. A session ends when its TTL check expires, even if that is held.
  A held primary gives way to a living instance. After a restore, locks are blocked even if the backup has no session.
  ``UpdateSet``: the objects that sets of ``artemis apply`` share, and the fields that came from variables.
  Consul's verbs write a copy of the bridge even if that does not change its value (``keys.model.RECEIPTS``).

A leader uses a format only when all members read it. The first entry in a new format changes the rules on every node at
the same index (``State.log_format``), so members of different versions can run side by side.
"""

OLDEST_LOG_FORMAT = 1

COMMANDS = (*(command for part in PARTS for command in part.commands), Transaction)

if TYPE_CHECKING:
    from artemis.part import Command

    AnyCommand = Command
else:
    AnyCommand = Union[COMMANDS]  # noqa: UP007 (msgspec needs the concrete classes to decode their tags)

ClusterSetting = SetProtection | SetQuota | SetCoordinationQuota | SetRetention | SetMemberMeta
"""Commands that store a setting which all members must know."""


class Proposal(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A command with the identity by which it is applied exactly once."""

    origin: str
    """The node that accepted the command."""
    incarnation: int
    """Grows with every start of that node."""
    seq: int
    """Counts the proposals of one incarnation."""
    request: RequestId | None
    expires_at_ms: int
    """Deadline on the lease clock."""
    command: AnyCommand
    address: str | None = None
    """IP address of the client, for the history. Since format 4."""


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """One log entry: the new value of the lease clock, and any number of proposals in order."""

    clock_ms: int
    proposals: tuple[Proposal, ...] = ()
    format: int = LOG_FORMAT
    at_ms: int = 0
    """Wall clock of the leader, in milliseconds since 1970. Leases never depend on it. 0 before format 4."""


class _Body(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """An entry as it is encoded after its format byte."""

    clock_ms: int
    proposals: tuple[Proposal, ...]
    at_ms: int = 0


_encoder = msgspec.msgpack.Encoder()
_body_decoder = msgspec.msgpack.Decoder(_Body)


def encode_proposal(proposal: Proposal) -> bytes:
    """Encode a proposal as msgpack. A missing address is left out, because format 2 has no such field."""
    return _encoder.encode(proposal if proposal.address is not None else msgspec.structs.astuple(proposal)[:-1])


def encode_entry(
    clock_ms: int, encoded_proposals: tuple[bytes, ...] | list[bytes] = (), log_format: int = LOG_FORMAT, at_ms: int = 0
) -> bytes:
    """Encode an entry from encoded proposals, which the leader orders without decoding them."""
    raws = [msgspec.Raw(data) for data in encoded_proposals]
    body = [clock_ms, raws] if log_format < 4 else [clock_ms, raws, at_ms]
    return bytes((log_format,)) + _encoder.encode(body)


def decode_entry(data: bytes) -> Entry:
    """Decode an entry. Raises ``DataDamaged``."""
    if not data or not OLDEST_LOG_FORMAT <= data[0] <= LOG_FORMAT:
        found = data[0] if data else "missing"
        raise DataDamaged(f"entry: its format is {found}, this version reads {OLDEST_LOG_FORMAT} to {LOG_FORMAT}")
    try:
        body = _body_decoder.decode(memoryview(data)[1:])
        return Entry(body.clock_ms, body.proposals, data[0], body.at_ms)
    except (msgspec.DecodeError, ValueError) as exc:
        raise DataDamaged(f"entry: {exc}") from exc
