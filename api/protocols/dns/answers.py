"""Answers to whole messages, most of them from bytes that exist already."""

from __future__ import annotations

from collections import Counter

import msgspec
from dns.rcode import Rcode
from dns.rdatatype import RdataType

from artemis.api.protocols.dns.lookups import UNABLE, Known, Lookups, always
from artemis.api.protocols.dns.packets import (
    HEADER_BYTES,
    TYPE_AND_CLASS_BYTES,
    Reply,
    Unreadable,
    bare,
    read_question,
    reply,
)
from artemis.api.protocols.dns.zone import Zone
from artemis.api.service.bounded_cache import BoundedCache

KEPT_BYTES_MAX = 32 * 1024 * 1024
KEPT_OVERHEAD_BYTES = 1_000
OPT_BYTES = 11
"""Size of an OPT record without options."""
REFRESH_AGE = 0.5
"""From this age on the node is asked again while the answer is still used."""


class _Made(msgspec.Struct):
    """An answer that was made, and what it was made from."""

    reply: Reply
    known: Known
    end: int
    """Where the question ends in a message."""
    next: int = 0


class Answers:
    """Everything that the server answers. Answers over TCP may be longer."""

    def __init__(self, zone: Zone, lookups: Lookups) -> None:
        self.counts: Counter[Rcode] = Counter()
        """By response code."""
        self._zone = zone
        self._lookups = lookups
        self._made: BoundedCache[bytes, _Made] = BoundedCache(KEPT_BYTES_MAX, _size)

    @property
    def size_bytes(self) -> int:
        """Bytes of the answers that are kept."""
        return self._made.size_bytes

    def kept(self, message: bytes, now: float, *, over_tcp: bool) -> bytes | None:
        """The answer that an equal question got a moment ago. ``now``: seconds of the monotonic clock."""
        made = self._made.get(_key(message, over_tcp))
        if made is None:
            return None
        known = made.known
        age = known.age(now)
        if age >= REFRESH_AGE:
            if age >= 1:
                return None
            self._lookups.want(known.key)
        return self._to(message, made)

    async def make(self, message: bytes, *, over_tcp: bool) -> bytes:
        """A new answer."""
        try:
            question = read_question(message, over_tcp=over_tcp)
        except Unreadable as exc:
            self.counts[exc.rcode] += 1
            return bare(message, exc.rcode)
        refusal = self._zone.refusal(question)
        if refusal is not None:
            known, answer = always(UNABLE), reply(question, refusal, authoritative=False)
        else:
            address = self._zone.of_address(question)
            key = (self._zone.relative(question), question.rdtype == RdataType.TXT)
            known = await self._lookups.find(key) if address is None else always(address)
            answer = self._zone.answer(question, known.found)
        made = _Made(answer, known, HEADER_BYTES + question.name_bytes + TYPE_AND_CLASS_BYTES)
        equal = _key(message, over_tcp)
        if equal:
            self._made.put(equal, made)
        return self._to(message, made)

    def _to(self, message: bytes, made: _Made) -> bytes:
        """The answer with the id and the spelling of ``message``, each time in another form."""
        code, forms = made.reply
        self.counts[code] += 1
        made.next = (made.next + 1) % len(forms)
        head, tail = forms[made.next]
        return message[:2] + head + message[HEADER_BYTES : made.end] + tail


def _key(message: bytes, over_tcp: bool) -> bytes:
    """The same for all questions with the same answer: without id, spelling and EDNS options. Empty if that is not easy
    to tell.

    Only readable questions are kept, so an equal key needs no check.
    """
    end = message.find(0, HEADER_BYTES) + 1 + TYPE_AND_CLASS_BYTES
    opt = message[end : end + OPT_BYTES]
    if opt and int.from_bytes(opt[-2:], "big") != len(message) - end - OPT_BYTES:
        return b""
    return message[2:HEADER_BYTES] + message[HEADER_BYTES:end].lower() + opt[:-2] + (b"tcp" if over_tcp else b"")


def _size(key: bytes, made: _Made) -> int:
    return KEPT_OVERHEAD_BYTES + len(key) + sum(len(tail) for _, tail in made.reply.forms)
