"""Turns changes into events: for the recorder, for its import of the replicated state, and for reads of that state.

No event may contain a secret. So there are no values of keys, no digests of tokens, no definitions of checks, no user
information, query or options in a URL, and of metadata only the names, apart from ``PUBLIC_METADATA``.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from functools import cache
from hashlib import blake2b
from operator import attrgetter

from msgspec import Struct, msgpack
from msgspec.structs import replace

from artemis.access.tokens import ExtendedToken, TokenObservation
from artemis.api.common.endpoints import address_of
from artemis.api.common.foreign.metadata import INTERNAL_METADATA
from artemis.api.common.times import iso_time
from artemis.api.service import crashes
from artemis.api.service.checks.text import verdict_text
from artemis.api.service.clock import time_of
from artemis.api.service.history.model import (
    OLD_TOMBSTONE,
    REVISION,
    ActionId,
    DeletedToken,
    DismissalEvent,
    Event,
    FieldChange,
    Flag,
    InstanceEvent,
    InstanceEventName,
    KeyEvent,
    KeyEventName,
    PrimaryEvent,
    PrimaryEventName,
    Row,
    TokenEvent,
    TokenEventName,
)
from artemis.catalog.machines import addresses_of
from artemis.catalog.roles import Election
from artemis.catalog.tombstones import Tombstone
from artemis.changes import InstanceChange
from artemis.common.sorted_names import common_prefix
from artemis.coordination.primaries import ElectionObservation
from artemis.keys.model import RECEIPTS, KeysChanged
from artemis.keys.part import ForcedReleaseObservation
from artemis.model import Instance, InstanceHealth, Record, decode_instance
from artemis.outages.dismissals import DismissalEventObservation
from artemis.outages.losses import CrashObservation

PUBLIC_METADATA = ("version", "weight")
"""The metadata whose values events show."""
METADATA_CHANGES_MAX = 20
VALUE_CHARACTERS_MAX = 200
"""Longer names and values in the changes of an event are truncated."""
ADDRESS_CHARACTERS_MAX = 260
"""Enough for the longest host name with a port."""

_WITHOUT_CAUSE: dict[str, InstanceEventName] = {"new": "registered", "change": "changed", "delete": "removed"}
"""Event names of changes that have no cause. Before log format 4, expiry and unregistration were not told apart."""
_NOT_LISTED_METADATA = INTERNAL_METADATA | {*PUBLIC_METADATA}
"""The metadata that events do not list by name alone: it is hidden, or shown with its values."""
_PLAIN_FIELDS = ("ip", "port", "status", "zone_id", "group_id", "machine_name", "protocol")
_URL_FIELDS = ("url", "health_check_url")
_shown_fields = attrgetter(*_PLAIN_FIELDS, *_URL_FIELDS)
_TOKEN_FIELDS = ("right", "services", "exact_services", "read_services", "read_keys", "write_keys", "locks", "issuer")
_SCHEME = re.compile(r"(?:[A-Za-z][A-Za-z0-9+.-]*:)+//")
_END_OF_PATH = re.compile(r"[?#;]")
_START_OF_OPTIONS = re.compile(r"[,=\s]")
"""Connection strings have options without a query: ``redis://h,password=…`` and ``host=db password=…``."""
_OPTION = re.compile(r"[,\s][\w.-]{1,100}\s{0,10}=")
_FIRST_OPTION = re.compile(r"[\w.-]+\s*=")
_USER_AND_PASSWORD = re.compile(r"[^:\[,=\s]*:(?!\d+[,/\s])")
"""The start of user information, as opposed to that of a host with a port."""
_NO_ADDRESS = "without an address"
_MOVE = re.compile(r"was (.*?), is (.*?); (.*)", re.DOTALL)
"""The detail of an event ``replaced``."""


class ChangeContext(Struct, frozen=True, gc=False):
    """What only the recorder knows about a change of an instance, because the replicated state does not retain it."""

    former: Record | None = None
    stored: Record | None = None
    """The new record of a registration."""
    serving: int | None = None
    alters_serving: bool = True
    begins_outage: bool = False
    action: ActionId | None = None
    deleted_token: DeletedToken | None = None


NO_CONTEXT = ChangeContext()


