"""Notices clients whose credentials are not being renewed: expired JWTs, and secrets that a rotation has replaced.

After a token is rotated, its former secret stays valid for a grace period, the *overlap*.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass
from typing import Final, Literal

from msgspec import Struct

from artemis.api.service.access.principal import Subject

CREDENTIALS_MAX: Final = 1_000
"""Most JWTs, and most secrets, that one process tracks. Further ones are ignored."""
JWT_SILENCE_MS: Final = 120_000
"""A JWT is forgotten when it has not been sent for this long."""
REFUSALS_MIN: Final = 3
REFUSED_MS_MIN: Final = 15_000
"""How long a JWT must keep being refused before it is reported. A routine expiry causes only one burst of refusals,
from all watches of the client."""
SECRET_SILENCE_MS: Final = 300_000
"""A former secret is forgotten after this long without use. This must exceed a minute, the interval at which an open
watch is re-authorized and so counts as a use."""


class OutdatedUse(Struct, frozen=True, gc=False):
    """A credential that a client still sends."""

    kind: Literal["jwt", "secret"]
    name: str
    """The issuer of a JWT, or the token of a secret."""
    subject: str
    """Empty for a secret."""
    address: str
    """The client address of the last request with this credential."""
    expires_at_ms: int


@dataclass(slots=True)
class _Record:
    name: str
    subject: str
    expires_at_ms: int
    first_ms: int
    last_ms: int = 0
    count: int = 0
    address: str = ""


class _Records:
    """The recent uses of one kind of credentials."""

    def __init__(self, silence_ms: int) -> None:
        self._silence_ms = silence_ms
        self._by_key: dict[Hashable, _Record] = {}
        """The least recently used first."""

    def note(self, key: Hashable, address: str, now_ms: int, create: Callable[[], _Record | None]) -> None:
        self._forget(now_ms)
        record = self._by_key.pop(key, None)
        if record is None and len(self._by_key) < CREDENTIALS_MAX:
            record = create()
        if record is not None:
            record.last_ms, record.address = now_ms, address
            record.count += 1
            self._by_key[key] = record

    def recent(self, now_ms: int) -> list[_Record]:
        self._forget(now_ms)
        return list(self._by_key.values())

    def _forget(self, now_ms: int) -> None:
        while self._by_key:
            key, oldest = next(iter(self._by_key.items()))
            if now_ms - oldest.last_ms < self._silence_ms:
                return
            del self._by_key[key]


class OutdatedCredentials:
    """The outdated credentials that one process has received recently."""

    def __init__(self) -> None:
        self._jwts = _Records(JWT_SILENCE_MS)
        self._secrets = _Records(SECRET_SILENCE_MS)
        self._last_quarters: dict[tuple[str, float], float] = {}
        """When the last quarter of each overlap begins, by token id and overlap end. Earlier uses are not reported."""

    def use_overlaps(self, overlaps: Iterable[tuple[str, float]], changed_at_ms: int) -> None:
        """Update the overlaps after a change of the tokens.

        Tokens store only the end of an overlap, so a new overlap is assumed to start at ``changed_at_ms``.
        """
        known = self._last_quarters
        self._last_quarters = {
            (token_id, ends_at_ms): known.get((token_id, ends_at_ms), ends_at_ms - (ends_at_ms - changed_at_ms) / 4)
            for token_id, ends_at_ms in overlaps
        }

    def note_expired_jwt(
        self, digest: bytes, expires_at_ms: float, address: str, now_ms: int, verify: Callable[[], Subject | None]
    ) -> None:
        """Count the refusal of an expired JWT.

        ``verify`` checks the signature, so that a forged JWT cannot put arbitrary text into the status report.
        """

        def create() -> _Record | None:
            subject = verify()
            return None if subject is None else _Record(subject.issuer, subject.name, int(expires_at_ms), now_ms)

        self._jwts.note(digest, address, now_ms, create)

    def note_former_secret(self, token_id: str, ends_at_ms: float, address: str, now_ms: int) -> None:
        """Count the use of a secret whose overlap ends, or has ended, at ``ends_at_ms``."""
        key = token_id, ends_at_ms
        if now_ms >= min(ends_at_ms, self._last_quarters.get(key, ends_at_ms)):
            self._secrets.note(key, address, now_ms, lambda: _Record(token_id, "", int(ends_at_ms), now_ms))

    def uses(self, now_ms: int) -> list[OutdatedUse]:
        """The expired JWTs that keep being refused, and the former secrets that are sent late in their overlap."""
        found = [
            OutdatedUse("jwt", each.name, each.subject, each.address, each.expires_at_ms)
            for each in self._jwts.recent(now_ms)
            if each.count >= REFUSALS_MIN and each.last_ms - each.first_ms >= REFUSED_MS_MIN
        ]
        for each in self._secrets.recent(now_ms):
            found.append(OutdatedUse("secret", each.name, "", each.address, each.expires_at_ms))
        return found
