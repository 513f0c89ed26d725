"""Describes how to restore a replaced or deleted region export, region import or failover policy."""

from __future__ import annotations

from artemis.api.common.access.prefixes import looks_like_pattern, typed_prefix
from artemis.api.programs.cli.removals.notice import Get, Loss, Row, Rows, Subject
from artemis.api.programs.cli.removals.quoting import Flag, command_line, masked_url, repeated
from artemis.model import canonical


def region_export(name: str) -> Subject:
    """The export to a region."""

    def read(get: Get) -> Rows:
        return {row["name"]: row for row in get("regions")["exports"] if row["name"] == canonical(name)}

    return Subject(read, export_loss)


def export_loss(old: Row, new: Row | None) -> Loss | None:
    """Describe how to restore an export that was deleted or narrowed. ``region export`` reports a new secret itself."""
    flags = [
        *repeated("service", map(typed_prefix, old["services"])),
        ("all", not old["services"]),
        ("update", new is not None),
        ("force", any(map(looks_like_pattern, old["services"]))),
    ]
    command = command_line("region export", [old["name"]], flags)
    if new is None:
        note = f"That prints a new invitation, which {old['name']} must import."
        return Loss(f"the export to {old['name']}", [command], notes=[note])
    covered = tuple(new["services"] or [""])
    if all(prefix.startswith(covered) for prefix in old["services"] or [""]):
        return None  # if it was widened, the command's warning names the former prefixes
    return Loss(f"the services of the export to {old['name']}", [command])


def region_import(name: str) -> Subject:
    """The import of a region."""

    def read(get: Get) -> Rows:
        rows = get("regions")["imports"]
        return {row["name"]: row for row in rows if row["name"] == canonical(name) and row["state"] != "removing"}

    return Subject(read, _import_loss)


def _import_loss(old: Row, new: Row | None) -> Loss | None:
    # Unless the URLs are pinned, they follow what the exporter announces anyway.
    keeps_urls = new is not None and (not old["pinned"] or (new["pinned"] and set(old["urls"]) <= set(new["urls"])))
    if new is not None and keeps_urls and old["instances_max"] == new["instances_max"]:
        return None
    urls = list(map(masked_url, old["urls"]))
    flags = [*repeated("url", urls if old["pinned"] else ()), ("instances-max", old["instances_max"])]
    note = f"INVITATION stands for a file from artemis region export, run in {old['name']} ({', '.join(urls)})."
    return Loss(f"the import of {old['name']}", [command_line("region import", ["INVITATION"], flags)], notes=[note])


def failover_policy(service: str) -> Subject:
    """The policy of a service itself, not the policy ``*`` that otherwise applies to it."""

    def read(get: Get) -> Rows:
        rows = get("failover", service=service)["services"]
        return {row["policy"]: row for row in rows if row.get("policy") == canonical(service)}

    return Subject(read, _policy_loss, service)


def _policy_loss(old: Row, new: Row | None) -> Loss | None:
    is_same = new is not None and all(old.get(name) == new.get(name) for name in ("regions", "min_up"))
    if new is not None and is_same and (new.get("reason") or not old.get("reason")):
        return None
    flags: list[Flag] = [
        ("to", ",".join(old["regions"])),
        ("always", True) if old.get("min_up") is None else ("min-up", old["min_up"]),
        ("reason", old.get("reason") or None),
    ]
    return Loss(f"the failover policy of {old['policy']}", [command_line("failover set", [old["policy"]], flags)])
