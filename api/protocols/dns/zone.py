"""Builds the resource records of the zone."""

from __future__ import annotations

import re
import struct

import dns.name
from dns.rcode import Rcode
from dns.rdataclass import IN
from dns.rdatatype import RdataType

from artemis.api.protocols.dns.messages import Host, NameResult, decode_hosts, encode_hosts
from artemis.api.protocols.dns.wire import (
    HEADER_BYTES,
    QUESTION_NAME,
    DnsQuestion,
    EncodedResponse,
    encode_response,
    record,
)

SRV_PRIORITY = 1
_POINTER = 0xC000
_TRANSFERS = (RdataType.AXFR, RdataType.IXFR)
_TYPE_BY_SIZE = {4: RdataType.A, 16: RdataType.AAAA}
"""Address record types by address length in bytes."""
_ADDRESS_TYPES = (RdataType.A, RdataType.AAAA, RdataType.ANY, RdataType.CNAME)
"""Query types that a CNAME can answer."""
_PLAIN_NAME = re.compile(r"(?=.{1,253}\Z)[\w-]{1,63}(?:\.[\w-]{1,63})*", re.ASCII)

NEGATIVE_TTL_S = 0
"""How long resolvers may cache NXDOMAIN and empty responses."""


class Zone:
    """Turns the node's result for a name into DNS responses."""

    def __init__(self, domain: str, region: str, ttl_s: int) -> None:
        """``domain`` is the zone's name. ``region`` is the label of this cluster in qualified names."""
        self._name = dns.name.from_text(domain.lower())
        self._addresses = dns.name.from_text(f"addr.{region.lower()}", self._name)
        self._suffix = f".{self._name.to_text(omit_final_dot=True)}"
        self._ttl_s = ttl_s
        # The following are in wire format.
        self._name_bytes = len(self._name.to_digestable())
        self._address_suffix = self._addresses.to_digestable()
        self._server = dns.name.from_text("ns", self._name).to_digestable()

    def rejection_code(self, question: DnsQuestion) -> Rcode | None:
        """Return the response code for a question that this server does not serve, or None."""
        if question.edns:
            return Rcode.BADVERS
        if question.rdclass != IN or question.rdtype in _TRANSFERS or not question.name.is_subdomain(self._name):
            return Rcode.REFUSED
        return None

    def contains(self, host: str) -> bool:
        """Whether a host name, in lower case, is in this zone."""
        return f".{host}".removesuffix(".").endswith(self._suffix)

    def relative_name(self, name: dns.name.Name) -> str:
        """Return a name of this zone in lower case, without the zone."""
        return b".".join(name.relativize(self._name).labels).decode("utf-8", "replace").lower()

    def decode_address_name(self, name: dns.name.Name) -> NameResult | None:
        """Resolve a name under ``addr``, which encodes an address: ``0a000007`` is 10.0.0.7. None for others."""
        if len(name) != len(self._addresses) + 1 or not name.is_subdomain(self._addresses):
            return None
        try:
            address = bytes.fromhex(name.labels[0].decode("ascii"))
        except ValueError:
            return NameResult("missing")
        if len(address) not in _TYPE_BY_SIZE or len(name.labels[0]) != 2 * len(address):
            return NameResult("missing")
        return NameResult("present", hosts=encode_hosts([Host(address)]))

    def answer(self, question: DnsQuestion, found: NameResult) -> EncodedResponse:
        """Encode the response to a question in this zone."""
        if found.state == "unable":
            return encode_response(question, Rcode.SERVFAIL, authoritative=False)
        hosts = decode_hosts(found.hosts)
        ttl_s = 0 if found.is_volatile else self._ttl_s
        aliases = self._aliases(question, hosts, ttl_s)
        if aliases:
            # A name may have only one CNAME and no other records.
            return encode_response(question, Rcode.NOERROR, aliases, one_answer=True)
        answers, additional = self._records(question, found, hosts, ttl_s)
        if answers:
            return encode_response(question, Rcode.NOERROR, answers, b"", additional)
        soa = self._start_of_authority(question, found.revision, NEGATIVE_TTL_S)
        return encode_response(question, Rcode.NXDOMAIN if found.state == "missing" else Rcode.NOERROR, (), soa)

    def _aliases(self, question: DnsQuestion, hosts: list[Host], ttl_s: int) -> list[bytes]:
        """Return a CNAME record for each host name, unless any host has an IP address."""
        if question.rdtype not in _ADDRESS_TYPES or any(host.address for host in hosts):
            return []
        targets = dict.fromkeys(_wire(host.name) for host in hosts if host.name)
        return [record(QUESTION_NAME, RdataType.CNAME, ttl_s, target) for target in targets]

    def _records(
        self, question: DnsQuestion, found: NameResult, hosts: list[Host], ttl_s: int
    ) -> tuple[list[bytes], list[bytes]]:
        """Return the records of the answer section and of the additional section."""
        match question.rdtype:
            case RdataType.A | RdataType.AAAA | RdataType.ANY as rdtype:
                addresses = dict.fromkeys(host.address for host in hosts if host.address)
                wanted = (each for each in addresses if rdtype in (RdataType.ANY, _TYPE_BY_SIZE[len(each)]))
                return [self._address(QUESTION_NAME, each, ttl_s) for each in wanted], []
            case RdataType.SRV:
                return self._srv_records(question, hosts, ttl_s)
            case RdataType.TXT:
                texts = dict.fromkeys(host.text for host in hosts if host.text)  # RFC 2181 forbids duplicates
                return [record(QUESTION_NAME, RdataType.TXT, ttl_s, text) for text in texts], []
            case RdataType.SOA if question.name == self._name:
                return [self._start_of_authority(question, found.revision, self._ttl_s)], []
            case RdataType.NS if question.name == self._name:
                return [record(QUESTION_NAME, RdataType.NS, self._ttl_s, self._server)], []
        return [], []

    def _srv_records(self, question: DnsQuestion, hosts: list[Host], ttl_s: int) -> tuple[list[bytes], list[bytes]]:
        answers: dict[bytes, None] = {}
        additional: dict[bytes, None] = {}
        zone = self._zone_pointer(question)
        for host in hosts:
            if not host.port:
                continue
            if host.name:
                target = _wire(host.name)
            else:
                # An SRV target must be a name, which resolvers then look up, so the address is encoded in one.
                label = host.address.hex().encode()
                target = len(label).to_bytes() + label + self._address_suffix
                additional[self._address(target[: -self._name_bytes] + zone, host.address, ttl_s)] = None
            data = struct.pack("!3H", SRV_PRIORITY, host.weight, host.port) + target
            answers[record(QUESTION_NAME, RdataType.SRV, ttl_s, data)] = None
        return list(answers), list(additional)

    def _address(self, owner: bytes, address: bytes, ttl_s: int) -> bytes:
        return record(owner, _TYPE_BY_SIZE[len(address)], ttl_s, address)

    def _zone_pointer(self, question: DnsQuestion) -> bytes:
        """Return a compression pointer to the zone's name, which is the suffix of every question."""
        return struct.pack("!H", _POINTER | HEADER_BYTES + question.name_bytes - self._name_bytes)

    def _start_of_authority(self, question: DnsQuestion, revision: int, ttl_s: int) -> bytes:
        zone = self._zone_pointer(question)
        times = (3600, 600, 86_400, NEGATIVE_TTL_S)  # refresh, retry, expire, minimum
        data = b"\2ns%b\nhostmaster%b%b" % (zone, zone, struct.pack("!5I", revision % 2**32, *times))
        return record(zone, RdataType.SOA, ttl_s, data)


def _wire(host: str) -> bytes:
    """Encode a host name in lower case."""
    host = host.removesuffix(".")
    if _PLAIN_NAME.fullmatch(host):  # ten times as fast as dnspython, which matters for thousands of names
        return b"".join([len(label).to_bytes() + label for label in host.lower().encode().split(b".")]) + b"\0"
    return dns.name.from_text(host).to_digestable()
