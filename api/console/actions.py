"""The result messages of all console actions, and the forms that share the generic confirmation page.

These forms pull out (drain) and bring back (undrain) instances, unregister an instance, release the staged weights of a
route rule, and transfer leadership.
"""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus

from artemis.api.console.api_client import ROWS_MAX, ApiClient, ConsoleError, Row
from artemis.api.console.content import PageContent, build_url, command_line, target_of
from artemis.api.console.forms import (
    REASON,
    Form,
    FormResponse,
    author_of,
    fingerprint,
    if_outdated,
    refusal_of,
    require_typed_name,
)
from artemis.api.console.instance import find_instance, find_service
from artemis.catalog.machines import canonical_address

ACTIONS: Mapping[str, str] = {
    "pull-out": "Pulled out.",
    "bring-back": "Brought back.",
    "unregister": "Unregistered.",
    "dismiss": "Dismissed.",
    "release": "Released.",
    "canary": "The share was set.",
    "promote": "Promoted.",
    "roll-back": "Rolled back. The group stays out of traffic until you give it a share again.",
    "delete-rule": "The rule was deleted.",
    "probe": "",
    "new-token": "",
    "revoke-token": "The token was revoked.",
    "enable-primary": "The cluster now chooses the primary.",
    "disable-primary": "The cluster no longer chooses a primary.",
    "lead": "Leadership transferred.",
    "revoke": "Revoked. The lock passes on when the holder releases it or its deadline has passed.",
    "release-lock": "The session was destroyed. Its holder may still be working.",
    "move-primary": "The move was requested.",
    "edit-key": "Saved.",
    "delete-key": "Deleted.",
    "key-version": "Restored.",
    "restore-keys": "Restored.",
}
"""The message shown after each action, by the action's name. Empty if the form itself shows the result."""
CAVEATS: Mapping[str, str] = {
    "none-available": "Pulled out. A service now has no available instance.",
    "replaced": "Pulled out. The earlier time limit no longer applies.",
    "no-match": "Done, but no registered instance matches.",
    "not-out": "Nothing changed: the target had no pull-out of its own.",
    "still-out": "The pull-out has ended, but some of its instances are still unavailable for another reason.",
    "unchanged": "Nothing changed.",
    "canary-empty": "The share was set, but a group has no serving instance. Its requests go to the others.",
    "canary-none-available": "Done. The service now has no available instance.",
    "end-hold": "Revoked. The holder no longer has the lock.",
    "forced": "Revoked by force. The former holder may still be working.",
    "key-has-value": "The key already has this value.",
    "key-changed": "Nothing was deleted: the key has changed since you opened it.",
}
"""Messages that replace the one in ``ACTIONS`` if the API warns, by warning code. The first that applies is shown."""


async def preview_action(api: ApiClient, action: str, query: Form) -> PageContent:
    """Return the confirmation page.

    If the field ``type_to_confirm`` is set, a service would lose its last available instance, and the operator must
    type that name.
    """
    fields: Row = {"action": action}
    name = query.get("ip") or query.get("service") or query.get("zone", "")
    if action == "unregister":
        instance = await find_instance(api, query)
        is_last = instance is not None and await _is_last(api, instance)
        fields |= {"instance": instance, "type_to_confirm": name if is_last else None}
        fields["previewed"] = fingerprint(is_last, instance and [instance.get(each) for each in ("ip", "port", "url")])
        return PageContent(fields, command_line(action, query.get("service", ""), query.get("instance", "")))
    if action == "release":
        effect = await api.dry_run(action, _rule_request(query))
        command = command_line(action, query.get("service", ""), query.get("rule", ""), options=[REASON])
        return PageContent({**fields, "effect": effect, "previewed": fingerprint(effect["summary"])}, command)
    if action == "lead":
        return PageContent(fields, command_line("leader move", query.get("member", "")))
    return PageContent(fields | await _preview_traffic(api, action, query, name), _traffic_command(action, query))


async def _preview_traffic(api: ApiClient, action: str, query: Form, name: str) -> Row:
    """Return the template variables that show a dry run of a pull-out or bring-back, or why it is refused."""
    request, fields = _traffic_request(action, query), dict[str, object]()
    try:
        if action == "bring-back" and not request["by"] and not request["all"]:
            # The effect depends on the author. If the target has just one, show it for that name, and say so.
            existing = await _existing_pull_outs(api, request)
            authors = {each.get("by") or "" for each in existing if "other_target" not in each}
            if len(authors) > 1 or "" in authors:
                return {"needs_author": True, "existing": existing, "previewed": "refused"}
            request["by"] = fields["assumed_author"] = next(iter(authors), "")
        effect = await api.dry_run(action, request)
    except ConsoleError as error:
        if error.reason_code is None:
            raise
        if error.reason_code == "other-author":
            return {**refusal_of(error), "needs_author": True, "existing": await _existing_pull_outs(api, request)}
        regions = await _regions_to_choose(api, query) if error.reason_code == "ambiguous-region" else []
        return {**refusal_of(error), "regions": regions}

    # Leave the counts out of a whole zone's fingerprint: they change constantly, so the preview would always be
    # outdated when the operator confirms.
    counts = [] if _is_whole_zone(query) else [(row["changed"], row["available"]) for row in effect["services"]]
    lost = [each["text"] for each in effect["warnings"] if each["code"] in ("ended", "replaced")]
    existing = effect.get("existing", [])
    others = [target_of(each["other_target"]) for each in existing if "other_target" in each]
    return {
        **fields,
        "effect": effect,
        "existing": existing,
        "others": list({str(each): each for each in others}.values()) if action == "bring-back" else [],
        "type_to_confirm": name if effect["needs_confirmation"] else None,
        "previewed": fingerprint(counts, effect["needs_confirmation"], lost),
    }


