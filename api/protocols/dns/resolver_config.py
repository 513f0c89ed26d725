"""Configures a DNS client like the system's resolver.

dnspython rejects a whole ``resolv.conf`` for one entry that glibc would skip, so it gets only the valid entries.
"""

from __future__ import annotations

import io
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import dns.exception
import dns.inet
import dns.name
import dns.resolver

NAME_SERVERS_MAX = 3
"""The system's resolver ignores further ones."""


class ResolverConfig(NamedTuple):
    resolver: dns.resolver.Resolver
    uses_tcp: bool


def read_resolver_config(path: Path) -> ResolverConfig:
    """Read ``resolv.conf``, and the environment variables that amend it."""
    lines: list[bytes] = []
    with suppress(OSError):
        lines = path.read_bytes().splitlines()
    lines.append(b"search " + os.environb.get(b"LOCALDOMAIN", b""))
    lines.append(b"options " + os.environb.get(b"RES_OPTIONS", b""))
    entries = [line.decode("ascii", "replace").split() for line in lines if line[:1].isalpha()]

    servers = [words[1] for words in entries if words[0] == "nameserver" and words[1:]]
    servers = list(filter(dns.inet.is_address, servers))[:NAME_SERVERS_MAX] or ["127.0.0.1"]  # as in resolv.conf(5)
    options = [option for keyword, *words in entries if keyword == "options" for option in words]
    valid = [f"nameserver {server}" for server in servers] + [f"options {option}" for option in options]
    for keyword, *words in entries:
        if keyword in ("search", "domain"):
            valid.append(" ".join([keyword, *_valid_domains(words)]))

    resolver = dns.resolver.Resolver(configure=False)
    resolver.read_resolv_conf(io.StringIO("\n".join(valid)))
    resolver.lifetime = resolver.timeout * len(servers)  # one attempt at each
    return ResolverConfig(resolver, uses_tcp="use-vc" in options)


def _valid_domains(words: Iterable[str]) -> Iterator[str]:
    for word in words:
        with suppress(dns.exception.DNSException):
            yield dns.name.from_text(word.removeprefix(".").encode("ascii", "replace") or b".").to_text()
