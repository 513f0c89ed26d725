"""Helpers for text that comes from clients."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache

CAPACITY_WARNING = "capacity: "
"""The prefix of warnings about capacity limits. They concern the whole cluster, so every member reports them."""
QUOTED_CHARACTERS_MAX = 60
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
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def percent(share: float) -> str:
    """Format a share between 0 and 1 as a percentage, adding digits to avoid rounding it to 0% or 100%."""
    value = 100 * round(share, 9)  # sums of shares have rounding errors
    digits = next((digits for digits in range(1, 8) if 0 < round(value, digits) < 100), 0)
    return f"{value:.{digits}f}".removesuffix(".0") + "%"


def region_warnings(stale: Iterable[str], failover_count: int, services: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the code and the message of the findings about stale links and about ``services`` in failover."""
    for region in stale:
        yield "import-stale", f"the link to {region} is stale; see `artemis region list`"
    if failover_count:
        names = ", ".join(services)
        more = ", …" if failover_count > len(services) else ""
        count = counted(failover_count, "service")
        yield "failover", f"{count} in failover: {names}{more}; see `artemis failover list`"
