"""Questions and answers on the wire (RFC 1035, 6891).

An answer is kept without the id and the question, which the one who asks gets back exactly as sent. Names in records
point to the name in the question, so the same bytes fit every spelling of it.
"""

from __future__ import annotations

import random
import struct
from collections.abc import Sequence
from typing import NamedTuple

import dns.exception
import dns.message
import dns.name
from dns.rcode import Rcode
from dns.rdataclass import IN
from dns.rdatatype import RdataType

HEADER_BYTES = 12
TYPE_AND_CLASS_BYTES = 4
PLAIN_BYTES_MAX = 512
"""Size of a datagram without EDNS."""
QUESTION_BYTES_MAX = 1232
EDNS_BYTES_MAX = 1232
"""The largest that no usual path fragments."""
TCP_BYTES_MAX = 65_535
SHUFFLES = 8

QR, AA, TC, RD = 0x8000, 0x0400, 0x0200, 0x0100
_OPCODE = 0x7800
_DNSSEC_OK = 0x8000

QUESTION_NAME = b"\xc0\x0c"
"""A pointer to the name in the question."""


class MalformedQuery(Exception):
    """No question that can be answered."""

    def __init__(self, rcode: Rcode) -> None:
        super().__init__()
        self.rcode = rcode


class Question(NamedTuple):
    """The one question of a message."""

    name: dns.name.Name
    rdtype: int
    rdclass: int
    flags: int
    """Those that the answer repeats."""
    edns: int | None
    """Version of EDNS, if the question uses it."""
    wants_dnssec: bool
    name_bytes: int
    """Size of ``name`` on the wire."""
    bytes_max: int
    """The largest answer that may be sent."""


class EncodedResponse(NamedTuple):
    """An answer in several forms that are all right: pairs of the bytes before the question, without the id, and of
    those after it."""

    rcode: Rcode
    variants: list[tuple[bytes, bytes]]


def is_query(message: bytes) -> bool:
    """False if it gets no answer at all: two servers that answer each other's answers would never stop."""
    return len(message) >= HEADER_BYTES and message[2] < QR >> 8


def parse_query(message: bytes, *, over_tcp: bool) -> Question:
    """Raises ``MalformedQuery``."""
    _, flags, questions, answers, authorities, additional = struct.unpack_from("!6H", message)
    if flags & _OPCODE:
        raise MalformedQuery(Rcode.NOTIMP)
    # Counted before they are read. Zone transfers have a record in the authority section.
    if questions != 1 or answers or authorities > 1 or additional > 2:
        raise MalformedQuery(Rcode.FORMERR)
    try:
        parsed = dns.message.from_wire(message, keyring=False)
    except dns.exception.DNSException as exc:
        raise MalformedQuery(Rcode.FORMERR) from exc
    question = parsed.question[0]
    name = question.name.to_digestable()  # on the wire, in lower case
    if message[HEADER_BYTES : HEADER_BYTES + len(name)].lower() != name:
        raise MalformedQuery(Rcode.FORMERR)  # it points elsewhere
    bytes_max = TCP_BYTES_MAX
    if not over_tcp:
        # Two sizes are enough, and each has answers of its own.
        bytes_max = EDNS_BYTES_MAX if parsed.edns >= 0 and parsed.payload >= EDNS_BYTES_MAX else PLAIN_BYTES_MAX
    return Question(
        name=question.name,
        rdtype=question.rdtype,
        rdclass=question.rdclass,
        flags=flags & RD,
        edns=parsed.edns if parsed.edns >= 0 else None,
        wants_dnssec=bool(parsed.ednsflags & _DNSSEC_OK),
        name_bytes=len(name),
        bytes_max=bytes_max,
    )


def record(owner: bytes, rdtype: RdataType, ttl_s: int, data: bytes) -> bytes:
    """A resource record. ``owner`` is a name on the wire."""
    return owner + struct.pack("!HHIH", rdtype, IN, ttl_s, len(data)) + data


def encode_response(
    question: Question,
    rcode: Rcode,
    answers: Sequence[bytes] = (),
    authority: bytes = b"",
    additional: Sequence[bytes] = (),
    *,
    authoritative: bool = True,
) -> EncodedResponse:
    """The answer, in several orders of its records.

    If it is too long, it loses the additional section first, and then records from the end. These are the same in every
    order: who uses what is left must not see servers come and go.
    """
    opt = b""
    if question.edns is not None:
        extended = (rcode >> 4) << 24 | (_DNSSEC_OK if question.wants_dnssec else 0)
        opt = b"\0" + struct.pack("!HHIH", RdataType.OPT, EDNS_BYTES_MAX, extended, 0)
    room = question.bytes_max - HEADER_BYTES - question.name_bytes - TYPE_AND_CLASS_BYTES - len(opt) - len(authority)
    included: list[bytes] = []
    for each in answers:
        room -= len(each)
        if room < 0:
            break
        included.append(each)
    truncated = len(included) < len(answers)
    extra = additional if not truncated and sum(map(len, additional)) <= room else ()
    flags = QR | question.flags | rcode & 15 | (AA if authoritative else 0) | (TC if truncated else 0)
    head = struct.pack("!5H", flags, 1, len(included), bool(authority), len(extra) + bool(opt))
    rest = b"".join((authority, *extra, opt))
    orders = SHUFFLES if len(included) > 1 else 1
    return EncodedResponse(
        rcode, [(head, b"".join((*random.sample(included, len(included)), rest))) for _ in range(orders)]
    )


def header_only(message: bytes, rcode: Rcode) -> bytes:
    """An answer that is a header only. ``message`` has one."""
    flags = int.from_bytes(message[2:4], "big")
    return message[:2] + struct.pack("!5H", QR | flags & (_OPCODE | RD) | rcode, 0, 0, 0, 0)


def truncated_response(message: bytes) -> bytes:
    """The answer without records that makes a client ask again over TCP. It is no longer than ``message``."""
    end = message.find(b"\0", HEADER_BYTES) + 1 + TYPE_AND_CLASS_BYTES
    flags = int.from_bytes(message[2:4], "big")
    return message[:2] + struct.pack("!5H", QR | TC | flags & RD, 1, 0, 0, 0) + message[HEADER_BYTES:end]
