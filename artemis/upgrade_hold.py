"""The upgrade hold, which keeps a cluster at the log format of an earlier release so that it can be rolled back.

Operators name the release in the setting ``upgrade_hold``. Members exchange its log format (``consensus.digests``).
The hold is not replicated state, because the earlier release could not read that.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from artemis.commands import LOG_FORMAT
from artemis.errors import Unavailable

RELEASE_FORMATS: Final = {"0.4.0": 7, "0.5.0": 8, "0.6.0": 9, "0.7.0": 10, "0.8.0": 11, "0.9.0": 12}
"""The log format of each release that a hold may name.

Older formats lack transactions, so writes would not be atomic for as long as the hold lasts. The running version is
absent on purpose: a hold that named it by mistake would allow the newest format, and so finalize the upgrade.
"""


def capped_format(hold: int | None, current: int) -> int:
    """The newest format to which data in the ``current`` format may advance. A hold never lowers a format."""
    return LOG_FORMAT if hold is None else max(hold, current)


def hold_for(log_format: int) -> str | None:
    """The value of ``upgrade_hold`` that keeps a format, or None if it is the newest or too old to be held."""
    return next((version for version, newest in RELEASE_FORMATS.items() if newest == log_format), None)


def release_of(log_format: int) -> str:
    """Name the oldest release that reads a held format, such as "version 0.6.0"."""
    if version := hold_for(log_format):
        return f"version {version}"
    return f"a version with log format {log_format}"  # the hold of a member that runs a later version


def too_late(hold: int | None, stored_format: int) -> str | None:
    """Return a warning if the release that a hold names can no longer read the data."""
    if hold is None or stored_format <= hold:
        return None
    return f"upgrade_hold came too late: the data has log format {stored_format}, which {release_of(hold)} cannot read"


def require_format(required: int, current: int, holds: Mapping[str, int]) -> None:
    """Raise ``Unavailable`` if the members' ``holds`` keep the log from the format that a request requires."""
    if required <= current:
        return
    if members := sorted(member for member, hold in holds.items() if hold < required):
        raise Unavailable(
            f"this requires log format {required}, but upgrade_hold on {', '.join(members)} keeps format {current};"
            " remove that setting to finalize the upgrade",
            definite=True,
        )
