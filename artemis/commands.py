"""Log entries and the commands in them, as values and as bytes.

An encoded entry is a format byte and msgpack arrays. Decoding is strict: an unknown format, command or field and
trailing bytes raise ``DataDamaged``. Two nodes that read one entry differently would end up with different states.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from artemis.auth.tokens import Token
from artemis.errors import DataDamaged
from artemis.leases.protection import ProtectionSettings
from artemis.management.edits import Edit
from artemis.management.model import Author, LogBounds
from artemis.model import Instance, InstanceKey, Member

LOG_FORMAT = 6
"""Newest format of log entries, and their first byte.

- 1, 2: conditions were added.
- 3: the registry has a quota, only leases that were renewed count for protection, and remembered outcomes of requests
  are bounded in size.
- 4: there are tokens and a management plane. Entries say the time of day, and changes when and why they happened and
  from which address.
- 5: operations on very many instances take several entries (``management.sweep``), as do many that end together.
- 6: the quota and the limit of the management plane apply to the result of a command. The first entry after a
  restore moves revisions and lease ids. Not released yet.

A leader uses a format only when all members read it. The first entry in a new format changes the rules on every node at
the same index (``RegistryState.log_format``), so members of different versions can run side by side.
"""

OLDEST_LOG_FORMAT = 1
LOG_FORMAT_0_1 = 2
"""Log format of version 0.1.0, whose rules apply until an entry of a newer format."""


class Registration(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """An instance to register, and the time to live of its lease in milliseconds."""

    instance: Instance
    ttl_ms: int


class Condition(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The revision and epoch that an instance must have, or the command skips it. Other instances are not affected.

    0 means that the instance must not exist. None is not compared. ``position`` is the index of the instance or key in
    its command. If two conditions have the same position, the last one counts.
    """

    position: int
    revision: int | None = None
    epoch: int | None = None
    """The lease id of the record."""


class Register(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=1):
    """Register instances with new leases, all at the same log entry. An instance replaces the one with its key."""

    items: tuple[Registration, ...]
    conditions: tuple[Condition, ...] = ()


class Renew(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=2):
    """Restart leases, by lease id where the sender knows it (cheaper) and by key elsewhere. Conditions are on keys."""

    lease_ids: tuple[int, ...] = ()
    keys: tuple[InstanceKey, ...] = ()
    conditions: tuple[Condition, ...] = ()


class Unregister(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=3):
    """Remove instances and their leases."""

    keys: tuple[InstanceKey, ...]
    conditions: tuple[Condition, ...] = ()


class Announce(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=4):
    """Store the HTTP address of a member. Does not change the revision."""

    member: Member


class SetProtection(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=5):
    """Store settings that must be the same on all nodes. The last command wins. Does not change the revision."""

    protection: ProtectionSettings


class Quota(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    array_like=True,
    gc=False,
    forbid_unknown_fields=True,
    rename=lambda name: f"quota_{name}",
):
    """Limits of the registry. Replicated, because all nodes must refuse the same registrations.

    Sizes are those of encoded instances; in memory, each instance takes about 0.4 kB more. Each field is a setting of
    the node as well, as in ``artemis.leases.protection.ProtectionSettings``.
    """

    instances: Annotated[
        int,
        Meta(ge=1, le=10_000_000),
        "Maximum number of instances. At a quota, new instances are refused; renewals and removals go on. The cluster"
        " uses the quotas of the member that started last.",
    ] = 500_000
    bytes: Annotated[int, Meta(ge=1, le=1 << 40), "Maximum size of all instances."] = 256 * 1024 * 1024
    instance_bytes: Annotated[int, Meta(ge=1, le=1 << 24), "Maximum size of one instance."] = 64 * 1024


class SetQuota(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=6):
    """Store the quota of the registry. Since format 3. Does not change the revision."""

    quota: Quota


class Manage(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=7):
    """Change the management plane (``artemis.management``). Since format 4. All edits take effect, or none."""

    edits: tuple[Edit, ...]
    by: Author


