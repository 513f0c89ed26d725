"""Turns DNS query messages into response messages, most of them from a cache."""

from __future__ import annotations

from collections import Counter
from math import inf

import msgspec
from dns.rcode import Rcode
from dns.rdatatype import RdataType

from artemis.api.protocols.dns.host_names import HostNames
from artemis.api.protocols.dns.node_client import UNAVAILABLE, CachedName, NodeClient, never_expiring
from artemis.api.protocols.dns.rotation import Rotation
from artemis.api.protocols.dns.wire import (
    HEADER_BYTES,
    TYPE_AND_CLASS_BYTES,
    DnsQuestion,
    EncodedResponse,
    MalformedQuery,
    empty_response,
    encode_response,
    parse_query,
)
from artemis.api.protocols.dns.zone import Zone
from artemis.api.service.bounded_cache import BoundedCache

CACHE_BYTES_MAX = 32 * 1024 * 1024
CACHE_OVERHEAD_BYTES = 1_000
RECORD_OVERHEAD_BYTES = 90
OPT_BYTES = 11
"""Size of an OPT record without options."""
REFRESH_AGE = 0.5
"""Fraction of its lifetime after which a cached name is refreshed in the background."""


class _CachedResponse(msgspec.Struct):
    """An encoded response and the cached name that it was built from."""

    rotation: Rotation
    name: CachedName
    end: int
    """Offset at which the question section ends."""
    expires_at: float
    """When the response must be rebuilt even if ``name`` is unchanged, because it has the addresses of host names."""


class Responder:
    """Builds and caches the responses for UDP and TCP."""

    def __init__(self, zone: Zone, node: NodeClient, host_names: HostNames | None) -> None:
        """``host_names``: None if host names are served as they were registered."""
        self.counts: Counter[Rcode] = Counter()
        """Responses by response code."""
        self._zone = zone
        self._node = node
        self._host_names = host_names
        self._cache: BoundedCache[bytes, _CachedResponse] = BoundedCache(CACHE_BYTES_MAX, _size)

    @property
    def size_bytes(self) -> int:
        return self._cache.size_bytes

    def cached(self, message: bytes, now: float, *, over_tcp: bool) -> bytes | None:
        """Return the response to an equivalent recent query, if it is still fresh. ``now`` is monotonic time."""
        entry = self._cache.get(_cache_key(message, over_tcp))
        if entry is None or now >= entry.expires_at:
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
            return empty_response(message, exc.rcode)
        response, name, expires_at = await self._build(question)
        cache_key = _cache_key(message, over_tcp)
        former = self._cache.get(cache_key)
        # An unchanged response continues its round, so the order is even for queries that are minutes apart too.
        rotation = former.rotation if former and former.rotation.response == response else Rotation(response)
        entry = _CachedResponse(rotation, name, HEADER_BYTES + question.name_bytes + TYPE_AND_CLASS_BYTES, expires_at)
        if cache_key:
            self._cache.put(cache_key, entry)
        return self._personalize(message, entry)

    async def _build(self, question: DnsQuestion) -> tuple[EncodedResponse, CachedName, float]:
        """Return the response, the cached name that it depends on, and the time at which it expires in any case."""
        zone = self._zone
        if (rcode := zone.rejection_code(question)) is not None:
            return encode_response(question, rcode, authoritative=False), never_expiring(UNAVAILABLE), inf
        if (address := zone.decode_address_name(question.name)) is not None:
            return zone.answer(question, address), never_expiring(address), inf
        name = await self._node.find((zone.relative_name(question.name), question.rdtype == RdataType.TXT))
        found, expires_at = name.found, inf
        if self._host_names is not None:
            found, expires_at = await self._host_names.resolve(found, question.rdtype)
        return zone.answer(question, found), name, expires_at

    def _personalize(self, message: bytes, entry: _CachedResponse) -> bytes:
        """Return the response in its next order of records, with the id and the letter case of ``message``."""
        rotation = entry.rotation
        rcode, head, _, rest, _ = rotation.response
        self.counts[rcode] += 1
        return b"".join((message[:2], head, message[HEADER_BYTES : entry.end], rotation.next_answers(), rest))


def _cache_key(message: bytes, over_tcp: bool) -> bytes:
    """Return the query without its id, letter case and EDNS options, or b"" if it cannot be cached.

    Only valid queries are cached, so a message whose key matches needs no parsing.
    """
    end = message.find(0, HEADER_BYTES) + 1 + TYPE_AND_CLASS_BYTES
    opt = message[end : end + OPT_BYTES]
    offset = end + OPT_BYTES
    if opt and int.from_bytes(opt[-2:], "big") != len(message) - offset:
        return b""
    # Options that do not fill the record exactly are FORMERR. Each has a code, a length and a value.
    while offset < len(message):
        offset += 4 + int.from_bytes(message[offset + 2 : offset + 4], "big")
        if offset > len(message):
            return b""
    return message[2:HEADER_BYTES] + message[HEADER_BYTES:end].lower() + opt[:-2] + (b"tcp" if over_tcp else b"")


def _size(key: bytes, entry: _CachedResponse) -> int:
    response = entry.rotation.response
    # The answers are held twice: one by one, and joined in the order of the current round.
    answer_bytes = 2 * sum(map(len, response.answers)) + RECORD_OVERHEAD_BYTES * len(response.answers)
    return CACHE_OVERHEAD_BYTES + len(key) + answer_bytes + len(response.rest)
