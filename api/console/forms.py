"""What the console's forms have in common: their interface, and the confirmation of a preview.

The cluster keeps changing while an operator reads a preview. So the form carries a fingerprint of what it showed, and
the preview is computed again on submission. If the two differ, nothing is changed and the operator gets the new one.

A handler reports a failure by raising ``ConsoleError``. The console then shows the form again, with the cause and with
the submitted fields in place of the query. So a form must submit the parameters of its page under the same names, and
take the values of its inputs from ``query``.

A draft that outlives its login is kept only in the login page, never in a URL or the browser's storage. After the
login, the form returns unsubmitted.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from hashlib import blake2b
from http import HTTPStatus
from typing import NamedTuple

import orjson

from artemis.api.console.api_client import ApiClient, ConsoleError, Row
from artemis.api.console.content import PageContent
from artemis.common.overrides import OVERRIDES

Form = Mapping[str, str]
ShowForm = Callable[[ApiClient, Form], Awaitable[PageContent]]

REASON = "--reason=TEXT"


class Draft(NamedTuple):
    """A submitted form. If it cannot be shown again at once, the login or error page carries it in hidden fields."""

    action: str
    fields: Form


class FormResponse(NamedTuple):
    """A page rendered directly in response to a submission, when a redirect would lose the input or the result."""

    status: int
    content: PageContent


class FormPage(NamedTuple):
    """The two handlers of a form. Both raise ``ConsoleError``.

    The form's template has the same name as the ``show`` function.
    """

    show: ShowForm
    submit: Callable[[ApiClient, Form], Awaitable[str | FormResponse]]
    """Returns the URL of the page with the result, or the page itself."""
    resume: ShowForm | None = None
    """Shows a draft again, if ``show`` cannot."""


def fingerprint(*facts: object) -> str:
    """Hash the facts that a preview shows. The form sends the hash back in its field ``previewed``."""
    return blake2b(orjson.dumps(facts), digest_size=8).hexdigest()


def if_outdated(preview: PageContent, form: Form) -> FormResponse | None:
    """Return the current ``preview`` with HTTP 409 if the operator confirmed a different preview, else None."""
    if form.get("previewed") in (None, "", preview.fields.get("previewed")):
        return None
    return FormResponse(HTTPStatus.CONFLICT, preview._replace(fields={**preview.fields, "outdated": True}))


def require_typed_name(preview: PageContent, form: Form, danger: str = "No instance would be available") -> None:
    """Raise ``ConsoleError`` unless the operator has typed the preview's ``type_to_confirm``, if it has one."""
    name = preview.fields.get("type_to_confirm")
    if name and form.get("sure", "").strip() != name.strip():
        raise ConsoleError(HTTPStatus.BAD_REQUEST, f"Nothing was changed. {danger}: type {name!r} to confirm.")


def author_of(form: Form) -> Row:
    """Return who makes a change and why, as fields of an API request."""
    return {name: form.get(name, "").strip() for name in ("by", "reason")}


def refusal_of(error: ConsoleError) -> Row:
    """Return the template variables that show why the node has refused a preview. Raises any other ``error``.

    ``insisting`` has the query parameter that overrides the guard, if there is one.
    """
    if error.status != HTTPStatus.BAD_REQUEST:
        raise error
    override = OVERRIDES.get(error.reason_code) if error.reason_code else None
    fields: Row = {"problem": error.message, "previewed": "refused"}
    if override is not None and override.value is not None:
        fields["insisting"] = {override.field: "on" if override.value else "off"}
        fields["insisting_effect"] = override.effect
    return fields


def required_field(form: Form, name: str) -> str:
    if not form.get(name):
        raise ConsoleError(HTTPStatus.BAD_REQUEST, f"{name}: is required")
    return form[name]


def number_field(form: Form, name: str) -> int:
    text = required_field(form, name)
    if not (text.isascii() and text.isdigit() and len(text) <= 20 and int(text) < 2**64):
        raise ConsoleError(HTTPStatus.BAD_REQUEST, f"{name}: must be a number from 0 to {2**64 - 1}")
    return int(text)
