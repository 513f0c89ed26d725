"""Log entries and the proposals in them, as values and as bytes. Each part defines its own commands.

An encoded entry is a format byte followed by msgpack arrays. Decoding is strict: an unknown format, command or field,
or trailing bytes, raise ``DataDamaged``. A node that skipped them would compute a different state than its peers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Union

import msgspec

from artemis import formats
from artemis.access.actor import Actor
from artemis.deduplication import RequestId
from artemis.errors import DataDamaged
from artemis.parts import PARTS
from artemis.transactions import Transaction

LOG_FORMAT = 14
"""Newest format of log entries that this version reads and writes. ``formats`` has the history."""

OLDEST_LOG_FORMAT = 1

COMMANDS = (*(command for part in PARTS for command in part.commands), Transaction)

if TYPE_CHECKING:
    from artemis.part import Command

    AnyCommand = Command
else:
    AnyCommand = Union[COMMANDS]  # noqa: UP007 (msgspec needs the concrete classes to decode their tags)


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
    actor: Actor | None = None
    """Who made the request. Since format 9."""


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """One log entry: the new value of the lease clock, and any number of proposals in order."""

    clock_ms: int
    proposals: tuple[Proposal, ...] = ()
    format: int = LOG_FORMAT
    at_ms: int = 0
    """Wall clock of the leader, in milliseconds since 1970. Leases never depend on it. 0 before format 4."""
    grace_ms: int = 0
    """How long past its deadline a lease, session or TTL check survives this entry. 0 before format 9."""


class _Body(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """An entry as it is encoded after its format byte."""

    clock_ms: int
    proposals: tuple[Proposal, ...]
    at_ms: int = 0
    grace_ms: int = 0


_encoder = msgspec.msgpack.Encoder()
_body_decoder = msgspec.msgpack.Decoder(_Body)


def encode_proposal(proposal: Proposal) -> bytes:
    """Encode a proposal as msgpack. A missing actor or address is left out: older formats have no such fields."""
    if proposal.actor is not None:
        return _encoder.encode(proposal)
    fields = msgspec.structs.astuple(proposal)
    return _encoder.encode(fields[:-2] if proposal.address is None else fields[:-1])


def encode_entry(
    clock_ms: int,
    encoded_proposals: tuple[bytes, ...] | list[bytes] = (),
    log_format: int = LOG_FORMAT,
    at_ms: int = 0,
    grace_ms: int = 0,
) -> bytes:
    """Encode an entry from encoded proposals, which the leader orders without decoding them."""
    raws = [msgspec.Raw(data) for data in encoded_proposals]
    body = [clock_ms, raws] if log_format < formats.WALL_CLOCK else [clock_ms, raws, at_ms]
    if grace_ms and log_format >= formats.EXPIRY_GRACE:
        body.append(grace_ms)
    return bytes((log_format,)) + _encoder.encode(body)


def decode_entry(data: bytes) -> Entry:
    """Decode an entry. Raises ``DataDamaged``."""
    if not data or not OLDEST_LOG_FORMAT <= data[0] <= LOG_FORMAT:
        found = data[0] if data else "missing"
        raise DataDamaged(f"entry: its format is {found}, this version reads {OLDEST_LOG_FORMAT} to {LOG_FORMAT}")
    try:
        body = _body_decoder.decode(memoryview(data)[1:])
    except (msgspec.DecodeError, ValueError) as exc:
        raise DataDamaged(f"entry: {exc}") from exc
    if body.grace_ms and data[0] < formats.EXPIRY_GRACE:
        raise DataDamaged(f"entry: format {data[0]} has no grace")
    return Entry(body.clock_ms, body.proposals, data[0], body.at_ms, body.grace_ms)
