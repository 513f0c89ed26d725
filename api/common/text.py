"""Helpers for text that comes from clients."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any

from artemis.common.text import plural, url_host
from artemis.teams.model import NO_TEAM, WHOLE

QUOTED_CHARACTERS_MAX = 60
QUOTA_NOUNS = {
    "instances": "instances",
    "bytes": "bytes of instances",
    "nodes": "Consul nodes",
    "checks": "checks",
    "probes": "probes per second",
    "keys": "keys",
    "key_bytes": "bytes of keys",
}
"""What each quota counts that teams have shares of."""
_LITERALS = {None: "null", True: "true", False: "false"}


@lru_cache(maxsize=256)
def camel(name: str) -> str:
    """``service_id`` -> ``serviceId``."""
    first, *others = name.split("_")
    return first + "".join(map(str.capitalize, others))


def is_blank(text: str | None) -> bool:
    """Whether ``text`` is None, empty or only white space."""
    return not text or text.isspace()


def whole_number(text: str) -> int | None:
    """Parse ASCII digits. Returns None for any other text.

    19 digits are enough for 64 bits, and bound the cost of a conversion that is quadratic in the length.
    """
    return int(text) if len(text) <= 19 and text.isascii() and text.isdigit() else None


def shown(value: object) -> str:
    """Quote and truncate a client's value for an error message. None and booleans are spelled as in JSON."""
    if value is None or isinstance(value, bool):
        return _LITERALS[value]
    # Truncate first: the text may have megabytes, and repr() would escape all of them.
    text = repr(value[: QUOTED_CHARACTERS_MAX + 1] if isinstance(value, str) else value)
    return text if len(text) <= QUOTED_CHARACTERS_MAX else f"{text[:QUOTED_CHARACTERS_MAX]}…"


def counted(number: int, noun: str) -> str:
    """A number with its noun, such as "1 instance" or "2 instances"."""
    return f"{number} {plural(number, noun)}"


def size_text(size_bytes: int) -> str:
    """Format a size, such as "12 KiB" or "1.5 MiB"."""
    return f"{size_bytes / 2**20:.1f} MiB" if size_bytes >= 2**20 else f"{size_bytes / 2**10:.0f} KiB"


def percent(share: float) -> str:
    """Format a share between 0 and 1 as a percentage, adding digits to avoid rounding it to 0% or 100%."""
    value = 100 * round(share, 9)  # sums of shares have rounding errors
    digits = next((digits for digits in range(1, 8) if 0 < round(value, digits) < 100), 0)
    return f"{value:.{digits}f}".removesuffix(".0") + "%"


def share_text(share: int) -> str:
    """Format the share of a team exactly, such as "12.5%"."""
    return f"{100 * share / WHOLE:.4f}".rstrip("0").removesuffix(".") + "%"


def team_text(name: str) -> str:
    """Name a team in a sentence."""
    return "the names without a team" if name == NO_TEAM else f"team '{name}'"


def region_warnings(stale: Iterable[str], failover_count: int, services: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the code and the message of the findings about stale links and about ``services`` in failover."""
    for region in stale:
        yield "import-stale", f"the link to {region} is stale; see `artemis region list`"
    if failover_count:
        names = ", ".join(services)
        more = ", …" if failover_count > len(services) else ""
        count = counted(failover_count, "service")
        yield "failover", f"{count} in failover: {names}{more}; see `artemis failover list`"


def change_text(field: str, before: str | None, after: str | None) -> str:
    """Describe a change in an event, such as "port 80 -> 8080". Without values, it is only the field's name."""
    return field if before is None and after is None else f"{field} {before or 'none'} -> {after or 'none'}"


def change_texts(event: Mapping[str, Any]) -> list[str]:
    """Describe the ``changes`` of an event in a response."""
    return [change_text(each["field"], each.get("before"), each.get("after")) for each in event.get("changes", ())]


def outage_kind(outage: Mapping[str, Any]) -> str:
    """``orderly``, ``drain`` or ``failure``, for an outage in a response."""
    if outage["orderly"]:
        return "orderly"
    return "drain" if outage.get("drain") else "failure"


def began_on_purpose(outage: Mapping[str, Any]) -> bool:
    """Whether an outage in a response began with a drain, or with an unregistration without a crash."""
    event = outage.get("event", {})
    return event.get("event") in ("unregistered", "pulled-out") and "detail" not in event


def event_address(event: Mapping[str, Any]) -> str | None:
    """Where the instance of an event in a response is, or was."""
    if "in_traffic" not in event:  # the ip of an action is its target
        return None
    ip, port, url = event.get("ip"), event.get("port"), event.get("url")
    if ip and port:
        ip = f"{ip}:{port}" if ip.startswith("[") else f"{url_host(ip)}:{port}"
    return " ".join(filter(None, (ip, url))) or None


def some_of(names: Iterable[str], count_max: int = 3) -> str:
    """List the first few distinct names for a message, with an ellipsis if there are more."""
    distinct = list(dict.fromkeys(names))
    text = ", ".join(map(shown, distinct[:count_max]))
    return f"{text}, …" if len(distinct) > count_max else text
