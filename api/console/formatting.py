"""Template filters that turn API values into text for people."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

from artemis.api.common.endpoints import address_of
from artemis.api.common.text import change_texts, event_address, percent, size_text
from artemis.api.common.times import duration, exact_duration, prose_time
from artemis.api.console.tables import with_labels
from artemis.api.console.values import preview
from artemis.api.service.access.authenticator import DAY_MS
from artemis.common.text import plural

EVENT_LABELS = {
    "pull-out": "pulled out",
    "bring-back": "brought back",
    "pulled-out": "out of traffic",
    "brought-back": "back in traffic",
    "check-failed": "check failed",
    "check-passed": "check passed",
    "check-changed": "check changed",
    "check-removed": "removed by check",
    "failover": "failover began",
    "failback": "failover ended",
    "unlinked": "import removed",
    "lock-forced": "lock released by force",
    "dismissed": "outage dismissed",
    "policy-set": "policy set",
    "policy-deleted": "policy deleted",
    "rule-changed": "weights changed",
    "rule-staged": "weights staged",
    "rule-released": "weights released",
    "rule-rolled-back": "rolled back",
    "rule-deleted": "rule deleted",
}
"""Display names of the events whose API names do not read well."""
MARKS = {
    "up": "healthy",
    "passing": "healthy",
    "pulled-out": "out",
    "failing": "failing",
    "warning": "warns",
    "starting": "failing",
    "held": "failing",
    "current": "healthy",
    "syncing": "failing",
    "stale": "failing",
    "removing": "out",
}
"""The CSS class, and so the colour and shape, of each state. Any other state is marked as ``down``."""
UNBROKEN_CHARACTERS_MAX = 28
"""How much of an address stays on one line with its port. More would not fit on a phone."""
PORTS_MAX = 20
_PORT = re.compile(r":\d{1,5}(?!\d)/?")


def mark(state: str) -> str:
    """Return the CSS class for an instance's state or a check's verdict."""
    return MARKS.get(state, "down")


def state_of(row: Mapping[str, Any]) -> tuple[str, str]:
    """Return the label and the CSS class of a listed instance.

    The class follows ``routing_state``. For an instance that is down or held (kept listed although it may be dead), the
    label gives the cause: its registered status, ``silent`` or ``stale``. An instance without a traffic share
    looks like a pulled-out one, because both are left out on purpose.
    """
    state = row["routing_state"]
    label = row["state"] if state in ("down", "held") else state.replace("-", " ")
    if row.get("no_share"):
        return f"{label}, no requests", "out" if state == "up" else mark(state)
    return label, mark(state)


def event_label(event: str) -> str:
    return EVENT_LABELS.get(event) or event.replace("-", " ")


def split_at_ports(text: str) -> Iterator[tuple[str, bool]]:
    """Split text into pieces, and say of each whether it ends in a port and so must not be wrapped."""
    done = 0
    for port in islice(_PORT.finditer(text), PORTS_MAX):
        start = max(done, port.start() - UNBROKEN_CHARACTERS_MAX, text.rfind(" ", done, port.start()) + 1)
        yield text[done:start], False
        yield text[start : port.end()], True
        done = port.end()
    yield text[done:], False


def timestamp(at_ms: int, now_ms: int) -> str:
    """Format a time in UTC, omitting the date if it is today."""
    date, time, _ = prose_time(at_ms).split()
    return time if prose_time(now_ms).startswith(date) else f"{date} {time}"


def last_use(at_ms: int | None, now_ms: int) -> str:
    """Say when a token was last used, no more precisely than is known: a use is recorded at most once a day."""
    if not at_ms:
        return "not yet"
    days = (now_ms - at_ms) // DAY_MS
    if days < 1:
        return "in the last 24 hours"
    return "in the last 2 days" if days < 2 else f"about {days:,} days ago"


def is_link(url: str | None) -> bool:
    """Whether a registered URL is safe to render as a link, which a ``javascript:`` URL is not."""
    return (url or "").lower().startswith(("http://", "https://"))


FILTERS = {
    "address": address_of,
    "count": "{:,}".format,
    "counted": lambda number, noun: f"{number:,} {plural(number, noun)}",
    "duration": duration,
    "change_texts": change_texts,
    "event": event_label,
    "event_address": event_address,
    "exact_duration": exact_duration,
    "link": is_link,
    "mark": mark,
    "percent": percent,
    "plural": plural,
    "preview": preview,
    "size": size_text,
    "split_at_ports": split_at_ports,
    "state": state_of,
    "with_labels": with_labels,
}
