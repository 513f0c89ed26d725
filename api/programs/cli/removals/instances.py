"""Describes how to restore a replaced or deleted permanent instance.

The settings of its checks come from its *definition*, as ``artemis export`` reads it, which hides the secrets.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import click

from artemis.api.common.times import exact_duration
from artemis.api.programs.cli.commands.checks import check_fields
from artemis.api.programs.cli.output import stderr_is_terminal
from artemis.api.programs.cli.removals.notice import Get, Loss, Row, Rows, Subject
from artemis.api.programs.cli.removals.quoting import MASK, Flag, command_line, masked_metadata, masked_url, repeated
from artemis.errors import ArtemisError, InvalidInput
from artemis.model import canonical

_PLAIN_FIELDS = ("url", "ip", "port", "zone_id", "group_id", "machine_name", "protocol", "health_check_url", "status")
_WITHOUT_FLAG = ("machine_name", "protocol", "health_check_url")


def permanent_instance(service: str, instance: str, region: str | None) -> Subject:
    """An instance in one region, or in all. The keys of its rows are the canonical regions."""
    return Subject(partial(_read, service, instance, region), _loss, service)


def definitions_of(get: Get, section: str, service: str) -> Iterator[Row]:
    """Yield what ``artemis export`` writes for one service."""
    after = None
    while True:
        page = get("apply/definitions", section=section, prefix=canonical(service), after=after)
        for definition in page["definitions"]:
            if canonical(definition["service_id"]) != canonical(service):
                return  # the services with a longer name come last
            yield definition
        if not (after := page.get("next")):
            return


def _read(service: str, instance: str, region: str | None, get: Get) -> Rows:
    rows = {
        canonical(row.get("region_id")): row
        for row in get("instances", service=service, instance=instance)["instances"]
        if "imported_from" not in row and (region is None or canonical(row.get("region_id")) == canonical(region))
    }
    by_region: dict[str | None, Row] = {}
    if any(row.get("permanent") for row in rows.values()):
        with suppress(ArtemisError):  # without the definitions, only the settings of the checks are missing
            for each in definitions_of(get, "instances", service):
                if canonical(each["instance_id"]) == canonical(instance):
                    by_region[canonical(each["region_id"]) if "region_id" in each else None] = each
    # A definition omits ``region_id`` if it is the cluster's own region. Its key here is None.
    merged = {key: _merged(row, by_region.get(key) or by_region.get(None)) for key, row in rows.items()}
    if any(map(_has_variables, merged.values())):
        # Check URLs that are hidden as secrets all look the same. Their probe targets reveal a change, so those are
        # compared, but never printed.
        with suppress(ArtemisError):
            checks = get("checks", service=service, instance=instance)["checks"]
            for key, row in merged.items():
                row["targets"] = {each["target"] for each in checks if canonical(each.get("region_id")) == key}
    return merged


def _merged(row: Row, definition: Row | None) -> dict[str, Any]:
    """Merge a listed instance with its definition. Instances with a lease, or from Consul's API, have no definition."""
    if definition is None or not row.get("permanent") or definition.get("url", "") != (row.get("url") or ""):
        metadata = {name: value or "" for name, value in (row.get("metadata") or {}).items() if name != "tags"}
        checks = [{"type": check["type"]} for check in row.get("checks", ())]
        return {**row, "metadata": metadata, "tags": row.get("tags", []), "checks": checks, "definition": None}
    # Take tags and metadata from the definition. The row also has those that an election of a primary has added.
    return {**row, "metadata": {}, "tags": [], "checks": [], **definition, "definition": definition}


def _loss(old: Row, new: Row | None) -> Loss | None:
    if not old.get("permanent"):
        return None
    what = f"the permanent instance {old['instance_id']} of {old['service_id']}"
    # Outside a terminal, the notice ends up in a log, and tags and metadata may hold secrets under any name.
    hides_values = not stderr_is_terminal()
    if new is not None:
        lost = list(_lost_fields(old, new))
        if not lost or (hides_values and set(lost) <= {"tags", "metadata"} and not _drops_entries(old, new)):
            return None
        what += f" (dropped or changed: {', '.join(lost)})"
    if hides_values:
        old = _with_masked_values(old)
    names = [old["service_id"], old["instance_id"]]
    if old["definition"] is None:
        flags = _register_flags({**old, "checks": []})
        kinds = ", ".join(check["type"] for check in old["checks"])
        notes = [f"It also had checks, whose settings could not be read: {kinds}."] if kinds else []
        notes.append("What another API, such as Consul's, has stored with it is not included.")
    else:
        flags = _register_flags(old)
        notes = []
        if _has_variables(old):
            notes.append('Set each variable ("env") to the URL or the header value that it stands for.')
    if hides_values and (old["tags"] or any(old["metadata"].values())):
        notes.append("The values of tags and metadata are shown only in a terminal.")
    if flags is None:
        return Loss(what, document={"instances": [_document(old)]}, notes=notes)
    return Loss(what, [command_line("register", names, flags)], notes=notes)


