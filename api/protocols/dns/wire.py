"""The DNS wire format (RFC 1035, RFC 6891).

Responses are encoded without the id and the question, which are copied from each query. Names in records are
compression pointers to the question, so the same bytes serve every letter case of a name.
"""

from __future__ import annotations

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
"""Maximum size of a datagram without EDNS."""
QUESTION_BYTES_MAX = 1232
EDNS_BYTES_MAX = 1232
"""The largest datagram that common network paths do not fragment."""
TCP_BYTES_MAX = 65_535

QR, AA, TC, RD = 0x8000, 0x0400, 0x0200, 0x0100
_OPCODE = 0x7800
_DNSSEC_OK = 0x8000
_LABEL_BYTES_MAX = 63
_NAME_BYTES_MAX = 255
_RECORD_FIELDS = struct.Struct("!HHIH")
"""Type, class, TTL and data length, which follow the name of a record."""

QUESTION_NAME = b"\xc0\x0c"
"""A compression pointer to the name in the question."""


class MalformedQuery(Exception):
    """The query is rejected with ``rcode``."""

    def __init__(self, rcode: Rcode) -> None:
        super().__init__()
        self.rcode = rcode


class DnsQuestion(NamedTuple):
    """The parsed question of a query, with its EDNS options."""

    name: dns.name.Name
    rdtype: int
    rdclass: int
    flags: int
    """The header flags that the response echoes."""
    edns: int | None
    """The EDNS version, or None without EDNS."""
    wants_dnssec: bool
    name_bytes: int
    """Size of ``name`` on the wire."""
    bytes_max: int
    """Maximum size of the response."""


class EncodedResponse(NamedTuple):
    """A response without its id and its question. ``Rotation`` decides the order of the answer records."""

    rcode: Rcode
    head: bytes
    """The header after the id."""
    answers: tuple[bytes, ...]
    rest: bytes
    """The authority section and the additional section."""
    one_answer: bool
    """Whether the answers are alternatives, of which each message has one."""


def is_query(message: bytes) -> bool:
    """Whether ``message`` has a query's header. Responding to a response could make two servers loop forever."""
    return len(message) >= HEADER_BYTES and message[2] < QR >> 8


