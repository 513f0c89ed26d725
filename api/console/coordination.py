"""The forms that change locks, primaries and keys.

The forms that revoke a lock, move a primary or change a key send back what their viewer saw: a fencing token, a
successor, or the key's revision. A form that is submitted late or twice therefore cannot revoke the next holder or
overwrite a newer value.
"""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import Final

from artemis.api.common.coordination.limits import KEY_VALUE_BYTES_MAX
from artemis.api.console import values
from artemis.api.console.api_client import ApiClient, ConsoleError, Row
from artemis.api.console.content import PAGE_ROWS, PageContent, build_url, command_line
from artemis.api.console.coordination_pages import folder_of
from artemis.api.console.forms import (
    Form,
    FormPage,
    FormResponse,
    fingerprint,
    if_outdated,
    number_field,
    required_field,
)
from artemis.api.console.key_versions import state_at, writes_after

KEY_FORM_BYTES_MAX: Final = 2 * KEY_VALUE_BYTES_MAX + 16 * 1024
"""Room for the other fields, a login, and the largest value, even if it is all line feeds, which are sent as CRLF."""


async def revoke(api: ApiClient, query: Form) -> PageContent:
    name, token = query.get("name", ""), number_field(query, "token")
    locks = (await api.read("locks", name=required_field(query, "name")))["locks"]
    holder = next((claim for lock in locks for claim in lock["holders"] if claim["token"] == token), None)
    successor = next((claim for lock in locks for claim in lock["waiters"]), None)
    command = command_line("locks", name, options=["--revoke", f"--holder={token}"])
    return PageContent({"name": name, "holder": holder, "successor": successor}, command)


async def _submit_revoke(api: ApiClient, form: Form) -> str:
    name, force = form.get("name", ""), "force" in form
    result = await api.write("locks/revoke", {"name": name, "token": number_field(form, "token"), "force": force})
    done = "forced" if force else "revoke"
    if result.content.get("ended"):
        done = "end-hold"
    return build_url("locks", name=name, seen=result.revision, done=done if result.content["revoked"] else "unchanged")


async def release_lock(api: ApiClient, query: Form) -> PageContent:
    """Preview destroying the ``session`` that holds ``key`` as a Consul lock."""
    key, session = required_field(query, "key"), required_field(query, "session")
    entry = await _entry(api, key)
    if entry is None or entry["session"] != session or "lock_index" not in entry:
        return PageContent({"entry": None})
    found = await api.read("keys", session=session, values="false", partial="true", limit=PAGE_ROWS)
    locks = {each["key"]: each["lock_index"] for each in found["entries"] if "lock_index" in each}
    return PageContent({"entry": entry, "found": found, "previewed": fingerprint(entry["lock_index"], locks)})


async def _submit_release(api: ApiClient, form: Form) -> str | FormResponse:
    preview = await release_lock(api, form)
    if preview.fields["entry"] is None:
        return build_url("keys", key=form["key"], done="unchanged")
    if (outdated := if_outdated(preview, form)) is not None:
        return outdated
    if "force" not in form:
        raise ConsoleError(HTTPStatus.BAD_REQUEST, "Nothing was changed. Select Force to confirm.")
    result = await api.write("sessions/close", {"id": form["session"]})
    done = "release-lock" if result.content["existed"] else "unchanged"
    return build_url("keys", key=form["key"], seen=result.revision, done=done)


async def move_primary(api: ApiClient, query: Form) -> PageContent:
    service = required_field(query, "service")
    found = (await api.read("primaries", service_id=service))["primaries"]
    if not found:
        raise ConsoleError(HTTPStatus.NOT_FOUND, f"The service {service!r} has no election.")
    return PageContent({"primary": found[0]}, command_line("primary move", service, options=["--to=INSTANCE"]))


async def _submit_move(api: ApiClient, form: Form) -> str:
    service = form.get("service", "")
    result = await api.write("primaries/move", {"service_id": service, "to": required_field(form, "to")})
    return build_url("primaries", seen=result.revision, done="move-primary", service=service)


async def enable_primary(api: ApiClient, query: Form) -> PageContent:
    return await _election(api, query, "primary enable")


async def disable_primary(api: ApiClient, query: Form) -> PageContent:
    return await _election(api, query, "primary disable")


async def _election(api: ApiClient, query: Form, command: str) -> PageContent:
    service = required_field(query, "service")
    found = (await api.read("primaries", service_id=service))["primaries"]
    return PageContent({"election": next(iter(found), None)}, command_line(command, service))


async def _submit_enable(api: ApiClient, form: Form) -> str:
    service = required_field(form, "service")
    result = await api.write("primaries/enable", {"service_id": service})
    return build_url("service", id=service, seen=result.revision, done="enable-primary")


async def _submit_disable(api: ApiClient, form: Form) -> str:
    service = required_field(form, "service")
    result = await api.write("primaries/disable", {"service_id": service})
    done = "disable-primary" if result.content["existed"] else "unchanged"
    return build_url("service", id=service, seen=result.revision, done=done)


