"""The result messages of all console actions, and the forms that share the generic confirmation page.

These forms pull out (drain) and bring back (undrain) instances, unregister an instance, release the staged weights of a
route rule, and transfer leadership.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from http import HTTPStatus

from artemis.api.console.api_client import ROWS_MAX, ApiClient, ConsoleError, Row
from artemis.api.console.content import TARGETS, PageContent, build_url, command_line, target_of
from artemis.api.console.formatting import pull_out_id
from artemis.api.console.forms import (
    REASON,
    Form,
    FormResponse,
    author_of,
    fingerprint,
    if_outdated,
    require_typed_name,
)
from artemis.api.console.instance import find_instance, find_service, region_names
from artemis.catalog.machines import canonical_address
from artemis.catalog.worker_ids import WORKER_OF
from artemis.model import canonical
from artemis.traffic.model import DEFAULT_GROUP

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
        effect = await api.dry_run(action, _rule(query))
        command = command_line(action, query.get("service", ""), query.get("rule", ""), options=[REASON])
        return PageContent({**fields, "effect": effect, "previewed": fingerprint(effect["summary"])}, command)
    if action == "lead":
        return PageContent(fields, command_line("leader move", query.get("member", "")))
    options = [f"--{name}={query[name]}" for name in ("ip", "zone", "group", "region") if query.get(name)]
    command = command_line(action, query.get("service", ""), query.get("instance", ""), options=[*options, REASON])
    try:
        effect = await api.dry_run(action, _target(query))
    except ConsoleError as error:
        regions = await _regions_to_choose(api, query) if error.status == HTTPStatus.BAD_REQUEST else []
        if len(regions) < 2:
            raise
        return PageContent({**fields, "refusal": error.message, "regions": regions, "previewed": "refused"}, command)
    fields |= {"effect": effect, "type_to_confirm": name if effect["needs_confirmation"] else None}
    # Leave the counts out of a whole zone's fingerprint: they change constantly, so the preview would always be
    # outdated when the operator confirms.
    counts = [] if _is_whole_zone(query) else [(row["changed"], row["available"]) for row in effect["services"]]
    ended = [each["text"] for each in effect["warnings"] if each["code"] == "ended"]  # the pull-outs that it ends
    fields["previewed"] = fingerprint(counts, effect["needs_confirmation"], ended)
    if action == "bring-back" and query.get("instance"):
        fields["others"] = await _other_pull_outs(api, query)
    return PageContent(fields, command)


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
    """The regions of the machine in ``query``, unless it names one."""
    if not query.get("ip") or "region" in query:
        return []
    address = canonical_address(query["ip"])
    found = await api.read("machines", text=address, limit=ROWS_MAX)
    return [row["region_id"] for row in found["machines"] if row["ip"] == address]


async def perform_action(api: ApiClient, action: str, form: Form) -> str | FormResponse:
    """Perform a confirmed action and return the URL of the page that shows its result, or else a newer preview."""
    preview = await preview_action(api, action, form)
    if (outdated := if_outdated(preview, form)) is not None:
        return outdated
    require_typed_name(preview, form)
    if action == "lead":
        await api.write("members/change", {"id": form.get("member", ""), "change": "lead"})
        return build_url("members", done=action)
    if action == "unregister":
        if (instance := preview.fields["instance"]) is None:
            raise ConsoleError(HTTPStatus.NOT_FOUND, "The instance is not registered.")
        names = ("region_id", "zone_id", "service_id", "instance_id")
        key = {name: instance.get(name, "") for name in names}
        result = await api.write("registry/unregister", {"instance_keys": [key]})
        for failed in result.content.get("failed_instance_keys") or ():
            raise ConsoleError(HTTPStatus.BAD_REQUEST, f"Nothing was changed: {failed['error_message']}")
    else:
        subject = _rule(form) if action == "release" else _target(form)
        result = await api.write(action, {**subject, **author_of(form)})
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
        return {"group": {**scope, "zone_id": query.get("zone", ""), "group_id": query["group"]}}
    if query.get("zone") and not query.get("instance"):
        return {"zone": {**scope, "zone_id": query["zone"]}}
    return {"instance": {**scope, "instance_id": query.get("instance", "")}}


def _rule(query: Form) -> Row:
    """Return the route rule that ``query`` names, in the format of the ``release`` API."""
    return {"service_id": query.get("service", ""), "rule": query.get("rule", "")}


async def _other_pull_outs(api: ApiClient, query: Form) -> list[Row]:
    """Return the targets of other pull-outs, such as of a machine or zone, that also cover the instance in ``query``.

    If the id is shared by worker processes that register separately, the first worker is checked.
    """
    hidden = await find_instance(api, query)
    if hidden is None:
        entry = f"{WORKER_OF}={query['instance']}"
        workers = await api.read("instances", service=query.get("service"), metadata=entry, limit=1)
        hidden = next(iter(workers["instances"]), None)
    if hidden is None:
        return []
    traffic = await api.read_traffic(hidden["service_id"])
    others = (each for each in map(target_of, traffic["out"]) if _covers(each, hidden, traffic["home_regions"]))
    return [each for each in others if canonical(each.get("instance")) != canonical(query["instance"])]


def _covers(target: Row, instance: Row, homes: Sequence[str]) -> bool:
    """Whether a pull-out of ``target`` applies to ``instance``. ``homes``: this cluster's own regions."""
    own = {name: {canonical(instance.get(field))} for name, field in TARGETS.items()}
    own["group"] = {canonical(instance.get("group_id")) or DEFAULT_GROUP}
    own["ip"] = {canonical(instance.get("machine"))}
    own["instance"].add(canonical(pull_out_id(instance)))
    own["region"] = region_names(instance, homes)
    return all(canonical(value) in own[name] for name, value in target.items())