class SetRetention(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=8):
    """Store the bounds of the operation log. Since format 4. Does not change the revision."""

    bounds: LogBounds


class PutToken(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=9):
    """Store a token. It replaces the one with its id. Since format 4. Does not change the revision."""

    token: Token


class DeleteToken(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=10):
    """Delete a token, if it exists. Since format 4. Does not change the revision."""

    token_id: str


class UseTokens(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=11):
    """Store when tokens were last used, except those that are gone. Since format 4. Does not change the revision."""

    token_ids: tuple[str, ...]
    at_ms: int


Command = (
    Register
    | Renew
    | Unregister
    | Announce
    | SetProtection
    | SetQuota
    | Manage
    | SetRetention
    | PutToken
    | DeleteToken
    | UseTokens
)
ClusterSetting = SetProtection | SetQuota | SetRetention

FORMAT_OF: dict[type[Command], int] = {
    SetQuota: 3,
    Manage: 4,
    SetRetention: 4,
    PutToken: 4,
    DeleteToken: 4,
    UseTokens: 4,
}
"""The log format in which a command appeared, for those that not all members may know."""


class RequestId(NamedTuple):
    """The id that a client gave a write, so that any node recognises a retry."""

    id: str
    fingerprint: bytes
    """An 8-byte hash of the request. It differs if the client uses the id for another request."""


class Proposal(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A command with the identity by which it is applied exactly once.

    ``origin`` is the node that accepted it, ``incarnation`` grows with every start of that node, and ``seq`` counts the
    proposals of one start. ``expires_at_ms`` is on the lease clock.
    """

    origin: str
    incarnation: int
    seq: int
    request: RequestId | None
    expires_at_ms: int
    command: Command
    address: str | None = None
    """IP address of the client, for the history. Since format 4."""


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """One log entry: the new value of the lease clock in milliseconds, and proposals in order (possibly none)."""

    clock_ms: int
    proposals: tuple[Proposal, ...] = ()
    format: int = LOG_FORMAT
    """Not encoded as a field: it is the first byte."""
    at_ms: int = 0
    """Wall clock of the leader that appended it, in milliseconds since 1970. Only for display. 0 before format 4."""


class _Body(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """An entry as it is encoded after its format."""

    clock_ms: int
    proposals: tuple[Proposal, ...]
    at_ms: int = 0


_encoder = msgspec.msgpack.Encoder()
_body_decoder = msgspec.msgpack.Decoder(_Body)


def encode_proposal(proposal: Proposal) -> bytes:
    """The proposal as msgpack. Without an address it is readable for members that do not know format 4."""
    return _encoder.encode(proposal if proposal.address is not None else msgspec.structs.astuple(proposal)[:-1])


def encode_entry(
    clock_ms: int, encoded_proposals: tuple[bytes, ...] | list[bytes] = (), log_format: int = LOG_FORMAT, at_ms: int = 0
) -> bytes:
    """An entry of encoded proposals. The leader orders proposals without decoding them."""
    raws = [msgspec.Raw(data) for data in encoded_proposals]
    body = [clock_ms, raws] if log_format < 4 else [clock_ms, raws, at_ms]
    return bytes((log_format,)) + _encoder.encode(body)


def decode_entry(data: bytes) -> Entry:
    """The entry in ``data``. Raises ``DataDamaged``."""
    if not data or not OLDEST_LOG_FORMAT <= data[0] <= LOG_FORMAT:
        found = data[0] if data else "missing"
        raise DataDamaged(f"entry: its format is {found}, this version reads {OLDEST_LOG_FORMAT} to {LOG_FORMAT}")
    try:
        body = _body_decoder.decode(memoryview(data)[1:])
        return Entry(body.clock_ms, body.proposals, data[0], body.at_ms)
    except (msgspec.DecodeError, ValueError) as exc:
        raise DataDamaged(f"entry: {exc}") from exc
