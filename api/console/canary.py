"""The forms that start a canary, change its share, promote it, roll it back and delete its rule, after a preview."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from http import HTTPStatus

from artemis.api.console.api_client import ROWS_MAX, ApiClient, ConsoleError, Row
from artemis.api.console.content import PageContent, build_url, command_line
from artemis.api.console.forms import (
    REASON,
    Form,
    FormPage,
    FormResponse,
    ShowForm,
    author_of,
    fingerprint,
    if_outdated,
    refusal_of,
    require_typed_name,
    required_field,
)
from artemis.model import canonical
from artemis.traffic.model import DEFAULT_GROUP
from artemis.traffic.weights import CANARY

SUGGESTED_GROUPS_MAX = 20


async def canary(api: ApiClient, query: Form) -> PageContent:
    """Ask for a group and its share. Once both are given, also preview the effect and ask for confirmation."""
    service, group = required_field(query, "service"), query.get("group", "").strip()
    rules = (await api.read_traffic(service))["rules"]
    rule = next((rule for rule in rules if canonical(rule["name"]) == CANARY), None)
    known = {canonical(row["group_id"]) for row in rule["groups"]} if rule else set()
    running = await _running_groups(api, service)
    # The next release comes first, because the groups of earlier ones would crowd it out.
    new = sorted(running - known)
    groups = [*new, *sorted(running & known), *sorted(known - running)][:SUGGESTED_GROUPS_MAX]
    fields: Row = {"current": rule, "groups": groups, "is_change": canonical(group) in known}
    if rule and len(new) == 1:
        fields["next_group"] = new[0]
    if not (group and query.get("percent")):
        return PageContent(fields)
    try:
        request = _share_request(query)
        fields |= await _preview(api, "rules/set", request, query)
    except ConsoleError as error:
        return PageContent(fields | refusal_of(error))
    percent = f"{request['canary']['percent']:f}".rstrip("0").removesuffix(".")
    return PageContent(fields, command_line("canary set", service, group, percent, options=_options(query)))


async def promote(api: ApiClient, query: Form) -> PageContent:
    """Preview the end of a rollout, which gives a group all requests."""
    request = _promotion_request(query)
    try:
        fields = await _preview(api, "rules/promote", request, query)
    except ConsoleError as error:
        return PageContent(refusal_of(error))
    command = command_line("canary promote", request["service_id"], request["group_id"], options=_options(query))
    return PageContent(fields, command)


async def roll_back(api: ApiClient, query: Form) -> PageContent:
    """Preview a rollback, which removes a group's share of the traffic and drains its instances."""
    request = _group_request(query)
    command = command_line("canary rollback", request["service_id"], request["group_id"], options=[REASON])
    return PageContent(await _preview(api, "rules/rollback", request, query), command)


async def delete_rule(api: ApiClient, query: Form) -> PageContent:
    """Preview deleting the canary rule, after which callers treat all instances alike."""
    request = _rule_request(query)
    command = command_line("rule delete", request["service_id"], CANARY, options=[REASON])
    return PageContent(await _preview(api, "rules/delete", request, query), command)


def _rule_request(form: Form) -> Row:
    return {"service_id": required_field(form, "service"), "rule": CANARY}


def _group_request(form: Form) -> Row:
    return {**_rule_request(form), "group_id": required_field(form, "group")}


def _promotion_request(form: Form) -> Row:
    return {**_group_request(form), **_force(form)}


def _force(form: Form) -> Row:
    return {"force": True} if form.get("force") else {}


def _options(form: Form) -> list[str]:
    return ["--force", REASON] if form.get("force") else [REASON]


def _share_request(form: Form) -> Row:
    group = required_field(form, "group").strip()
    with suppress(ValueError):
        if 0 <= (percent := float(form.get("percent", ""))) <= 100:
            share = {"group_id": group, "percent": abs(percent)}  # not -0
            return {**_rule_request(form), "canary": share, **_force(form)}
    raise ConsoleError(HTTPStatus.BAD_REQUEST, "The share must be a number from 0 to 100, such as 10 or 0.5.")


async def _running_groups(api: ApiClient, service: str) -> set[str]:
    """Return the canonical groups of the service's first instances. They are only suggestions."""
    instances = (await api.read("instances", service=service, limit=ROWS_MAX))["instances"]
    return {canonical(row.get("group_id")).strip() or DEFAULT_GROUP for row in instances if "imported_from" not in row}


async def _preview(api: ApiClient, path: str, request: Row, query: Form) -> Row:
    """Return the template variables that show what a change would do."""
    effect = await api.dry_run(path, {**request, **author_of(query)})
    codes = sorted({warning["code"] for warning in effect["warnings"]})
    return {
        "effect": effect,
        "previewed": fingerprint(effect["summary"], codes),
        "type_to_confirm": request["service_id"] if effect["needs_confirmation"] else None,
    }


def _rule_form(show: ShowForm, path: str, request_of: Callable[[Form], Row], action: str) -> FormPage:
    """A form whose change is previewed by ``show``, and made by sending ``request_of(form)`` to ``/api/<path>``."""

    async def submit(api: ApiClient, form: Form) -> str | FormResponse:
        """Make the change if the form confirms the current preview, and return the URL of the service's page.

        If the form confirms an outdated preview, change nothing and return the current preview instead.
        """
        request, preview = request_of(form), await show(api, form)
        if "problem" in preview.fields:
            return FormResponse(HTTPStatus.BAD_REQUEST, preview)
        if (outdated := if_outdated(preview, form)) is not None:
            return outdated
        require_typed_name(preview, form)
        result = await api.write(path, {**request, **author_of(form)})
        done = _result_code(action, result.content)
        return build_url("service", id=request["service_id"], seen=result.revision, done=done)

    return FormPage(show, submit)


def _result_code(action: str, effect: Row) -> str:
    """The key of the message that is shown after ``action``."""
    codes = {warning["code"] for warning in effect["warnings"]}
    if "none-available" in codes:
        return "canary-none-available"
    if action in ("canary", "promote") and codes & {"empty-group", "no-match"}:
        return "canary-empty"
    return action


FORMS: Mapping[str, FormPage] = {
    "canary": _rule_form(canary, "rules/set", _share_request, "canary"),
    "promote": _rule_form(promote, "rules/promote", _promotion_request, "promote"),
    "roll-back": _rule_form(roll_back, "rules/rollback", _group_request, "roll-back"),
    "delete-rule": _rule_form(delete_rule, "rules/delete", _rule_request, "delete-rule"),
}