def instance_row(change: InstanceChange, offset_ms: int, context: ChangeContext = NO_CONTEXT) -> Row:
    """The event for a change of an instance. ``offset_ms``: the wall clock minus the lease clock."""
    former, is_removal = context.former, change.removed
    encoded = (context.stored or change).encoded
    instance = decode_instance(encoded)
    name, detail = _WITHOUT_CAUSE[change.type], None
    if change.because is not None:
        name, detail = change.because, crashes.describe(change.crash) or _verdicts(change)

    changes: list[FieldChange] = []
    is_own = change.source == "own"
    left = public_addresses(instance) if is_removal and is_own else ()
    if former is not None and former.encoded != encoded:
        before = decode_instance(former.encoded)
        if _shown_fields(before) != _shown_fields(instance):
            changes += _field_changes(before, instance)
            has_moved = (before.ip, before.port, before.url) != (instance.ip, instance.port, instance.url)
            if has_moved and is_own and not is_removal:
                left = tuple(sorted({*public_addresses(before)} - {*public_addresses(instance)}))
            # A registration with another address restarts the checks, which the change reports as their failure.
            if has_moved and name in ("check-failed", "check-passed"):
                name, detail = "replaced", f"was {_endpoint(before)}, is {_endpoint(instance)}; {detail or 'no checks'}"
        if before.metadata != instance.metadata:
            changes += _metadata_changes(before.metadata or {}, instance.metadata or {})
    if former is not None and former.health is not change.health and not is_removal:
        old, new = _verdict(former.health), _verdict(change.health)
        if old != new:
            changes.append(FieldChange("health", old, new))

    is_minor = not context.alters_serving and not is_removal
    flags = _instance_flags(
        change.source == "import",
        context.action is not None,
        is_minor,
        context.begins_outage,
        context.deleted_token is not None,
        left != (),
    )
    # Nobody registers a permanent instance again by itself, so its removal has all that is needed to reach it.
    needs_url = not instance.ip or (is_removal and former is not None and former.permanent)
    event = InstanceEvent(
        event=name,
        region_id=instance.region_id,
        zone_id=instance.zone_id,
        service_id=instance.service_id,
        instance_id=instance.instance_id,
        ip=instance.ip,
        address=change.address,
        in_traffic=change.listed,
        port=instance.port or None,
        serving=context.serving,
        actor=change.actor,
        changes=tuple(changes),
        detail=detail,
        url=public_url(instance.url) if needs_url else None,
        action=context.action,
        deleted_token=context.deleted_token,
        left=left,
    )
    return Row(time_of(change, offset_ms), REVISION, change.revision, flags, event)


@cache  # combining members of an enum takes longer than the rest of an event
def _instance_flags(
    is_import: bool, is_effect: bool, is_minor: bool, begins_outage: bool, lost_token: bool, has_left: bool
) -> Flag:
    flags = Flag.IMPORTED_INSTANCES if is_import else Flag.LOCAL_INSTANCES
    for flag, applies in (
        (Flag.EXPANDED_ONLY, is_effect),
        (Flag.MINOR, is_minor),
        (Flag.OUTAGE, begins_outage),
        (Flag.AFTER_TOKEN_DELETION, lost_token),
        (Flag.DEPARTURE, has_left),
    ):
        if applies:
            flags |= flag
    return flags


def removal_row(tombstone: Tombstone) -> Row:
    """The event for a removal of which only the tombstone is left. It has the position of the removal's change."""
    key = tombstone.key
    source, number = REVISION, tombstone.revision
    if not number:  # before log format 9, only their keys tell the tombstones of one millisecond apart
        source, number = OLD_TOMBSTONE, int.from_bytes(blake2b(msgpack.encode(key), digest_size=7).digest())
    ids = key.region_id, None, key.service_id, key.instance_id
    detail = crashes.describe(tombstone.crash)
    event = InstanceEvent(
        tombstone.because, *ids, tombstone.ip, tombstone.address, False, actor=tombstone.actor, detail=detail
    )
    return Row(tombstone.at_ms, source, number, Flag.LOCAL_INSTANCES | Flag.TOMBSTONE, event)


def keys_row(change: KeysChanged) -> Row:
    """The one event for a write of any number of keys."""
    deleted = [write for write in change.writes if isinstance(write, str)]
    stored = [write.key for write in change.writes if not isinstance(write, str)]
    name: KeyEventName = "keys-changed"
    if not deleted:
        name = "keys-written"
    elif not stored:
        name = "keys-deleted"
    # The bridge adds a receipt to each write, which would leave the keys without a common prefix.
    keys = list({key for key in stored + deleted if not key.startswith(RECEIPTS)} or {*stored, *deleted})
    prefix = common_prefix(min(keys, default=""), max(keys, default=""))
    event = KeyEvent(name, prefix, len(keys), change.revision, change.address, change.actor)
    return Row(change.at_ms, REVISION, change.revision, Flag.KEYS, event)


