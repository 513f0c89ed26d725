"""The pages that restore keys: one key to its value before or after a write, or a prefix to an earlier moment."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus

from artemis.api.common.text import whole_number
from artemis.api.common.times import parse_past_time_ms
from artemis.api.console import values
from artemis.api.console.api_client import ApiClient, ConsoleError, Row
from artemis.api.console.content import EVENT_ROWS, PageContent, build_url, command_line
from artemis.api.console.forms import Form, FormPage, number_field, required_field

COMPARED_KEYS_MAX = 10
COMPARED_BYTES_MAX = 1024 * 1024
"""A page of a restore's differences ends with the key that reaches either of these limits."""


async def key_version(api: ApiClient, query: Form) -> PageContent:
    key, revision = required_field(query, "key"), number_field(query, "revision")
    events = (await api.read("keys/history", key=key, limit=1, before=f"{revision + 1}-0"))["events"]
    if not events or events[0]["revision"] != revision:
        raise ConsoleError(HTTPStatus.NOT_FOUND, f"No write of {key!r} at revision {revision} is retained.")
    before, after = await state_at(api, key, revision - 1), await state_at(api, key, revision)
    current = (await api.read("keys/get", key=key))["entry"]
    fields = {"key": key, "event": events[0], "before": before, "after": after, "current": current}
    if before["entry"] and after["entry"]:
        fields["difference"] = await values.compare(before["entry"]["value"], after["entry"]["value"])
    if _has_changed_since(events[0], after["entry"], current):
        # A restore would erase this, so the page shows it.
        later = fields["later"] = {"current": current, "writes": await writes_after(api, key, revision)}
        if current and (base := after["entry"] or before["entry"]):
            later["difference"] = await values.compare(base["value"], current["value"])
            later["base"] = base["revision"]
    return PageContent(fields, command_line("kv get", key, options=[f"--revision={revision}"]))


def _has_changed_since(write: Row, written: Row | None, current: Row | None) -> bool:
    """Whether a key has other content than ``write`` gave it, which may be unknown."""
    if current is None:
        return bool(write["type"] == "put")
    if current["revision"] == write["revision"]:
        return False
    return written is None or (written["value"], written["flags"]) != (current["value"], current["flags"])


async def writes_after(api: ApiClient, key: str, revision: int) -> list[Row]:
    """The last retained writes of a key that came after ``revision``."""
    events = (await api.read("keys/history", key=key, limit=EVENT_ROWS))["events"]
    return [event for event in events if event["revision"] > revision]


async def state_at(api: ApiClient, key: str, revision: int) -> Row:
    """Return the key's ``entry`` at a revision. If that version is no longer retained, ``missing`` has the reason."""
    try:
        return await api.read("keys/version", key=key, revision=revision)
    except ConsoleError as error:
        if error.status != HTTPStatus.GONE:
            raise
        return {"entry": None, "missing": error.message}


async def _submit_restore(api: ApiClient, form: Form) -> str:
    key, revision, seen = required_field(form, "key"), number_field(form, "restore"), number_field(form, "current")
    changed = ConsoleError(HTTPStatus.CONFLICT, "Nothing was restored: the key has changed since you opened this page.")
    page = (await key_version(api, form)).fields
    if seen != (page["current"]["revision"] if page["current"] else 0):
        raise changed
    if "later" in page and "overwrite" not in form:
        raise ConsoleError(HTTPStatus.CONFLICT, "Nothing was restored: confirm that the later changes are erased.")
    entry = (await api.read("keys/version", key=key, revision=revision))["entry"]
    if entry is None:
        raise ConsoleError(HTTPStatus.NOT_FOUND, f"The key did not exist at revision {revision}. Nothing was changed.")
    body = {"key": key, "value": entry["value"], "flags": entry["flags"], "expected_revision": seen}
    result = await api.write("keys/put", body)
    if not result.content["succeeded"]:
        raise changed
    return build_url("keys", key=key, seen=result.revision, done="key-version")


async def restore_keys(api: ApiClient, query: Form) -> PageContent:
    """The form that restores the keys under ``prefix`` to the revision or time ``to``.

    Once both fields are filled in, the page also shows the result or the error of a dry run.
    """
    prefix, to = query.get("prefix", ""), query.get("to", "").strip()
    fields: Row = {"prefix": prefix, "to": to}
    if not (prefix and to):
        return PageContent(fields)
    try:
        # A further page of differences is refused if an earlier one no longer shows what the restore would do.
        since = query.get("previewed_at")
        plan = await api.read("keys/preview-restore", prefix=prefix, unchanged_since=since, **_target(to, api.now_ms))
    except ConsoleError as error:
        if error.status not in (HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN, HTTPStatus.CONFLICT, HTTPStatus.GONE):
            raise
        return PageContent({**fields, "problem": error.message})  # the form stays, for another target
    options = [f"--to={plan['to_revision']}", f"--unchanged-since={plan['revision']}"]
    fields |= {"plan": plan, **await _differences(api, plan, query.get("after", ""))}
    return PageContent(fields, command_line("kv restore", prefix, options=options))


async def _differences(api: ApiClient, plan: Row, after: str) -> Row:
    """A page of the ``changes`` that a restore makes to values, for the keys after ``after``, and the ``next`` page."""
    steps = [step for step in plan["steps"] if step["action"] != "skip" and step["key"] > after]
    changes: list[Row] = []
    compared_bytes = 0
    for step in steps:
        if len(changes) == COMPARED_KEYS_MAX or compared_bytes >= COMPARED_BYTES_MAX:
            return {"changes": changes, "next": changes[-1]["key"]}
        # Not the current value: the restore is refused if the key has changed since the revision of the plan.
        lost = await state_at(api, step["key"], plan["revision"])
        restored: Row = {"entry": None}
        if step["action"] == "restore":
            restored = await state_at(api, step["key"], plan["to_revision"])
        change = {"key": step["key"], "lost": lost["entry"], "restored": restored["entry"]}
        change["missing"] = lost.get("missing") or restored.get("missing")
        if lost["entry"] and restored["entry"]:
            change["difference"] = await values.compare(lost["entry"]["value"], restored["entry"]["value"])
        changes.append(change)
        compared_bytes += sum(side["entry"]["size"] for side in (lost, restored) if side["entry"])
    return {"changes": changes, "next": None}


def _target(text: str, now_ms: int) -> Row:
    if (revision := whole_number(text)) is not None:
        return {"revision": revision}
    if (at_ms := parse_past_time_ms(text, now_ms / 1000)) is None:
        message = "Enter a revision, or a time such as 2026-03-02T09:14, or a duration such as 15m."
        raise ConsoleError(HTTPStatus.BAD_REQUEST, message)
    return {"at": at_ms // 1000 * 1000 + 999}  # the whole second, because the console shows no milliseconds


async def _submit_restore_keys(api: ApiClient, form: Form) -> str:
    prefix = required_field(form, "prefix")
    previewed = {name: number_field(form, name) for name in ("revision", "unchanged_since")}
    result = await api.write("keys/restore", {"prefix": prefix, **previewed})
    done = "restore-keys" if result.content["restored"] or result.content["deleted"] else "unchanged"
    return build_url("keys", prefix=prefix, history=1, seen=result.revision, done=done)


FORMS: Mapping[str, FormPage] = {
    "key-version": FormPage(key_version, _submit_restore),
    "restore-keys": FormPage(restore_keys, _submit_restore_keys),
}
