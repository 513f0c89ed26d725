"""The page that shows what one write has changed in a key, and restores the value before or after it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from http import HTTPStatus

from artemis.api.console import values
from artemis.api.console.api_client import ApiClient, ConsoleError, Row
from artemis.api.console.content import PageContent, build_url, command_line
from artemis.api.console.forms import Form, FormPage, number_field, required_field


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
    """The ``entry`` of a key at a revision, or the reason why it is ``missing``."""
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


FORMS: Mapping[str, FormPage] = {"key-version": FormPage(key_version, _submit_restore)}