async def _existing_pull_outs(api: ApiClient, request: Row) -> list[Row]:
    """Return the pull-outs that concern a bring-back, also if its author has none."""
    return list((await api.dry_run("bring-back", {**request, "all": True})).get("existing", ()))


def _traffic_request(action: str, form: Form) -> Row:
    """Return the body of a pull-out or bring-back, which is the same for its preview."""
    request = {**_target(form), **author_of(form), "strict": form.get("strict") != "off"}
    return {**request, "all": form.get("all") == "on"} if action == "bring-back" else request


def _traffic_command(action: str, query: Form) -> str:
    options = [f"--{name}={query[name]}" for name in ("ip", "zone", "group", "region", "by") if query.get(name)]
    request = _traffic_request(action, query)
    if not request["strict"]:
        options.append("--no-strict")
    if request.get("all"):
        options.append("--all")
    return command_line(action, query.get("service", ""), query.get("instance", ""), options=[*options, REASON])


async def _is_last(api: ApiClient, instance: Row) -> bool:
    """Whether ``instance`` is the last of its service that is available or, if none is, the last that clients see.

    A dry run of a pull-out would tell too, but a token that may only register cannot ask for one.
    """
    service = await find_service(api, instance["service_id"])
    if service is None:
        return False
    if service["up"]:
        return bool(instance["available"] and service["up"] == 1)
    return bool(instance["in_traffic"] and service["in_traffic"] == 1)


async def _regions_to_choose(api: ApiClient, query: Form) -> list[str]:
    """The regions to offer for a machine. The console's links to all other targets name their region."""
    if not query.get("ip"):
        return []
    address = canonical_address(query["ip"])
    found = await api.read("machines", text=address, limit=ROWS_MAX)
    return [row["region_id"] for row in found["machines"] if row["ip"] == address]


async def perform_action(api: ApiClient, action: str, form: Form) -> str | FormResponse:
    """Perform a confirmed action and return the URL of the page that shows its result, or else a newer preview."""
    preview = await preview_action(api, action, form)
    if preview.fields.get("previewed") == "refused":
        return FormResponse(HTTPStatus.BAD_REQUEST, preview)
    if (outdated := if_outdated(preview, form)) is not None:
        return outdated
    require_typed_name(preview, form)
    if action == "lead":
        await api.write("members/change", {"id": form.get("member", ""), "change": "lead"})
        return build_url("members", done=action)
    if action == "unregister":
        names = {f"{name}_id": form.get(name, "") for name in ("service", "instance", "region")}
        result = await api.write("instances/unregister", names)
    else:
        result = await api.write(action, _rule_request(form) if action == "release" else _traffic_request(action, form))
    codes = {warning["code"] for warning in result.content.get("warnings", ())}
    outcome = {"seen": result.revision, "done": next((code for code in CAVEATS if code in codes), action)}
    if form.get("back"):  # the id of the instance on whose page the action began
        page = {"service": form.get("service"), "instance": form["back"], "region": form.get("region")}
        return build_url("instance", **page, **outcome)
    if form.get("ip"):
        return build_url("find", machine=form["ip"], **outcome)
    if _is_whole_zone(form):
        return build_url("traffic", **outcome)
    return build_url("service", id=form.get("service"), **outcome)


def _is_whole_zone(query: Form) -> bool:
    return bool(query.get("zone")) and not any(query.get(name) for name in ("service", "instance", "group", "ip"))


def _target(query: Form) -> Row:
    """Return the target of the action in the format of the ``pull-out`` API."""
    region = {"region_id": query["region"]} if "region" in query else {}
    if query.get("ip"):
        return {"machine": {"ip": query["ip"], **region}}
    if _is_whole_zone(query):
        return {"zone": {"all_services": True, "zone_id": query["zone"], **region}}
    scope = {"service_id": query.get("service", ""), **region}
    if query.get("group"):
        where: Row = {"zone_id": query["zone"]} if query.get("zone") else {"all_zones": True}
        return {"group": {**scope, **where, "group_id": query["group"]}}
    if query.get("zone") and not query.get("instance"):
        return {"zone": {**scope, "zone_id": query["zone"]}}
    return {"instance": {**scope, "instance_id": query.get("instance", "")}}


def _rule_request(form: Form) -> Row:
    """Return the body of a release, which is the same for its preview."""
    return {"service_id": form.get("service", ""), "rule": form.get("rule", ""), **author_of(form)}
