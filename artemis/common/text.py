"""Rules of spelling that the node, the commands and the client share."""

from __future__ import annotations


def plural(number: int, noun: str) -> str:
    """The form of a regular ``noun`` that follows ``number``: "instance" for 1, otherwise "instances"."""
    return noun if number == 1 else f"{noun}s"


def url_host(host: str) -> str:
    """A host as it is written in a URL or before a port, where an IPv6 address needs brackets."""
    return f"[{host}]" if ":" in host else host