def crash_row(observed: CrashObservation, at_ms: int) -> Row:
    """The event for a crash that has removed no instance."""
    key = observed.key
    event = InstanceEvent(
        event="crashed",
        region_id=key.region_id,
        zone_id=None,
        service_id=key.service_id,
        instance_id=key.instance_id,
        ip=None,
        address=observed.address,
        in_traffic=False,
        serving=observed.serving,
        actor=observed.actor,
        detail=crashes.describe(observed.crash),
    )
    return Row(at_ms, REVISION, observed.revision, Flag.LOCAL_INSTANCES, event)


def action_event(observed: object) -> DismissalEvent | KeyEvent | None:
    """The event for an action of an operator that the operation log lacks. None for any other observation."""
    match observed:
        case DismissalEventObservation(service_id, address, actor):
            return DismissalEvent("dismissed", service_id, address, actor)
        case ForcedReleaseObservation(keys, revision, address, actor):
            return KeyEvent("lock-forced", common_prefix(keys[0], keys[-1]), len(keys), revision, address, actor)
        case _:
            return None


def token_event(observed: TokenObservation) -> TokenEvent | None:
    """The event for a change of a token. None if nothing has changed."""
    former = None if observed.former is None else observed.former.extended()
    token = None if observed.token is None else observed.token.extended()
    before, after = _token_values(former), _token_values(token)
    changes = tuple(
        FieldChange(field, before.get(field), after.get(field))
        for field in before | after
        if before.get(field) != after.get(field)
    )
    name: TokenEventName
    if token is None:
        return None if former is None else TokenEvent("token-deleted", former.id, observed.address, observed.actor)
    if former is None:
        name = "token-created"
    elif former.digest != token.digest:
        name = "token-rotated"
    elif former != token:
        name = "token-changed"
    else:
        return None
    return TokenEvent(name, token.id, observed.address, observed.actor, changes)


def primary_event(first: ElectionObservation, last: ElectionObservation) -> PrimaryEvent | None:
    """The event for the changes of one service's election in one log entry. None if they cancel out."""
    former, election = first.former, last.election
    name: PrimaryEventName
    if former is None and election is not None:
        name = "election-started"
    elif former is not None and election is None:
        name = "election-ended"
    elif _primary_of(former) != _primary_of(election):
        name = "primary-changed"
    else:
        return None
    changes: tuple[FieldChange, ...] = ()
    if _primary_of(former) != _primary_of(election):
        changes = (FieldChange("primary", _primary_of(former), _primary_of(election)),)
    return PrimaryEvent(name, last.service_id, first.address, first.actor, changes)


def public_url(url: str | None) -> str | None:
    """A URL without its user information, parameters, query, fragment and options, which may have a password."""
    if not url:
        return None
    scheme = _SCHEME.match(url)
    start = "" if scheme is None else scheme[0]
    rest = url[len(start) :]
    # A password may contain unescaped "/", "?" or "#", so everything before the last "@" may be one. If that "@" could
    # also be in the query or an option, what follows it may be secret too.
    before, _, after = rest.rpartition("@")
    if _END_OF_PATH.search(before) or _ends_in_option(before, has_scheme=scheme is not None):
        return _clipped(f"{start}…")
    return _without_options(_clipped(start + _END_OF_PATH.split(after, maxsplit=1)[0]))


def public_addresses(instance: Instance) -> tuple[str, ...]:
    """The ``addresses_of`` an instance, without the secret parts of its URL."""
    addresses = addresses_of(instance.replace(url=public_url(instance.url)) if instance.url else instance)
    return tuple([each[:ADDRESS_CHARACTERS_MAX] for each in addresses])


def _ends_in_option(text: str, *, has_scheme: bool) -> bool:
    """Whether the text before an "@" is an address with options, such as ``h:6379,auth=a``, and not a user's."""
    if not has_scheme and _FIRST_OPTION.match(text):
        return True
    return _OPTION.search(text) is not None and _USER_AND_PASSWORD.match(text) is None


