"""The page of *lost* services, whose instances all vanished without unregistering, and the form that dismisses one."""

from __future__ import annotations

from collections.abc import Mapping

from artemis.api.console.api_client import ApiClient
from artemis.api.console.content import PageContent, build_url, command_line
from artemis.api.console.forms import Form, FormPage, required_field


async def lost(api: ApiClient, query: Form) -> PageContent:
    found = await api.read("lost-services", after=query.get("after"))
    return PageContent({"found": found}, command_line("lost"), build_url("lost-services", after=query.get("after")))


async def dismiss(api: ApiClient, query: Form) -> PageContent:
    return PageContent({}, command_line("dismiss", required_field(query, "service")))


async def _submit_dismiss(api: ApiClient, form: Form) -> str:
    result = await api.write("lost-services/dismiss", {"service_ids": [required_field(form, "service")]})
    return build_url("lost", seen=result.revision, done="dismiss" if result.content["dismissed"] else "unchanged")


FORMS: Mapping[str, FormPage] = {"dismiss": FormPage(dismiss, _submit_dismiss)}
