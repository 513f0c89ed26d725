"""Finds the sockets that listen on a port, without connecting to them. Only Linux shows them."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from itertools import islice, takewhile


def listening_sockets(port: int | None) -> Iterator[str]:
    """Yield the name of each socket that listens on ``port``, as ``/proc/PID/fd`` shows it."""
    return (f"socket:[{int(row[9])}]" for row in _rows(port))


def listening_ips(port: int | None) -> Iterator[str]:
    """Yield the IP address of each socket that listens on ``port``."""
    for row in _rows(port):
        # The kernel prints an address as 32-bit words in the machine's byte order.
        digits = row[1].partition(b":")[0]
        words = [int(digits[start : start + 8], 16) for start in range(0, len(digits), 8)]
        address = ip_address(struct.pack(f"={len(words)}I", *words))
        if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:  # Java binds IPv4 addresses this way
            address = address.ipv4_mapped
        yield str(address)


def _rows(port: int | None) -> Iterator[list[bytes]]:
    for path in ("/proc/net/tcp", "/proc/net/tcp6"):
        # Listeners (state 0A) come first. A small buffer spares the kernel the walk through all connections.
        with suppress(OSError), open(path, "rb", buffering=256) as table:
            rows = takewhile(lambda row: row[3] == b"0A", map(bytes.split, islice(table, 1, None)))
            yield from (row for row in rows if int(row[1][-4:], 16) == port)
