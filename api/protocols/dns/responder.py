"""Turns DNS query messages into response messages, most of them from a cache."""

from __future__ import annotations

from collections import Counter

import msgspec
from dns.rcode import Rcode
from dns.rdatatype import RdataType

from artemis.api.protocols.dns.node_client import UNAVAILABLE, CachedName, NodeClient, never_expiring
from artemis.api.protocols.dns.wire import (
    HEADER_BYTES,
    TYPE_AND_CLASS_BYTES,
    EncodedResponse,
    MalformedQuery,
    encode_response,
    header_only,
    parse_query,
)
from artemis.api.protocols.dns.zone import Zone
from artemis.api.service.bounded_cache import BoundedCache

CACHE_BYTES_MAX = 32 * 1024 * 1024
CACHE_OVERHEAD_BYTES = 1_000
OPT_BYTES = 11
"""Size of an OPT record without options."""
REFRESH_AGE = 0.5
"""Fraction of its lifetime after which a cached name is refreshed in the background."""


class _CachedResponse(msgspec.Struct):
    """An encoded response and the cached name that it was built from."""

    response: EncodedResponse
    name: CachedName
    end: int
    """Offset at which the question section ends."""
    variant: int = 0


class Responder:
    """Builds and caches the responses for UDP and TCP."""

    def __init__(self, zone: Zone, node: NodeClient) -> None:
        self.counts: Counter[Rcode] = Counter()
        """Responses by response code."""
        self._zone = zone
        self._node = node
        self._cache: BoundedCache[bytes, _CachedResponse] = BoundedCache(CACHE_BYTES_MAX, _size)

    @property
    def size_bytes(self) -> int:
        return self._cache.size_bytes

    def cached(self, message: bytes, now: float, *, over_tcp: bool) -> bytes | None:
        """Return the response to an equivalent recent query, if it is still fresh. ``now`` is monotonic time."""
        entry = self._cache.get(_cache_key(message, over_tcp))
        if entry is None:
            return None
        name = entry.name
        age = name.age(now)
        if age >= REFRESH_AGE:
            if age >= 1:
                return None
            self._node.refresh(name.key)
        return self._personalize(message, entry)

    async def resolve(self, message: bytes, *, over_tcp: bool) -> bytes:
        """Build a response, asking the node if necessary, and cache it."""
        try:
            question = parse_query(message, over_tcp=over_tcp)
        except MalformedQuery as exc:
            self.counts[exc.rcode] += 1
            return header_only(message, exc.rcode)
        rcode = self._zone.rejection_code(question)
        if rcode is not None:
            name, answer = never_expiring(UNAVAILABLE), encode_response(question, rcode, authoritative=False)
        else:
            address = self._zone.decode_address_name(question)
            key = (self._zone.relative_name(question), question.rdtype == RdataType.TXT)
            name = await self._node.find(key) if address is None else never_expiring(address)
            answer = self._zone.answer(question, name.found)
        entry = _CachedResponse(answer, name, HEADER_BYTES + question.name_bytes + TYPE_AND_CLASS_BYTES)
        cache_key = _cache_key(message, over_tcp)
        if cache_key:
            self._cache.put(cache_key, entry)
        return self._personalize(message, entry)

    def _personalize(self, message: bytes, entry: _CachedResponse) -> bytes:
        """Return the next variant (record order) of the response, with the id and the letter case of ``message``."""
        code, variants = entry.response
        self.counts[code] += 1
        entry.variant = (entry.variant + 1) % len(variants)
        head, tail = variants[entry.variant]
        return message[:2] + head + message[HEADER_BYTES : entry.end] + tail


def _cache_key(message: bytes, over_tcp: bool) -> bytes:
    """Return the query without its id, letter case and EDNS options, or b"" if it cannot be cached.

    Only valid queries are cached, so a message whose key matches needs no parsing.
    """
    end = message.find(0, HEADER_BYTES) + 1 + TYPE_AND_CLASS_BYTES
    opt = message[end : end + OPT_BYTES]
    if opt and int.from_bytes(opt[-2:], "big") != len(message) - end - OPT_BYTES:
        return b""
    return message[2:HEADER_BYTES] + message[HEADER_BYTES:end].lower() + opt[:-2] + (b"tcp" if over_tcp else b"")


def _size(key: bytes, entry: _CachedResponse) -> int:
    return CACHE_OVERHEAD_BYTES + len(key) + sum(len(tail) for _, tail in entry.response.variants)
