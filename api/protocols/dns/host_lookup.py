"""One blocking lookup of a host name, given the result of the previous one.

Addresses come only from ``getaddrinfo``, but its errors do not tell an outage from a withdrawn address. With
``hosts: files dns myhostname``, SERVFAIL arrives as "no such name", and if only the query for one address family fails,
there is no error at all. So when a family that DNS supplied disappears, DNS itself is asked why.

A search domain or a CNAME can lead ``getaddrinfo`` into our own zone. Those addresses are our own earlier response, so
only the name is used. It may lead back to the host name, so the other search domains are tried as well.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from ipaddress import ip_address
from pathlib import Path
from socket import getaddrinfo
from typing import Literal, NamedTuple

import dns.exception
import dns.flags
import dns.name
import dns.rcode
import dns.resolver

from artemis.api.protocols.dns.resolver_config import ResolverConfig, read_resolver_config

HOSTS_FILE = Path("/etc/hosts")
RESOLV_CONF = Path("/etc/resolv.conf")
ADDRESSES_MAX = 16
"""For each name and address family."""

_FAMILIES = {"A": 4, "AAAA": 16}
"""The length of a packed address, by record type."""

_Outcome = Literal["present", "in zone", "absent", "failed"]
"""The result of a query. "in zone" means that the records are from our own zone."""


class Answer(NamedTuple):
    """What the name servers say about one name and type."""

    outcome: _Outcome
    owner: str = ""
    """The name that has the records, after any CNAME. Empty without records."""
    is_servfail: bool = False

    @property
    def continues_search(self) -> bool:
        """Whether glibc tries the next search domain after this answer. After a timeout it does not."""
        return self.outcome in ("absent", "in zone") or self.is_servfail


class LookupResult(NamedTuple):
    """What a host name leads to."""

    addresses: tuple[bytes, ...] | None = None
    """Packed, in a stable order, IPv4 first. Empty if the name has none. None if the resolver has never answered."""
    canonical_name: str = ""
    """The owner of the addresses in DNS, with its final dot. Empty if they are from the hosts file."""
    aliases: tuple[str, ...] = ()
    """The names within our zone that the host name leads to. They take precedence over ``addresses``."""
    error: str = ""
    """Why addresses are missing, or are those of an earlier lookup."""
    candidate: str = ""
    """The host name with the search domain under which it was found, before any CNAME. Empty if that is unknown."""

    def family(self, rdtype: str) -> tuple[bytes, ...]:
        """The addresses that belong into records of this type."""
        return tuple(each for each in self.addresses or () if len(each) == _FAMILIES[rdtype])


class HostLookup:
    """Looks up ``name``, which is in lower case. A final dot exempts it from the search domains."""

    def __init__(self, name: str, former: LookupResult, is_in_zone: Callable[[str], bool]) -> None:
        self._name = name
        self._former = former
        self._is_in_zone = is_in_zone
        self._answers: dict[tuple[str, str], Answer] = {}

    def run(self) -> LookupResult:
        """Blocks. Raises ``OSError``, ``ValueError`` or ``DNSException`` if the lookup cannot be made at all."""
        if (from_file := self._look_up_in_hosts_file()) is not None:
            return from_file
        found = self._resolve(self._name)
        if self._is_in_zone(found.canonical_name):
            found = self._search_outside_zone(LookupResult((), aliases=(found.canonical_name,)))
        elif found.error and self._may_have_reached_zone():
            outcomes = (self._ask(candidate, rdtype) for candidate in self._candidates for rdtype in _FAMILIES)
            if self._former.aliases and any(outcome != "absent" for outcome in outcomes):
                found = found._replace(aliases=self._former.aliases)
            found = self._search_outside_zone(found)
        elif self._former.addresses is None or self._former.aliases:
            found = found._replace(aliases=self._skipped_aliases(found))
        return self._keep_failed_families(found)

    def _skipped_aliases(self, found: LookupResult) -> tuple[str, ...]:
        """The names within our zone that glibc has passed over after SERVFAIL, as while their addresses are unknown.

        Without them, a loop through such a name would go unnoticed, and lead to the addresses of another host.
        """
        if found.candidate not in self._candidates:
            return ()
        earlier = self._candidates[: self._candidates.index(found.candidate)]
        return tuple(each for each in earlier if self._is_in_zone(each) and self._ask(each, "A") != "absent")

    def _may_have_reached_zone(self) -> bool:
        """Whether our own response may be why ``getaddrinfo`` has failed before it tried all search domains."""
        if self._former.aliases or any(map(self._is_in_zone, self._candidates)):
            return True
        # A host name without addresses is served as a CNAME, at which glibc stops. Any other CNAME may lead to it.
        return self._former.addresses == () and len(self._candidates) > 1

    def _look_up_in_hosts_file(self) -> LookupResult | None:
        """The result of ``getaddrinfo`` if the hosts file supplies it, or else None."""
        name = self._name.removesuffix(".")  # glibc finds no name with a final dot there
        listed = _addresses_in_hosts_file(name)
        if not listed:
            return None
        found = _call_getaddrinfo(name)
        if found.addresses and listed.issuperset(found.addresses):
            return LookupResult(found.addresses)
        if found.error and self._former.addresses and listed.issuperset(self._former.addresses):
            return LookupResult(self._former.addresses, error=found.error)
        return None

    def _resolve(self, name: str) -> LookupResult:
        """Call ``getaddrinfo``, and reject a result that it only reached because the previous search domain failed.

        glibc continues with the next search domain after SERVFAIL. A wildcard there has another machine's address.
        """
        found, former = _call_getaddrinfo(name), self._former
        if found.error:
            return found
        if found.canonical_name == former.canonical_name:
            return found._replace(candidate=former.candidate)
        found = found._replace(candidate=name if name.endswith(".") else self._candidate_of(found))
        if former.candidate not in self._candidates:
            return found
        if found.candidate in self._candidates[: self._candidates.index(former.candidate)]:
            return found
        for rdtype in filter(former.family, _FAMILIES):
            # If the previous result still stands, the failure has ended since ``getaddrinfo`` saw it.
            answer = self._answer(former.candidate, rdtype)
            if answer.outcome == "failed" or answer.owner == former.canonical_name:
                return LookupResult(error=f"the query for {former.candidate} failed")
        return found

    def _candidate_of(self, found: LookupResult) -> str:
        """The one of ``_candidates`` that has led to ``found``. Empty if that is unknown, or there is no choice."""
        if len(self._candidates) == 1:
            return ""
        if found.canonical_name in self._candidates:
            return found.canonical_name
        rdtype = "A" if found.family("A") else "AAAA"
        return next((each for each in self._candidates if self._ask(each, rdtype) in ("present", "in zone")), "")

    def _search_outside_zone(self, found: LookupResult) -> LookupResult:
        """Add the addresses that the name would have if our zone did not exist."""
        passed: list[str] = []
        for candidate in self._candidates:
            if self._is_in_zone(candidate):
                continue
            other = self._resolve(candidate)
            if self._is_in_zone(other.canonical_name):
                found = found._replace(aliases=tuple(dict.fromkeys((*found.aliases, other.canonical_name))))
            elif not other.addresses:
                passed.append(candidate)
            elif all(self._answer(each, "A").continues_search for each in passed):
                return other._replace(aliases=found.aliases)
            else:
                break
        return found

    def _keep_failed_families(self, found: LookupResult) -> LookupResult:
        """Add the previous addresses of each family that has disappeared, unless DNS confirms that it is gone."""
        former = self._former
        if found.addresses is None and former.addresses is None:
            return found
        addresses: list[bytes] = []
        error = found.error
        for rdtype in _FAMILIES:
            addresses += found.family(rdtype)
            has_disappeared = former.family(rdtype) and not found.family(rdtype)
            if has_disappeared and former.canonical_name and not self._is_withdrawn(found, rdtype):
                addresses += former.family(rdtype)
                error = error or f"the query for {rdtype} failed"
        if not addresses:
            return LookupResult((), "", found.aliases, error)
        source = found if found.canonical_name else former
        return LookupResult(tuple(addresses), source.canonical_name, found.aliases, error, source.candidate)

    def _is_withdrawn(self, found: LookupResult, rdtype: str) -> bool:
        """Whether DNS says that the host name has no records of this type."""
        # Ask for the owner of the addresses, so that an unrelated search domain that fails does not keep them alive.
        owner = found.canonical_name or self._former.canonical_name
        if self._ask(owner, rdtype) == "absent":
            return True
        if found.addresses or owner in self._candidates:
            return False
        # The CNAME that led to the owner may be what was removed. Our own zone would only repeat the old addresses.
        return all(self._ask(candidate, rdtype) in ("absent", "in zone") for candidate in self._candidates)

    def _ask(self, name: str, rdtype: str) -> _Outcome:
        return self._answer(name, rdtype).outcome

    def _answer(self, name: str, rdtype: str) -> Answer:
        """Query the system's name servers, once for each name and type."""
        if (name, rdtype) not in self._answers:
            self._answers[name, rdtype] = _query(self._config, name, rdtype, self._is_in_zone)
        return self._answers[name, rdtype]

    @cached_property
    def _config(self) -> ResolverConfig:
        return read_resolver_config(RESOLV_CONF)

    @cached_property
    def _candidates(self) -> list[str]:
        """The absolute names that the system's resolver tries, in the order of resolv.conf(5)."""
        if self._name.endswith("."):
            return [self._name]
        resolver = self._config.resolver
        name = dns.name.from_text(self._name, origin=None)
        domains = [*(resolver.search or [resolver.domain]), dns.name.root]
        if self._name.count(".") >= (1 if resolver.ndots is None else resolver.ndots):
            domains.insert(0, dns.name.root)
        candidates = []
        for domain in dict.fromkeys(domains):
            with suppress(dns.name.NameTooLong):
                candidates.append(name.concatenate(domain).to_text().lower())
        return candidates


