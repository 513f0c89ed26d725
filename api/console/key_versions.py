"""The pages that restore keys: one key to its value before or after a write, or a prefix to an earlier moment."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from http import HTTPStatus

from artemis.api.console import values
from artemis.api.console.api_client import ApiClient, ConsoleError, Row
from artemis.api.console.content import PageContent, build_url, command_line
from artemis.api.console.forms import (
    Form,
    FormPage,
    FormResponse,
    fingerprint,
    if_outdated,
    number_field,
    required_field,
)
from artemis.api.service.text import whole_number
from artemis.api.service.times import parse_past_time_ms


async def key_version(api: ApiClient, query: Form) -> PageContent:
    key, revision = required_field(query, "key"), number_field(query, "revision")
    events = (await api.read("keys/history", key=key, limit=1, before=f"{revision + 1}-0"))["events"]
    if not events or events[0]["revision"] != revision:
        raise ConsoleError(HTTPStatus.NOT_FOUND, f"No write of {key!r} at revision {revision} is retained.")
    before = await _state_at(api, key, revision - 1)
    after = await _state_at(api, key, revision)
    difference = None
    if before["entry"] and after["entry"]:
        difference = await asyncio.to_thread(values.difference, before["entry"]["value"], after["entry"]["value"])
    fields = {
        "key": key,
        "event": events[0],
        "before": before,
        "after": after,
        "difference": difference,
        "current": (await api.read("keys/get", key=key))["entry"],
    }
    return PageContent(fields, command_line("kv get", key, options=[f"--revision={revision}"]))


async def _state_at(api: ApiClient, key: str, revision: int) -> Row:
    """Return the key's ``entry`` at a revision. If that version is no longer retained, ``missing`` has the reason."""
    try:
        return await api.read("keys/version", key=key, revision=revision)
    except ConsoleError as error:
        if error.status != HTTPStatus.GONE:
            raise
        return {"entry": None, "missing": error.message}


async def _submit_restore(api: ApiClient, form: Form) -> str:
    key, revision = required_field(form, "key"), number_field(form, "revision")
    api.require_current()  # a stale read could bring back a purged value
    entry = (await api.read("keys/version", key=key, revision=revision))["entry"]
    if entry is None:
        raise ConsoleError(HTTPStatus.NOT_FOUND, f"The key did not exist at revision {revision}. Nothing was changed.")
    body = {"key": key, "value": entry["value"], "flags": entry["flags"]}
    result = await api.write("keys/put", {**body, "expected_revision": number_field(form, "current")})
    done = "key-version" if result.content["succeeded"] else "not-restored"
    return build_url("keys", key=key, seen=result.revision, done=done)


async def restore_keys(api: ApiClient, query: Form) -> PageContent:
    """The form that restores the keys under ``prefix`` to the revision or time ``to``.

    Once both fields are filled in, the page also shows the result or the error of a dry run.
    """
    prefix, to = query.get("prefix", ""), query.get("to", "").strip()
    fields: Row = {"prefix": prefix, "to": to}
    if not (prefix and to):
        return PageContent(fields)
    try:
        plan = await api.read("keys/preview-restore", prefix=prefix, **_target(to, api.now_ms))
    except ConsoleError as error:
        if error.status not in (HTTPStatus.BAD_REQUEST, HTTPStatus.CONFLICT, HTTPStatus.GONE):
            raise
        return PageContent({**fields, "problem": error.message})  # the form stays, for another target
    previewed = fingerprint(plan["to_revision"], plan["restored"], plan["deleted"], plan["steps"], plan["writers"])
    command = command_line("kv restore", prefix, options=[f"--to={plan['to_revision']}"])
    return PageContent({**fields, "plan": plan, "previewed": previewed}, command)


def _target(text: str, now_ms: int) -> Row:
    if (revision := whole_number(text)) is not None:
        return {"revision": revision}
    if (at_ms := parse_past_time_ms(text, now_ms / 1000)) is None:
        message = "Enter a revision, or a time such as 2026-03-02T09:14, or a duration such as 15m."
        raise ConsoleError(HTTPStatus.BAD_REQUEST, message)
    return {"at": at_ms // 1000 * 1000 + 999}  # the whole second, because the console shows no milliseconds


async def _submit_restore_keys(api: ApiClient, form: Form) -> str | FormResponse:
    prefix = required_field(form, "prefix")
    required_field(form, "to")
    api.require_current()
    preview = await restore_keys(api, form)
    if "problem" in preview.fields:
        return FormResponse(HTTPStatus.CONFLICT, preview)
    if outdated := if_outdated(preview, form):
        return outdated
    result = await api.write("keys/restore", {"prefix": prefix, "revision": preview.fields["plan"]["to_revision"]})
    done = "restore-keys" if result.content["restored"] or result.content["deleted"] else "unchanged"
    return build_url("keys", prefix=prefix, history=1, seen=result.revision, done=done)


FORMS: Mapping[str, FormPage] = {
    "key-version": FormPage(key_version, _submit_restore),
    "restore-keys": FormPage(restore_keys, _submit_restore_keys),
}
