"""Decides whether a JWT with an unknown signing key is invalid, or whether the key may just not be fetched yet.

A client treats a 401 as final and gives up its locks, whereas it retries a 503. So a key counts as absent only after
two fetches of the issuer's keys have finished since the key was first seen. One fetch is not enough: it may have begun
before the key was published, or have reached a replica of the provider with an outdated key set.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from artemis.access.issuers import Issuer
from artemis.api.service.access.jwts import UnknownSigner
from artemis.api.service.bounded_cache import ENTRY_OVERHEAD_BYTES, BoundedCache

FETCHES_TO_CONFIRM: Final = 2
KEYS_BYTES_MAX: Final = 1024 * 1024

FetchCounts = tuple[int, int]
"""This member's count of finished key fetches for an issuer, before and after a call of ``request_fetch``."""


class UnknownKeys:
    """The unknown signing keys that one process has seen."""

    def __init__(self) -> None:
        self.request_fetch: Callable[[str], Awaitable[FetchCounts | None]] | None = None
        """Fetches the keys of the issuers with a URL, within the rate limit, or joins the fetch that is under way."""
        self._versions: dict[str, list[int]] = {}
        """By URL, the versions of the issuers whose keys are fetched."""
        self._fetches = BoundedCache[tuple[str, str], FetchCounts](KEYS_BYTES_MAX, _entry_bytes)
        """By issuer URL and key id: the fetch count when the key was first seen, and the latest fetch count."""

    def use(self, issuers: Mapping[str, Issuer]) -> None:
        """Apply a change of the issuers, and forget the fetch counts of those that have changed."""
        former, self._versions = self._versions, {}
        for issuer in issuers.values():
            if issuer.source is not None:
                self._versions.setdefault(issuer.url, []).append(issuer.version)
        for url, key_id in list(self._fetches):
            if former.get(url) != self._versions.get(url):
                self._fetches.discard((url, key_id))

    def can_fetch(self, signer: UnknownSigner) -> bool:
        return self.request_fetch is not None and signer.url in self._versions

    def is_absent(self, signer: UnknownSigner) -> bool:
        """Whether the key is confirmed missing: enough fetches have not found it, or the issuer's keys are static."""
        first, last = self._fetches.get((signer.url, signer.key_id)) or (0, 0)
        return last - first >= FETCHES_TO_CONFIRM or not self.can_fetch(signer)

    async def fetch(self, signer: UnknownSigner) -> bool:
        """Request a fetch and wait for it. Returns False if none finished, for example because of the rate limit."""
        assert self.request_fetch is not None
        # Shielded, because other requests share the call.
        counts = await asyncio.shield(self.request_fetch(signer.url))
        if counts is None:
            return False
        name = signer.url, signer.key_id
        first, _ = self._fetches.get(name) or counts
        self._fetches.put(name, (first, counts[1]))
        return counts[1] > counts[0]


def _entry_bytes(name: tuple[str, str], _counts: FetchCounts) -> int:
    return len(name[1]) + ENTRY_OVERHEAD_BYTES