def _call_getaddrinfo(name: str) -> LookupResult:
    try:
        found = getaddrinfo(name.encode(), None, type=socket.SOCK_STREAM, flags=socket.AI_CANONNAME)
    except socket.gaierror as exc:
        has_none = exc.errno in (socket.EAI_NONAME, socket.EAI_NODATA)
        return LookupResult(() if has_none else None, error=str(exc))
    addresses = {ip_address(address[0]).packed for *_, address in found}
    ipv4, ipv6 = (sorted(each for each in addresses if len(each) == size)[:ADDRESSES_MAX] for size in (4, 16))
    canonical_name = found[0][3] or name  # only the first entry has it
    return LookupResult((*ipv4, *ipv6), dns.name.from_text(canonical_name).to_text().lower())


def _query(config: ResolverConfig, name: str, rdtype: str, is_in_zone: Callable[[str], bool]) -> Answer:
    try:
        answer = config.resolver.resolve(name, rdtype, tcp=config.uses_tcp, raise_on_no_answer=False)
    except dns.resolver.NXDOMAIN:
        return Answer("absent")
    except dns.resolver.NoNameservers as exc:
        responses = [response for *_, response in exc.kwargs["errors"] if response is not None]
        return Answer("failed", is_servfail=any(each.rcode() == dns.rcode.SERVFAIL for each in responses))
    except (dns.exception.DNSException, OSError):
        return Answer("failed")
    if answer.rrset is not None:
        owner = answer.canonical_name.to_text().lower()
        return Answer("in zone" if is_in_zone(owner) else "present", owner)
    # An empty response from a server that neither has the zone nor recurses is a referral, and not NODATA.
    return Answer("absent" if answer.response.flags & (dns.flags.AA | dns.flags.RA) else "failed")


def _addresses_in_hosts_file(name: str) -> set[bytes]:
    """The packed addresses that the file lists for a name. ``getaddrinfo`` does not say where a result is from."""
    try:
        content = HOSTS_FILE.read_bytes().lower()
    except (FileNotFoundError, PermissionError):
        return set()
    wanted = name.encode()
    addresses = set()
    # The file can be large, so only the lines that contain the name are parsed.
    position = content.find(wanted)
    while position >= 0:
        start = content.rfind(b"\n", 0, position) + 1
        end = content.find(b"\n", position)
        if end < 0:
            end = len(content)
        fields = content[start:end].partition(b"#")[0].split()
        if wanted in fields[1:]:
            with suppress(ValueError):
                addresses.add(ip_address(fields[0].decode()).packed)
        position = content.find(wanted, end)
    return addresses