async def edit_key(api: ApiClient, query: Form) -> PageContent:
    """The editor for the key ``key``, or for a new key below ``prefix``."""
    key = query.get("key", "")
    entry = await _entry(api, key) if key else None
    draft = values.ValueText("", "lf") if entry is None else values.editable(entry["value"])
    return _editor(key or query.get("prefix", ""), _version_of(entry), draft._asdict())


async def _resume_key(_api: ApiClient, form: Form) -> PageContent:
    """The editor with a draft. That stays based on the revision at which it was opened, so saving finds a conflict."""
    version = {
        "revision": number_field(form, "revision"),
        "flags": number_field(form, "flags"),
        "session": form.get("session"),
    }
    key, draft = form.get("key", ""), {"text": form["value"], "encoding": form.get("encoding", "")}
    # ``taken``: the name of a new key was in use. The version belongs to that key, not to a corrected name.
    if form.get("taken", key) != key:
        return _editor(key, _version_of(None), draft)
    return _editor(key, version, draft, is_taken="taken" in form)


async def _submit_key(api: ApiClient, form: Form) -> str | FormResponse:
    editor = (await _resume_key(api, form)).fields
    key, version, draft = editor["key"], editor["version"], editor["draft"]
    try:
        value = values.submitted(**draft)
    except ValueError as exc:
        raise ConsoleError(HTTPStatus.BAD_REQUEST, f"{exc} Nothing was changed.") from None
    # A put also replaces the key's flags and session, so the form sends them back unchanged. The put is conditional on
    # the revision, so it cannot restore outdated values.
    body = {"key": key, "value": value, "flags": version["flags"], "session": version["session"] or None}
    result = await api.write("keys/put", {**body, "expected_revision": version["revision"]})
    if result.content["succeeded"]:
        return build_url("keys", key=key, seen=result.revision, done="edit-key")
    current = await _entry(api, key)
    if current is not None and current["value"] == value:  # for example, after a save whose outcome was unknown
        return build_url("keys", key=key, seen=result.revision, done="key-has-value")
    conflict: Row = {"current": current, "writes": await writes_after(api, key, version["revision"])}
    is_taken = current is not None and (not version["revision"] or editor.get("is_taken"))
    if current is not None:
        # Compare with the version that was opened, so that the draft's own changes do not hide the colleague's.
        opened = (await state_at(api, key, version["revision"]))["entry"] if version["revision"] else None
        conflict["is_since_opened"] = opened is not None
        conflict["difference"] = await values.compare(value if opened is None else opened["value"], current["value"])
    shown = _editor(key, _version_of(current), draft, conflict=conflict, is_taken=is_taken)
    return FormResponse(HTTPStatus.CONFLICT, shown)


def _editor(key: str, version: Row, draft: Row, **notes: object) -> PageContent:
    options = [f"--expected-revision={version['revision']}", "--file=PATH"]
    options += [f"--flags={version['flags']}"] if version["flags"] else []
    command = command_line("kv put", key, options=options) if version["revision"] and not version["session"] else ""
    return PageContent({"key": key, "folder": folder_of(key), "version": version, "draft": draft, **notes}, command)


def _version_of(entry: Row | None) -> Row:
    if entry is None:
        return {"revision": 0, "flags": 0, "session": None}
    # A Consul lock outlasts a put that names no session, and only its own token may name it.
    session = None if "lock_index" in entry else entry["session"]
    return {"revision": entry["revision"], "flags": entry["flags"], "session": session}


async def delete_key(api: ApiClient, query: Form) -> PageContent:
    key = required_field(query, "key")
    entry = await _entry(api, key)
    is_undoable = (await api.read("keys/preview-delete", key=key))["undoable"] == "all"
    return PageContent({"key": key, "entry": entry, "is_undoable": is_undoable}, command_line("kv delete", key))


async def _submit_delete(api: ApiClient, form: Form) -> str:
    key, revision = required_field(form, "key"), number_field(form, "revision")
    entry = await _entry(api, key)
    if entry is not None and entry["revision"] == revision and "lock_index" in entry and "force" not in form:
        raise ConsoleError(HTTPStatus.BAD_REQUEST, "Nothing was changed. Select Force to confirm.")
    result = await api.write("keys/delete", {"key": key, "expected_revision": revision})
    if not result.content["succeeded"]:
        return build_url("keys", key=key, seen=result.revision, done="key-changed")
    return build_url("keys", prefix=folder_of(key) or None, seen=result.revision, done="delete-key")


async def _entry(api: ApiClient, key: str) -> Row | None:
    entry: Row | None = (await api.read("keys/get", key=key))["entry"]
    return entry


FORMS: Mapping[str, FormPage] = {
    "revoke": FormPage(revoke, _submit_revoke),
    "release-lock": FormPage(release_lock, _submit_release),
    "move-primary": FormPage(move_primary, _submit_move),
    "enable-primary": FormPage(enable_primary, _submit_enable),
    "disable-primary": FormPage(disable_primary, _submit_disable),
    "edit-key": FormPage(edit_key, _submit_key, _resume_key),
    "delete-key": FormPage(delete_key, _submit_delete),
}