def _lost_fields(old: Row, new: Row) -> Iterator[str]:
    """Yield the names of what ``old`` has and ``new`` lacks. Mere additions lose nothing."""
    if not new.get("permanent"):
        yield "permanent"
    yield from (name.removesuffix("_id") for name in _PLAIN_FIELDS if old.get(name) and old[name] != new.get(name))
    if not set(old["tags"]) <= set(new["tags"]):
        yield "tags"
    if not old["metadata"].items() <= new["metadata"].items():
        yield "metadata"
    if old["definition"] is None or new["definition"] is None:
        has_checks = {check["type"] for check in old["checks"]} <= {check["type"] for check in new["checks"]}
    else:
        has_checks = all(check in new["checks"] for check in old["checks"])
    if not has_checks or ("targets" in old and "targets" in new and not old["targets"] <= new["targets"]):
        yield "checks"


def _drops_entries(old: Row, new: Row) -> bool:
    """Whether ``new`` has fewer tags or lacks a metadata name, as opposed to only having other values."""
    return len(set(new["tags"])) < len(set(old["tags"])) or not old["metadata"].keys() <= new["metadata"].keys()


def _with_masked_values(instance: Row) -> Row:
    """Mask every tag and every metadata value, also in the instance's definition."""
    masked = {
        "tags": [MASK for _ in instance["tags"]],
        "metadata": {name: MASK if value else value for name, value in instance["metadata"].items()},
    }
    definition = instance["definition"]
    if definition is not None:
        definition = {name: masked.get(name, value) for name, value in definition.items()}
    return {**instance, **masked, "definition": definition}


def _has_variables(instance: Row) -> bool:
    return any(check.get("headers") or isinstance(check.get("url"), dict) for check in instance["checks"])


def _document(instance: Row) -> Row:
    names = ("service_id", "instance_id", *_PLAIN_FIELDS, "tags", "metadata")
    document = dict(instance["definition"] or {name: instance[name] for name in names if instance.get(name)})
    document["region_id"] = instance.get("region_id") or ""
    if "url" in document:
        document["url"] = masked_url(document["url"])
    if "health_check_url" in document:
        address, mark, _ = masked_url(document["health_check_url"]).partition("?")
        document["health_check_url"] = f"{address}?{MASK}" if mark else address
    if "metadata" in document:
        document["metadata"] = {name: masked_metadata(name, value) for name, value in document["metadata"].items()}
    return document


def _register_flags(instance: Row) -> list[Flag] | None:
    """Return the options of ``artemis register`` for an instance, or None if they cannot express it."""
    if instance.get("status") != "up" or any(instance.get(name) for name in _WITHOUT_FLAG):
        return None
    if any(not name or "=" in name for name in instance["metadata"]):
        return None
    address, checks = _address_flags(instance), _check_flags(instance)
    if address is None or checks is None:
        return None
    # Pass an empty region or zone explicitly if its environment variable is set, because ``artemis register`` would
    # otherwise use the variable's value.
    region, zone = (
        instance.get(f"{name}_id") or ("" if os.environ.get(f"ARTEMIS_{name.upper()}") else None)
        for name in ("region", "zone")
    )
    flags = [
        *address,
        ("region", region),
        ("zone", zone),
        ("group", instance.get("group_id") or None),
        *repeated("tag", instance["tags"]),
        *repeated(
            "metadata", (f"{name}={masked_metadata(name, value)}" for name, value in instance["metadata"].items())
        ),
        ("permanent", True),
        *checks,
    ]
    words = (instance["service_id"], instance["instance_id"], *(str(value) for _, value in flags))
    # Not every shell can quote unprintable characters.
    return flags if all(word.isprintable() for word in words) else None


def _address_flags(instance: Row) -> list[Flag] | None:
    from artemis.client.local_instances import local_instance

    url, ip, port = instance.get("url") or "", instance.get("ip") or "", instance.get("port") or 0
    fields = {"instance_id": instance["instance_id"], "url": url}
    try:
        implied = local_instance([], instance["service_id"], fields)
        extra = {"ip": None if ip == implied.ip else ip, "port": None if port == implied.port else port}
        result = local_instance([], instance["service_id"], fields | extra)
    except InvalidInput:
        return None
    return [("url", masked_url(url)), *extra.items()] if (result.ip, result.port) == (ip, port) else None


def _check_flags(instance: Row) -> list[Flag] | None:
    checks = instance["checks"]
    if _has_variables(instance):
        return None
    interval_ms, remove_after_ms = (
        next((check[name] for check in checks if name in check), None) for name in ("interval_ms", "remove_after_ms")
    )
    given: dict[str, Any] = {
        "check": list(map(_check_text, checks)),
        "check_interval": interval_ms and interval_ms / 1000,
        "remove_after": remove_after_ms and remove_after_ms / 1000,
    }
    # The flags are right only if they lead to the same checks again.
    try:
        parsed = check_fields(given, instance.get("url") or "")
    except click.UsageError:
        return None
    if [{name: value for name, value in check.items() if value is not None} for check in parsed] != checks:
        return None
    return [
        *repeated("check", given["check"]),
        ("check-interval", interval_ms and exact_duration(interval_ms)),
        ("remove-after", remove_after_ms and exact_duration(remove_after_ms)),
    ]


def _check_text(check: Row) -> str:
    if check["type"] == "ttl":
        return f"ttl={exact_duration(check['ttl_ms'])}"
    target = check.get("url") or check.get("address") or ""
    if "service" in check:
        target += f"/{check['service']}"
    return f"{check['type']}={target}" if target else check["type"]
