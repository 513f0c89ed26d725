"""The upgrade hold, which keeps a cluster at the log format of the previous release so that it can be rolled back.

Operators name the release in the setting ``upgrade_hold``. Members exchange its log format (``consensus.digests``).
The hold is not replicated state, because the earlier release could not read that.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from artemis.commands import LOG_FORMAT
from artemis.errors import Unavailable

PREVIOUS_RELEASE: Final = "0.10.0"
"""The only release that a hold may name, and with which this version can share a cluster."""
PREVIOUS_FORMAT: Final = 13
"""The log format of ``PREVIOUS_RELEASE``, and the oldest in which this version serves (``consensus.format_gate``)."""


def capped_format(hold: int | None, current: int) -> int:
    """The newest format to which data in the ``current`` format may advance. A hold never lowers a format."""
    return LOG_FORMAT if hold is None else max(hold, current)


def hold_for(log_format: int) -> str | None:
    """The value of ``upgrade_hold`` that keeps a format, or None if it is the newest or too old to be held."""
    return PREVIOUS_RELEASE if log_format == PREVIOUS_FORMAT else None


def release_of(log_format: int) -> str:
    """Name the release of a held format, such as "version 0.10.0"."""
    if version := hold_for(log_format):
        return f"version {version}"
    return f"a version with log format {log_format}"  # the hold of a member that runs another version


def too_late(hold: int | None, stored_format: int) -> str | None:
    """Return a warning if the release that a hold names can no longer read the data."""
    if hold is None or stored_format <= hold:
        return None
    return f"upgrade_hold came too late: the data has log format {stored_format}, which {release_of(hold)} cannot read"


def require_format(required: int, current: int, holds: Mapping[str, int]) -> None:
    """Raise ``Unavailable`` if a request requires a newer format than the log has. ``holds`` may be the cause."""
    # A state in an older format has only not caught up yet: requests wait until it has ``PREVIOUS_FORMAT``.
    current = max(current, PREVIOUS_FORMAT)
    if required <= current:
        return
    if members := sorted(member for member, hold in holds.items() if hold < required):
        raise Unavailable(
            f"this requires log format {required}, but upgrade_hold on {', '.join(members)} keeps format {current};"
            " remove that setting to finalize the upgrade",
            definite=True,
        )
    raise Unavailable(
        "not all members are known to support this: one is unreachable or runs an older version",
        definite=True,
        reason_code="older-member",
    )
