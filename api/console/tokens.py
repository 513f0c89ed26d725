"""The list of access tokens, and the forms that create and revoke them.

A new secret appears only in the body of the response to its form. That response is no redirect, is not shared between
viewers, does not update live, and may not be cached.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from http import HTTPStatus

from starlette.datastructures import QueryParams

from artemis.api.common.access.prefixes import SEPARATORS, parse_prefix
from artemis.api.config.addresses import NAME, NAME_RULE
from artemis.api.console.api_client import ApiClient, ConsoleError, Row
from artemis.api.console.content import PAGE_ROWS, PageContent, build_url, command_line
from artemis.api.console.forms import (
    Form,
    FormPage,
    FormResponse,
    fingerprint,
    if_outdated,
    number_field,
    require_typed_name,
    required_field,
)
from artemis.common.overrides import without_advice

PREFIX_FIELDS = ("services", "read_services", "read_keys", "write_keys", "locks")
LITERAL_ADVICE = "Put each value on its own line. If you mean it literally, use artemis token create --force"


async def tokens(api: ApiClient, query: QueryParams) -> PageContent:
    """One page of the tokens whose name contains ``text``, by name."""
    text, after = query.get("text", "").strip().lower(), query.get("after", "")
    by_name = await _all_tokens(api)
    names = sorted(name for name in by_name if name > after and text in name.lower())
    fields = {
        "tokens": [by_name[name] for name in names[:PAGE_ROWS]],
        "next": names[PAGE_ROWS - 1] if len(names) > PAGE_ROWS else None,
        "own": api.admin_token_id(),
    }
    return PageContent(fields, command_line("token list"), "tokens")


async def new_token(api: ApiClient, _: Form) -> PageContent:
    """The form for a new token."""
    await _all_tokens(api)  # fails without the admin permission, before the operator fills in the form
    return PageContent({})


async def _submit_new(api: ApiClient, form: Form) -> FormResponse:
    request = _token_request(form)
    # The choice to replace names one token, not its name. So sending it again, as reloading the result does, cannot
    # replace the token that it has created.
    version = _version_of((await _all_tokens(api)).get(request["id"]))
    is_own = request["id"] == api.admin_token_id()
    try:
        result = await api.write(
            "tokens/create", {**request, "force": form.get("replace") == version, "literal": False}
        )
    except ConsoleError as error:
        if error.reason_code == "name-in-use":
            return FormResponse(HTTPStatus.CONFLICT, PageContent({"taken": request["id"], "version": version}))
        if error.reason_code == "literal-value":
            cause = without_advice(error.message, error.reason_code)
            raise ConsoleError(error.status, f"{cause}. {LITERAL_ADVICE}.") from None
        raise
    return FormResponse(HTTPStatus.OK, PageContent({"created": result.content, "is_own": is_own}))


def _version_of(token: Row | None) -> str:
    """A fingerprint that changes when a token is changed or replaced, but not when it is used."""
    return fingerprint({field: value for field, value in (token or {}).items() if field != "used_at"})


def _token_request(form: Form) -> Row:
    """Return the body of ``tokens/create``. The API validates the rest."""
    name = required_field(form, "name").strip()
    if not re.fullmatch(NAME, name):
        raise ConsoleError(HTTPStatus.BAD_REQUEST, f"The name must have {NAME_RULE}.")
    request: Row = {"id": name, "right": required_field(form, "right"), "certificate": "certificate" in form}
    for field in (*PREFIX_FIELDS, "exact_services"):
        lines = [line.strip() for line in form.get(field, "").splitlines() if line.strip()]
        values = [_parse_line(field, line) for line in lines]
        # For the API, no list of services means all of them.
        if values and not (field in ("services", "read_services") and "" in values):
            request[field] = values
    if form.get("days"):
        request["days"] = number_field(form, "days")
    return request


def _parse_line(field: str, line: str) -> str:
    """Return the prefix or service id in one line of a list."""
    value = line
    if field in PREFIX_FIELDS:
        try:
            value = parse_prefix(line, "the field for whole names" if field == "services" else "")
        except ValueError as exc:
            raise ConsoleError(HTTPStatus.BAD_REQUEST, f"{field}: {exc}.") from None
    words = re.split(r"[\s;]+", line)
    if len(words) > 1 and all(word.endswith(SEPARATORS) for word in words):
        raise ConsoleError(HTTPStatus.BAD_REQUEST, f"{field}: {line!r} looks like a list. {LITERAL_ADVICE}.")
    return value


async def revoke_token(api: ApiClient, query: Form) -> PageContent:
    """Preview revoking a token. For the viewer's own token and the last admin token, the name must be typed."""
    name, by_name = required_field(query, "name"), await _all_tokens(api)
    token = by_name.get(name)
    admins = [each["id"] for each in by_name.values() if each["right"] == "admin" and not _has_expired(each, api)]
    is_own, is_last_admin = name == api.admin_token_id(), admins == [name]
    fields = {
        "token": token,
        "is_own": is_own,
        "is_last_admin": is_last_admin,
        "type_to_confirm": name if token and (is_own or is_last_admin) else None,
        "previewed": fingerprint(_version_of(token), is_last_admin),
    }
    return PageContent(fields, command_line("token delete", name))


async def _submit_revoke(api: ApiClient, form: Form) -> str | FormResponse:
    preview = await revoke_token(api, form)
    if preview.fields["token"] is None:
        return build_url("tokens", done="unchanged")
    if (outdated := if_outdated(preview, form)) is not None:
        return outdated
    require_typed_name(preview, form, "You could lose access")
    result = await api.write("tokens/delete", {"id": form["name"]})
    return build_url("tokens", seen=result.revision, done="revoke-token" if result.content["existed"] else "unchanged")


async def _all_tokens(api: ApiClient) -> dict[str, Row]:
    return {token["id"]: token for token in (await api.read("tokens"))["tokens"]}


def _has_expired(token: Row, api: ApiClient) -> bool:
    return "ends_at" in token and token["ends_at"] <= api.now_ms


FORMS: Mapping[str, FormPage] = {
    "new-token": FormPage(new_token, _submit_new),
    "revoke-token": FormPage(revoke_token, _submit_revoke),
}
