"""Turns stored objects into definitions, for exports and for the differences that an apply reports."""

from __future__ import annotations

import base64
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from artemis.api.common.apply.definitions import (
    Check,
    Definition,
    FailoverPolicy,
    Group,
    Issuer,
    Key,
    PermanentInstance,
    Primary,
    Rule,
    Secret,
    Team,
    Token,
    address_in,
    has_valid_address,
)
from artemis.api.common.apply.messages import FieldChange
from artemis.api.common.apply.references import (
    CHECK_URL_FIELD,
    HIDDEN,
    generated_variable,
    key_reference,
    may_hold_secret,
    url_reference,
)
from artemis.api.common.text import share_text
from artemis.api.service.apply.excerpts import excerpts
from artemis.api.service.apply.variables import StoredSecrets
from artemis.api.service.registration import input_warnings
from artemis.api.service.traffic.rule_weights import released_weights
from artemis.checks.definitions import INSTANCE_CHECKS_MAX, CheckDefinition
from artemis.keys.model import KeyEntry
from artemis.model import Instance, Record, canonical
from artemis.part import Command
from artemis.regions.failover import Policy
from artemis.teams import model as teams
from artemis.traffic.model import RouteRule
from artemis.traffic.weights import WEIGHT_MAX, WeightedGroup, weights_by_name

SHOWN_CHARACTERS_MAX = 2_000
SHOWN_FIELDS_MAX = 100

_IDENTITY = ("service_id", "instance_id", "name", "key")
_HEADER = re.compile(r"checks\[\d\]\.headers\.")
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""The control characters, except tab and line feed."""
_DEFAULTS: dict[type, dict[str, object]] = {
    kind: {
        field.name: field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        for field in msgspec.structs.fields(kind)
    }
    for kind in (PermanentInstance, Check, Secret, Rule, Group, Primary, FailoverPolicy, Key, Team, Issuer, Token)
}


class Comparison(NamedTuple):
    """How an object differs from its definition."""

    step: Command | None = None
    """The command that makes the object match its definition. None if it already matches."""
    fields: Sequence[FieldChange] = ()
    warnings: Sequence[str] = ()
    credentials: Mapping[str, str] = {}
    """Further entries of the object's ``Origin``: for check URLs with a password, or for the secret of a token."""


def foreign_protocol(record: Record) -> str | None:
    """The protocol, such as ``consul``, if the instance has protocol-specific data that no definition can express."""
    foreign = record.foreign
    return None if foreign is None or foreign.protocol == input_warnings.PROTOCOL else foreign.protocol


def describe_instance(instance: Instance, checks: Sequence[CheckDefinition], home_region: str) -> PermanentInstance:
    """The shortest definition that registers this instance again. It contains the secrets of the checks."""
    metadata = {name: value or "" for name, value in (instance.metadata or {}).items()}
    tags = metadata.get("tags", "").split(",")
    if all(tag.strip() for tag in tags):
        del metadata["tags"]
    else:
        tags = []
    ip_in_url, port_in_url = address_in(instance.url)
    return PermanentInstance(
        service_id=instance.service_id,
        instance_id=instance.instance_id,
        url=instance.url or "",
        ip=None if (instance.ip or "") == ip_in_url else instance.ip or "",
        port=None if instance.port == port_in_url and has_valid_address(instance.url) else instance.port,
        region_id=None if canonical(instance.region_id) == canonical(home_region) else instance.region_id or "",
        zone_id=instance.zone_id or None,
        group_id=instance.group_id or None,
        machine_name=instance.machine_name or None,
        protocol=instance.protocol or None,
        health_check_url=instance.health_check_url or None,
        status=instance.status or "",
        tags=tags,
        metadata=metadata,
        checks=list(map(_describe_check, checks)),
    )


def _describe_check(definition: CheckDefinition) -> Check:
    fields = {name: value for name, value in asdict(definition).items() if name in Check.__struct_fields__}
    fields["headers"] = dict(definition.headers)
    return Check(**fields)


def without_secrets(instance: PermanentInstance, secrets: StoredSecrets) -> PermanentInstance:
    """Put references to variables in place of header values, and of URLs that have a query or came from a variable."""
    checks = []
    numbers = _check_numbers(instance, secrets)
    for position, check in enumerate(instance.checks):
        parts = (instance.service_id, instance.instance_id, str(numbers[position]))
        headers: dict[str, str | Secret] = {name: generated_variable("CHECK", *parts, name) for name in check.headers}
        url = check.url
        if isinstance(url, str) and ("?" in url or secrets.covers(f"checks[{position}].url")):
            url = url_reference(instance, numbers[position])
        checks.append(replace(check, url=url, headers=headers))
    return replace(instance, checks=checks)


def _check_numbers(instance: PermanentInstance, secrets: StoredSecrets) -> list[int]:
    """For each check, the number to use in the names of its generated environment variables.

    A check that was applied from an export keeps its number when its position changes. Otherwise a second export would
    give it the variables that the cluster has recorded for another check.
    """
    candidates = range(1, INSTANCE_CHECKS_MAX + 1)
    kept: dict[int, int] = {}
    for position, check in enumerate(instance.checks):
        prefix = f"checks[{position}]."
        recorded = {name for field, name in secrets.variables.items() if field.startswith(prefix)}
        if not recorded or not secrets.is_current:
            continue
        for number in candidates:
            parts = (instance.service_id, instance.instance_id, str(number))
            names = {generated_variable("CHECK", *parts, name).env for name in ("url", *check.headers)}
            if names & recorded and number not in kept.values():
                kept[position] = number
    unused = (number for number in candidates if number not in kept.values())
    return [kept.get(position) or next(unused) for position in range(len(instance.checks))]


