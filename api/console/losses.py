"""The page of *lost* services, whose instances all vanished without unregistering, and the form to dismiss outages."""

from __future__ import annotations

from collections.abc import Mapping

from artemis.api.console.api_client import ApiClient
from artemis.api.console.content import PageContent, build_url, command_line
from artemis.api.console.forms import Form, FormPage, required_field


async def lost(api: ApiClient, query: Form) -> PageContent:
    found = await api.read("lost-services", after=query.get("after"))
    return PageContent({"found": found}, command_line("lost"), build_url("lost-services", after=query.get("after")))


async def dismiss(api: ApiClient, query: Form) -> PageContent:
    command = command_line("dismiss", required_field(query, "service"))
    return PageContent({"back": _list_url(query)}, command)


async def _submit_dismiss(api: ApiClient, form: Form) -> str:
    result = await api.write("lost-services/dismiss", {"service_ids": [required_field(form, "service")]})
    return _list_url(form, seen=result.revision, done="dismiss" if result.content["dismissed"] else "unchanged")


def _list_url(form: Form, **query: object) -> str:
    """The list to return to from the form: the outages of its service, or the lost services."""
    if form.get("back") == "outages":
        return build_url("outages", service=form["service"], orderly="true", **query)
    return build_url("lost", **query)


FORMS: Mapping[str, FormPage] = {"dismiss": FormPage(dismiss, _submit_dismiss)}