def parse_query(message: bytes, *, over_tcp: bool) -> DnsQuestion:
    """Raises ``MalformedQuery``."""
    _, flags, questions, answers, authorities, additional = struct.unpack_from("!6H", message)
    if flags & _OPCODE:
        raise MalformedQuery(Rcode.NOTIMP)
    # Checked before parsing, to bound its cost. Zone transfers have a record in the authority section.
    if questions != 1 or answers or authorities > 1 or additional > 2:
        raise MalformedQuery(Rcode.FORMERR)
    try:
        parsed = dns.message.from_wire(message, keyring=False)
    except dns.exception.DNSException as exc:
        raise MalformedQuery(Rcode.FORMERR) from exc
    question = parsed.question[0]
    name = question.name.to_digestable()  # on the wire, in lower case
    if message[HEADER_BYTES : HEADER_BYTES + len(name)].lower() != name:
        raise MalformedQuery(Rcode.FORMERR)  # the name uses compression
    bytes_max = TCP_BYTES_MAX
    if not over_tcp:
        # Use one of two size limits instead of the client's exact one, because each limit needs its own encoding.
        bytes_max = EDNS_BYTES_MAX if parsed.edns >= 0 and parsed.payload >= EDNS_BYTES_MAX else PLAIN_BYTES_MAX
    return DnsQuestion(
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
    """Encode a resource record. ``owner`` is a name in wire format."""
    return owner + struct.pack("!HHIH", rdtype, IN, ttl_s, len(data)) + data


def encode_response(
    question: DnsQuestion,
    rcode: Rcode,
    answers: Sequence[bytes] = (),
    authority: bytes = b"",
    additional: Sequence[bytes] = (),
    *,
    authoritative: bool = True,
    one_answer: bool = False,
) -> EncodedResponse:
    """Encode a response. With ``one_answer``, each message carries one of the ``answers``.

    An oversized response loses the additional section first, then answer records from the end. It is cut before the
    records are rotated, so clients that use a truncated response do not see servers come and go.
    """
    opt = b"" if question.edns is None else _opt_record(rcode, wants_dnssec=question.wants_dnssec)
    room = question.bytes_max - HEADER_BYTES - question.name_bytes - TYPE_AND_CLASS_BYTES - len(opt) - len(authority)
    included: list[bytes] = []
    if one_answer:
        included += answers if max(map(len, answers)) <= room else ()
    else:
        for each in answers:
            room -= len(each)
            if room < 0:
                break
            included.append(each)
    truncated = len(included) < len(answers)
    extra = additional if not truncated and sum(map(len, additional)) <= room else ()
    flags = QR | question.flags | rcode & 15 | (AA if authoritative else 0) | (TC if truncated else 0)
    answer_count = min(len(included), 1) if one_answer else len(included)
    head = struct.pack("!5H", flags, 1, answer_count, bool(authority), len(extra) + bool(opt))
    return EncodedResponse(rcode, head, tuple(included), b"".join((authority, *extra, opt)), one_answer)


def empty_response(message: bytes, rcode: Rcode, *, truncated: bool = False) -> bytes:
    """Return the minimal response of RFC 6891, section 7: a header, and the question and OPT record of ``message``.

    ``message`` may be malformed. The response is never longer, so it cannot amplify an attack with a forged source.
    ``truncated`` makes the client retry over TCP.
    """
    flags = QR | int.from_bytes(message[2:4], "big") & (_OPCODE | RD) | (TC if truncated else 0) | rcode
    question = _question_of(message)
    opt = _opt_in_response_to(message)
    return message[:2] + struct.pack("!5H", flags, bool(question), 0, 0, bool(opt)) + question + opt


def _question_of(message: bytes) -> bytes:
    """Return the question section if it is exactly one well-formed question, or else b""."""
    if message[4:6] != b"\0\1":
        return b""
    root = HEADER_BYTES
    while root < len(message) and 0 < message[root] <= _LABEL_BYTES_MAX:
        root += 1 + message[root]
    end = root + 1 + TYPE_AND_CLASS_BYTES
    # The first name of a message has nothing to point to, so it must end with the root label.
    if end > len(message) or message[root] or root - HEADER_BYTES >= _NAME_BYTES_MAX:
        return b""
    return message[HEADER_BYTES:end]


def _opt_record(rcode: Rcode, *, wants_dnssec: bool) -> bytes:
    extended = (rcode >> 4) << 24 | (_DNSSEC_OK if wants_dnssec else 0)
    return b"\0" + struct.pack("!HHIH", RdataType.OPT, EDNS_BYTES_MAX, extended, 0)


def _opt_in_response_to(message: bytes) -> bytes:
    """Return an OPT record if ``message`` has one (RFC 6891, section 6.1.1), or else b"".

    This only skips over the records. Parsing them with dnspython would make a rejected flood as costly as a served one.
    """
    questions, answers, authorities, additional = struct.unpack_from("!4H", message, 4)
    offset = HEADER_BYTES
    try:
        for _ in range(questions):
            offset = _end_of_name(message, offset) + TYPE_AND_CLASS_BYTES
        for number in range(answers + authorities + additional):
            offset = _end_of_name(message, offset)
            rdtype, _, ttl, data_bytes = _RECORD_FIELDS.unpack_from(message, offset)
            if rdtype == RdataType.OPT and number >= answers + authorities:
                return _opt_record(Rcode.NOERROR, wants_dnssec=bool(ttl & _DNSSEC_OK))
            offset += _RECORD_FIELDS.size + data_bytes
    except (IndexError, struct.error):
        pass  # the message is shorter than its header says
    return b""


def _end_of_name(message: bytes, offset: int) -> int:
    """Return the offset after the name that starts at ``offset``. Raises ``IndexError``."""
    while 0 < message[offset] <= _LABEL_BYTES_MAX:
        offset += 1 + message[offset]
    # A name ends with the root label, or with a compression pointer of two bytes.
    return offset + (2 if message[offset] else 1)
