"""The issuers whose JWTs the cluster accepts.

Their public keys are replicated, so every node verifies a JWT by itself: without a quorum, and while the identity
provider is down.
"""

from __future__ import annotations

from collections.abc import Mapping
from zlib import crc32

import msgspec
from msgspec.structs import replace

from artemis.outcomes import RefusalReason, Refused, Stored
from artemis.part import Command, Ledger, Part, Plan, Section, SectionReader, State

ISSUERS_MAX = 100


class SigningKey(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A public key of an issuer."""

    id: str
    """The key id (``kid``), or empty."""
    algorithms: tuple[str, ...]
    jwk: str
    """The public parameters of the key as JSON (RFC 7517)."""


class KeySource(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """How the members fetch the keys of an issuer."""

    jwks_url: str | None = None
    """URL of the key set. If None, it is taken from the issuer's discovery document."""
    ca: str | None = None
    """PEM certificates to trust instead of those of the system."""
    bearer: str | None = None
    """A token for a provider that refuses anonymous callers, as Kubernetes does."""


class Issuer(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """An identity provider, and what its JWTs must contain."""

    name: str
    url: str
    """The exact value of the claim ``iss``."""
    audiences: tuple[str, ...]
    """The claim ``aud`` must have one of these."""
    name_claim: str
    """The claim that names the caller in the history."""
    source: KeySource | None
    """None for fixed keys."""
    keys: tuple[SigningKey, ...]
    keys_at_ms: int = 0
    """When the issuer or its keys were last stored, in milliseconds since 1970."""
    version: int = 0
    """Assigned by the state machine on every change. Never reused, even if the issuer is deleted and added again."""


class PutIssuer(Command, frozen=True, tag=171):
    """Store an issuer, replacing any with the same name."""

    since_format = 9
    issuer: Issuer


class DeleteIssuer(Command, frozen=True, tag=172):
    """Delete an issuer, if it exists. Tokens bound to the issuer are kept, but no longer match any JWT."""

    since_format = 9
    name: str


class SetIssuerKeys(Command, frozen=True, tag=173):
    """Store fetched keys, unless the issuer has changed since the fetch began.

    Keys from an outdated fetch could include a revoked key.
    """

    since_format = 9
    name: str
    version: int
    keys: tuple[SigningKey, ...]


class _IssuerLedger(Ledger):
    """The issuers that a transaction stores. Its deletions make no room for them."""

    def __init__(self) -> None:
        self.names = set[str]()

    def refusal(self, plan: Plan, state: State) -> RefusalReason | None:
        return "quota" if len(self.names.union(state.part(Issuers).by_name)) > ISSUERS_MAX else None


class Issuers(Part):
    """The part that holds the issuers."""

    name = "issuers"
    since_format = 9
    commands = (PutIssuer, DeleteIssuer, SetIssuerKeys)
    steps = (PutIssuer, DeleteIssuer)
    """Only together with an ``UpdateSet`` that names the issuer, which requires ``formats.ACCESS_IN_SETS``."""

    def __init__(self, state: State) -> None:
        self._version = 0
        self._replace_all({})

    def _replace_all(self, by_name: Mapping[str, Issuer]) -> None:
        self.by_name = by_name
        """Never modified. Readers detect a change by the identity of the object."""
        self.checksum = crc32(msgspec.msgpack.encode(list(by_name.values())))

    def execute(self, command: PutIssuer | DeleteIssuer | SetIssuerKeys, state: State) -> Stored | Refused:
        if isinstance(command, SetIssuerKeys):
            former = self.by_name.get(command.name)
            if former is None or former.version != command.version:
                return Refused(state.revision, "conflict")
            command = PutIssuer(replace(former, keys=command.keys))
        is_new = isinstance(command, PutIssuer) and command.issuer.name not in self.by_name
        if is_new and len(self.by_name) >= ISSUERS_MAX:
            return Refused(state.revision, "quota")
        return self.perform(command, state)

    def plan(self, step: PutIssuer | DeleteIssuer, plan: Plan, state: State) -> RefusalReason | None:
        if isinstance(step, PutIssuer):
            plan.ledger(_IssuerLedger).names.add(step.issuer.name)
        return None

    def perform(self, step: PutIssuer | DeleteIssuer, state: State) -> Stored:
        former = self.by_name.get(step.issuer.name if isinstance(step, PutIssuer) else step.name)
        if isinstance(step, PutIssuer):
            self._store(step.issuer, state)
        else:
            self._replace_all({each.name: each for each in self.by_name.values() if each is not former})
        return Stored(state.revision, former is not None)

    def _store(self, issuer: Issuer, state: State) -> None:
        self._version += 1
        stored = replace(issuer, keys_at_ms=state.at_ms, version=self._version)
        self._replace_all({**self.by_name, issuer.name: stored})

    def digest(self, state: State) -> Mapping[str, object]:
        return {"issuers": self.checksum}

    def freeze(self, state: State) -> Section:
        return Section([self._version, list(self.by_name.values())])

    def restore(self, reader: SectionReader, state: State) -> None:
        self._version = reader.row(int)
        self._replace_all({issuer.name: issuer for issuer in reader.row(list[Issuer])})
