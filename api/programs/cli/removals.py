"""Names on stderr the durable object that a command has removed. A terminal also gets the object's definition.

URLs, tags and metadata may hold secrets under any name, so they never go to a log or a pipe. The definition is what
``artemis export`` writes, and is read before the write. That read is optional: if it is denied, fails or is slow, the
command continues without a definition. Without a terminal, nothing is read.

A definition has neither a rule's staged weights nor a policy's reason. There is none for links to regions, or for what
``export`` leaves out.

A replacement is reported only if there is a definition, and so only to a terminal.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self, TypeVar

from artemis.api.programs.cli.api_client import connect_briefly, timeout_s
from artemis.api.programs.cli.options import options
from artemis.api.programs.cli.output import EXIT_UNKNOWN, CommandError, hint, printable, stderr_is_terminal
from artemis.api.programs.cli.permissions import is_denied
from artemis.errors import ArtemisError, Unavailable
from artemis.model import canonical
from artemis.traffic.weights import CANARY

READ_S_MAX = 2.0
READ_SHARE = 0.2
"""The part of the command's timeout that the reads for one notice may take together."""

_NOUNS = {
    "primaries": "the election of",
    "failover": "the failover policy of",
    "teams": "the team",
    "issuers": "the issuer",
    "tokens": "the token",
}

T = TypeVar("T")
Row = Mapping[str, Any]
Get = Callable[..., Row]
"""Takes a path below ``/api/`` and query parameters, and returns the response. Raises ``ArtemisError``."""


@dataclass
class Notice:
    """What to say about an object that a write removes or replaces. Enclose the write in its ``with`` statement."""

    what: str
    """A noun phrase, such as "the token shop"."""
    section: str
    """The section of an export that has such objects."""
    definitions: Sequence[Row] = ()
    """From before the write. An instance has one for each of its regions."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        # The write may have been applied, so report now: a retry would no longer find the old object. Skip this with
        # --json, where stderr must remain one JSON error.
        if isinstance(error, CommandError) and error.exit_code == EXIT_UNKNOWN and not options().json:
            self.report_if_defined("This may have replaced or removed")

    def report(self, opening: str = "This removed") -> None:
        """Name the object, and print its definitions, if any."""
        if not self.definitions:
            hint(printable(f"{opening} {self.what}."))
            return
        from artemis.api.programs.cli.apply import formats

        has_secret = any("secret" in each for each in self.definitions)
        remark = " Its secret is revoked, and returns only with --force." if has_secret else ""
        hint(printable(f"{opening} {self.what}.{remark} To restore it, save this as a .toml file for artemis apply:"))
        # Not indented, because that would change a value of several lines.
        hint("\n" + formats.dump({self.section: self.definitions}, "toml"))

    def report_if_defined(self, opening: str = "This replaced") -> None:
        """Like ``report``, for a write that does not tell whether the object existed."""
        if self.definitions:
            self.report(opening)


def notice_of(section: str, name: str, *, dry_run: bool = False) -> Notice:
    """Prepare the notice of an object that has one name: its own, or that of its service."""
    definitions = [] if dry_run else read_definitions(section, name)
    return Notice(f"{_NOUNS[section]} {name}", section, definitions)


def rule_notice(service: str, name: str) -> Notice:
    """Prepare the notice of a route rule."""
    rules = read_definitions("rules", service)
    definitions = [each for each in rules if canonical(each.get("name", CANARY)) == canonical(name)]
    return Notice(f"the rule {name} of {service}", "rules", definitions)


def instance_notice(service: str, instance: str, rows: Sequence[Row], definitions: Sequence[Row]) -> Notice:
    """Prepare the notice of an instance, from its ``rows`` in ``/api/instances`` and its service's definitions."""
    own = [each for each in definitions if canonical(each["instance_id"]) == canonical(instance)]
    by_region = {canonical(each["region_id"]) if "region_id" in each else None: each for each in own}
    found = []
    for row in rows:
        # A definition omits ``region_id`` if that is the cluster's own region. The URL keeps such a definition from
        # being taken for a row of another region that has none.
        definition = by_region.get(canonical(row.get("region_id"))) or by_region.get(None)
        if row.get("permanent") and definition is not None and definition.get("url", "") == (row.get("url") or ""):
            found.append(definition)
    return Notice(f"the permanent instance {instance} of {service}", "instances", found)


def registration_notice(service: str, instance: str, region: str | None) -> Notice:
    """Prepare the notice of the permanent instance that a registration replaces, if there is one."""
    return instance_notice(service, instance, *read_permanent(service, instance, region or ""))


def read_permanent(service: str, instance: str, region: str | None) -> tuple[list[Row], list[Row]]:
    """Return the last two arguments of ``instance_notice``, for one region or with None for all.

    Both are empty without a terminal, or if a read fails.
    """

    def read(get: Get) -> tuple[list[Row], list[Row]]:
        rows = [
            row for row in get("instances", service=service, instance=instance)["instances"] if row.get("permanent")
        ]
        if region is not None:
            rows = [row for row in rows if canonical(row.get("region_id")) == canonical(region)]
        # Most writes concern nothing permanent, and so need no export of their service.
        return rows, _export(get, "instances", service) if rows else []

    return _read_optionally("instances", service, read) or ([], [])


def read_definitions(section: str, name: str) -> list[Row]:
    """Return what ``artemis export`` writes for one service or name. Empty without a terminal, or if the read fails."""
    return _read_optionally(section, name, lambda get: _export(get, section, name)) or []


def _export(get: Get, section: str, name: str) -> list[Row]:
    from artemis.api.programs.cli.apply.export import Export

    def has_name(definition: Row) -> bool:
        return canonical(definition.get("service_id") or definition["name"]) == canonical(name)

    export, after = Export(), None
    while True:
        page = get("apply/definitions", section=section, prefix=name, hidden="true", after=after)
        export.add(section, page)
        after = page.get("next")
        if not after or not all(map(has_name, page["definitions"])):  # the longer names come last
            return list(filter(has_name, export.finish(with_values=False).get(section, ())))


def _read_optionally(section: str, name: str, read: Callable[[Get], T]) -> T | None:
    """Call ``read`` if a terminal would show its result, and the token may export this object. None if that fails."""
    if options().quiet or not stderr_is_terminal():
        return None

    def get(path: str, **query: str | None) -> Row:
        if (left_s := deadline - time.monotonic()) <= 0:
            raise Unavailable("the time for optional reads has passed", definite=True)
        with connect_briefly(left_s) as client:
            return client.request(f"/api/{path}", {"consistency": "linearizable", **query}).content

    try:
        if is_denied("admin") if section in ("teams", "issuers", "tokens") else is_denied("read", name):
            return None
        deadline = time.monotonic() + min(READ_S_MAX, READ_SHARE * timeout_s())
        return read(get)
    except (ArtemisError, CommandError):
        return None