def key_without_secret(entry: KeyEntry, secrets: StoredSecrets) -> Key:
    """The definition of a key, with a reference in place of a value that came from a variable."""
    if secrets.covers("value"):
        return Key(key=entry.key, value=key_reference(entry.key), flags=entry.flags)
    return describe_entry(entry)


def describe_rule(rule: RouteRule, *, is_by_name: bool) -> Rule:
    """The definition of a rule.

    The weights of a rule by name apply to all zones, so its definition lists zones only if some are excluded.
    """
    weights = released_weights(rule)
    by_name = weights_by_name(WeightedGroup(key.path, key.name, weight) for key, weight in weights.items())
    excludes_zones = any(by_name[key.name] and not weight for key, weight in weights.items())
    sums = Counter[tuple[str, str | None]]()
    if is_by_name and not excludes_zones:
        sums.update({(name, None): weight for name, weight in by_name.items()})
    else:
        for key, weight in weights.items():
            sums[key.name, key.zone_id] += weight
    scale = min(1.0, WEIGHT_MAX / max([1, *sums.values()]))  # a sum over zones may exceed the limit of one weight
    groups = [
        Group(group_id=name, zone_id=zone_id, weight=max(round(weight * scale), min(weight, 1)))
        for (name, zone_id), weight in sums.items()
    ]
    return Rule(service_id=rule.service_id, name=rule.name, groups=groups)


def describe_policy(policy: Policy) -> FailoverPolicy:
    return FailoverPolicy(
        service_id=policy.service_id,
        regions=list(policy.regions),
        min_up=policy.min_up or 1,
        always=policy.min_up is None,
    )


def describe_team(team: teams.Team) -> Team:
    return Team(
        name=team.name,
        services=list(team.services),
        exact_services=list(team.exact_services),
        keys=list(team.keys),
        share=None if team.share is None else share_text(team.share),
    )


def describe_key(key: str, value: bytes, flags: int) -> Key:
    """The definition of a key: as text if it is UTF-8 without control characters, else in Base64."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        text = None
    if text is not None and not _CONTROL.search(text):
        return Key(key=key, value=text, flags=flags)
    return Key(key=key, value_base64=base64.b64encode(value).decode(), flags=flags)


def describe_entry(entry: KeyEntry) -> Key:
    return describe_key(entry.key, entry.value, entry.flags)


def as_written(value: object) -> object:
    """A definition as plain values, without the fields that have their defaults."""
    if isinstance(value, msgspec.Struct):
        # msgspec's omit_defaults is not enough: it compares with the default by identity, not by equality.
        fields = msgspec.structs.asdict(value)
        defaults = _DEFAULTS[type(value)]
        return {name: as_written(each) for name, each in fields.items() if each != defaults[name]}
    if isinstance(value, dict):
        return {name: as_written(each) for name, each in value.items()}
    return list(map(as_written, value)) if isinstance(value, list) else value


def difference(
    old: Definition | None,
    new: Definition,
    was_secret: Callable[[str], bool] = lambda _: False,
    is_secret: Callable[[str], bool] = lambda _: False,
) -> list[FieldChange]:
    """The fields in which two definitions differ.

    ``was_secret`` and ``is_secret`` tell whether a field's old or new value came from an environment variable, and so
    must be masked.
    """
    if old == new:  # as most objects of a large set are
        return []
    before = {} if old is None else dict(_flattened(old))
    after = dict(_flattened(new))
    fields = [field for field in after | before if before.get(field) != after.get(field)]
    if old is None:
        fields = [field for field in fields if field not in _IDENTITY]
    changes = []
    for field in fields[:SHOWN_FIELDS_MAX]:
        old_text = _masked(field, before.get(field), was_secret)
        new_text = _masked(field, after.get(field), is_secret)
        changes.append(_field_change(field, old_text, new_text))
    if len(fields) > SHOWN_FIELDS_MAX:
        changes.append(FieldChange("…", None, f"{len(fields) - SHOWN_FIELDS_MAX} more fields"))
    return changes


def _flattened(definition: Definition) -> Iterator[tuple[str, str]]:
    if isinstance(definition, Rule):
        for group in definition.groups:
            zone = f"@{canonical(group.zone_id)}" if group.zone_id else ""
            yield f"weight of {canonical(group.group_id)}{zone}", str(group.weight)
    else:
        yield from _leaves("", as_written(definition))


def _leaves(path: str, value: object) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _leaves(f"{path}.{name}" if path else name, inner)
    elif isinstance(value, list) and path == "checks":
        for position, inner in enumerate(value):
            yield from _leaves(f"{path}[{position}]", inner)
    elif isinstance(value, list):
        yield path, ", ".join(value)
    else:
        yield path, value if isinstance(value, str) else msgspec.json.encode(value).decode()


def _field_change(field: str, old: str | None, new: str | None) -> FieldChange:
    if old and new and old not in (new, HIDDEN) and max(len(old), len(new)) > SHOWN_CHARACTERS_MAX:
        return FieldChange(field, *excerpts(old, new))
    return FieldChange(field, _shortened(old), _shortened(new))


def _masked(field: str, text: str | None, is_secret: Callable[[str], bool]) -> str | None:
    if text is None:
        return None
    if _HEADER.match(field) or (may_hold_secret(field) and is_secret(field)):
        return HIDDEN
    if CHECK_URL_FIELD.fullmatch(field) and "?" in text:
        return f"{text.partition('?')[0]}?{HIDDEN}"
    return text


def _shortened(text: str | None) -> str | None:
    if text is None or len(text) <= SHOWN_CHARACTERS_MAX:
        return text
    return f"({len(text)} characters)"