def without_secrets(event: Event) -> Event:
    """An event without the options of its URLs, which version 0.8.0 stored. The same object if it has none."""
    if not isinstance(event, InstanceEvent):
        return event
    url = _without_options(event.url)
    changes = event.changes and tuple(map(_change_without_options, event.changes))
    detail = event.detail
    if event.event == "replaced" and detail is not None:
        detail = _move_without_options(detail)
    if (url, changes, detail) == (event.url, event.changes, event.detail):
        return event
    return replace(event, url=url, changes=changes, detail=detail)


def _without_options(url: str | None) -> str | None:
    if url is None or (start := _START_OF_OPTIONS.search(url)) is None:
        return url
    return url[: start.start()] or "…"


def _change_without_options(change: FieldChange) -> FieldChange:
    if change.field not in _URL_FIELDS:
        return change
    return _url_change(change.field, _without_options(change.before), _without_options(change.after))


def _move_without_options(detail: str) -> str:
    move = _MOVE.fullmatch(detail)
    if move is None:
        return detail
    before, after, verdicts = move.groups()
    if ", is " in after:  # one of the URLs contains the separator, so the text after the first one may be secret
        after = "…"
    before, after = (each if each == _NO_ADDRESS else _without_options(each) for each in (before, after))
    return f"was {before}, is {after}; {verdicts}"


def _url_change(field: str, before: str | None, after: str | None) -> FieldChange:
    """The change between two public URLs. It has no values if only their secret parts differ."""
    return FieldChange(field) if before == after else FieldChange(field, before, after)


def _field_changes(before: Instance, after: Instance) -> Iterator[FieldChange]:
    for field in _PLAIN_FIELDS:
        old, new = getattr(before, field), getattr(after, field)
        if (old or None) != (new or None):
            yield FieldChange(field, _clipped(old), _clipped(new))
    for field in _URL_FIELDS:
        old, new = getattr(before, field), getattr(after, field)
        if (old or None) != (new or None):
            yield _url_change(field, public_url(old), public_url(new))


def _metadata_changes(before: Mapping[str, str | None], after: Mapping[str, str | None]) -> list[FieldChange]:
    changes = []
    for name in PUBLIC_METADATA:
        if (old := before.get(name)) != (new := after.get(name)):
            changes.append(FieldChange(f"metadata.{name}", _clipped(old), _clipped(new)))
    if others := dict(before.items() ^ after.items()).keys() - _NOT_LISTED_METADATA:
        changes += [FieldChange(f"metadata.{_clipped(name) or ''}") for name in sorted(others)[:METADATA_CHANGES_MAX]]
        if len(others) > METADATA_CHANGES_MAX:
            changes.append(FieldChange(f"{len(others) - METADATA_CHANGES_MAX} more metadata entries"))
    return changes


def _token_values(token: ExtendedToken | None) -> dict[str, str | None]:
    if token is None:
        return {}
    values: dict[str, str | None] = {}
    for field in _TOKEN_FIELDS:
        value = getattr(token, field)
        values[field] = _clipped(", ".join(value) if isinstance(value, tuple) else value)
    values["claims"] = _clipped(", ".join(f"{name}={value}" for name, value in token.claims))
    if token.ends_at_ms is not None:
        values["ends_at"] = iso_time(max(0, token.ends_at_ms))
    return values


def _primary_of(election: Election | None) -> str | None:
    return None if election is None or election.primary is None else _clipped(election.primary.instance_id)


def _endpoint(instance: Instance) -> str:
    if instance.ip and instance.port:
        return _clipped(address_of(instance.ip, instance.port)) or ""
    return public_url(instance.url) or _clipped(instance.ip) or _NO_ADDRESS


def _verdict(health: InstanceHealth | None) -> str | None:
    return None if health is None or (not health.checks and health.node is None) else health.verdict


def _verdicts(change: InstanceChange) -> str | None:
    if change.health is None or not (change.because or "").startswith("check-"):
        return None
    verdicts = list(map(verdict_text, change.health.checks))
    if change.health.node is not None:
        verdicts.append(f"Consul node: {change.health.node}")
    return "; ".join(verdicts) or "no checks"


def _clipped(value: str | int | None) -> str | None:
    if not value:
        return None
    text = str(value)
    return text if len(text) <= VALUE_CHARACTERS_MAX else f"{text[:VALUE_CHARACTERS_MAX]}…"
