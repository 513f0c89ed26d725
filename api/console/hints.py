"""Says why a filter finds nothing. The lists of services, instances and machines get their hints from the node.

Every name in a hint comes from a read with the viewer's own token, so none is revealed that the viewer may not read.
"""

from __future__ import annotations

from collections.abc import Iterable
from http import HTTPStatus

from artemis.api.common.text import shown
from artemis.api.console.api_client import ROWS_MAX, ApiClient, ConsoleError, Row

FOLDER_DEPTH_MAX = 10
"""How many levels of a key prefix are searched for another case. The first ``ROWS_MAX`` names of each are compared."""


async def service_hints(api: ApiClient, service: str, instance: str = "") -> list[str]:
    """Say so if the cluster has no trace of a service, or of an instance of it."""
    if not service:
        return []
    # Explaining a whole service that exists would examine each of its instances.
    if not instance and (await _read(api, "instances", service=service, limit=1)).get("instances"):
        return []
    reasons = (await _read(api, "why", service=service, instance=instance)).get("reasons", ())
    return [each["text"] for each in reasons if each["code"] in ("other-spelling", "never-seen")]


async def team_hints(api: ApiClient, team: str) -> list[str]:
    """Say so if a team has no service."""
    found = await _read(api, "services", team=team, explain="true", limit=1) if team else {}
    return list(found.get("hints", ()))


def time_hints(api: ApiClient, since_ms: int) -> list[str]:
    """Say so if a period has not begun, which usually means that it was given in local time."""
    return ["Since is in the future. Times are in UTC."] if since_ms > api.now_ms else []


async def actor_hints(api: ApiClient, actor: str, **filters: str | None) -> list[str]:
    """Hints for a name that is not under By in any event that has the other ``filters``."""
    if not actor:
        return []
    names: set[str] = set()
    for event in (await _read(api, "history", **filters, collapse="true", limit=ROWS_MAX)).get("events", ()):
        names.update(filter(None, (event.get("by"), *event.get("actor", {}).values())))
    meant = min((name for name in names if name != actor and name.lower() == actor.lower()), default=None)
    return [_case_hint("An actor must match as a whole, and is case-sensitive.", meant)]


async def key_hints(api: ApiClient, prefix: str) -> list[str]:
    """Hints for a prefix that no key has."""
    if not _has_case(prefix):
        return []
    meant = ""
    for part in prefix.split("/", FOLDER_DEPTH_MAX):
        wanted = prefix[: len(meant) + len(part) + 1]
        found = await _read(api, "keys", prefix=meant, separator="/", values="false", partial="true", limit=ROWS_MAX)
        names = [*found.get("prefixes", ()), *(entry["key"] for entry in found.get("entries", ()))]
        meant = _spelled_as_in(names, wanted)
        if not meant or len(meant) == len(prefix):
            break
    is_other_case = len(meant) == len(prefix) and meant != prefix
    return [_case_hint("Keys are case-sensitive.", meant if is_other_case else None)]


async def lock_hints(api: ApiClient, prefix: str) -> list[str]:
    """Hints for a prefix that no native or Consul lock has. The first ``ROWS_MAX`` of each kind are compared."""
    if not _has_case(prefix):
        return []
    native = await _read(api, "locks", limit=ROWS_MAX)
    consul = await _read(api, "keys", locked="true", values="false", partial="true", limit=ROWS_MAX)
    names = [lock["name"] for lock in native.get("locks", ())] + [entry["key"] for entry in consul.get("entries", ())]
    meant = _spelled_as_in(names, prefix)
    return [_case_hint("Names of locks are case-sensitive.", meant if meant != prefix else None)]


def _has_case(text: str) -> bool:
    return text.lower() != text.upper()


def _spelled_as_in(names: Iterable[str], prefix: str) -> str:
    """``prefix`` as one of the names spells it, unchanged if possible. Empty if none has it in any case."""
    spellings = {start for name in names if (start := name[: len(prefix)]).lower() == prefix.lower()}
    return prefix if prefix in spellings else min(spellings, default="")


def _case_hint(rule: str, meant: str | None) -> str:
    return f"{rule} Did you mean {shown(meant)}?" if meant else rule


async def _read(api: ApiClient, path: str, **query: str | int | None) -> Row:
    """Read for a hint. A page must not fail because its viewer may not read more than the page itself."""
    try:
        return await api.read(path, **query)
    except ConsoleError as error:
        if error.status not in (HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN):
            raise
        return {}
