"""The changes that operators can make in the console. Each is previewed before it is performed."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus

from artemis.api.console.api_client import ApiClient, ConsoleError, Row
from artemis.api.console.pages import TARGETS, PageContent, Query, build_url, target_of
from artemis.management.model import DEFAULT_GROUP
from artemis.model import canonical

ACTIONS: Mapping[str, str] = {
    "pull-out": "Pulled out",
    "bring-back": "Brought back",
    "unregister": "Unregistered",
    "release": "Released",
    "lead": "Leadership transferred",
}
"""The message shown after each action, by the action's name."""


async def preview_action(api: ApiClient, action: str, query: Query) -> PageContent:
    """Return the confirmation page.

    If the field ``all`` is true, no instance would be left in traffic, and the operator must type ``named`` to confirm.
    """
    fields: Row = {"action": action, "all": False, "named": query.get("ip") or query.get("service", "")}
    if action == "unregister":
        service, instance = query.get("service", ""), query.get("instance", "")
        listed = (await api.read("instances", service=service))["instances"]
        fields |= {"instance": await _find_instance(api, query), "all": len(listed) == 1}
        return PageContent(fields, ("unregister", service, instance))
    if action == "release":
        rule = (await api.dry_run(action, _rule(query)))["rule"]
        return PageContent({**fields, "rule": rule}, (action, rule["service_id"], rule["name"], "--reason=TEXT"))
    if action == "lead":
        return PageContent(fields, ("leader", "move", query.get("member", "")))
    effect = await api.dry_run(action, _target(query))
    leaves_none = action == "pull-out" and any(not each["in_traffic"] for each in effect["services"])
    if action == "bring-back" and query.get("instance") and (hidden := await _find_instance(api, query)):
        out = map(target_of, (await api.read("traffic", service=hidden["service_id"]))["out"])
        fields["others"] = [each for each in out if "instance" not in each and _covers(each, hidden)]
    options = (f"--{name}={query[name]}" for name in ("ip", "zone", "group") if query.get(name))
    command = (action, query.get("service", ""), query.get("instance", ""), *options, "--reason=TEXT")
    return PageContent({**fields, "hit": effect, "all": leaves_none}, command)


async def perform_action(api: ApiClient, action: str, form: Query) -> str:
    """Perform a confirmed action and return the URL of the page that shows its result."""
    preview = (await preview_action(api, action, form)).fields
    if preview["all"] and form.get("sure", "").strip() != preview["named"]:
        text = f"Nothing was changed. No instance would be available: type {preview['named']!r} to confirm."
        raise ConsoleError(HTTPStatus.BAD_REQUEST, text)
    if action == "lead":
        await api.write("members/change", {"id": form.get("member", ""), "change": "lead"})
        return build_url("members", done=action)
    by, reason = form.get("by", "").strip(), form.get("reason", "").strip()
    if action == "unregister":
        if preview["instance"] is None:
            raise ConsoleError(HTTPStatus.NOT_FOUND, "The instance is not registered.")
        names = ("region_id", "zone_id", "service_id", "instance_id")
        key = {name: preview["instance"].get(name, "") for name in names}
        revision = (await api.write("registry/unregister", {"instance_keys": [key]})).revision
    elif action == "release":
        revision = (await api.write(action, {**_rule(form), "by": by, "reason": reason})).revision
        return build_url("traffic", service=form.get("service"), seen=revision, done=action)
    else:
        revision = (await api.write(action, {**_target(form), "by": by, "reason": reason})).revision
    if form.get("ip"):
        return build_url("find", text=f"{form['ip']}:", seen=revision, done=action)
    return build_url("service", id=form.get("service"), seen=revision, done=action)


def _target(query: Query) -> Row:
    """Return the target of the action in the format of the ``pull-out`` API."""
    place = {"region_id": query["region"]} if "region" in query else {}
    if query.get("ip"):
        return {"machine": {"ip": query["ip"], **place}}
    scope = {"service_id": query.get("service", ""), **place}
    if query.get("group"):
        return {"group": {**scope, "zone_id": query.get("zone", ""), "group_id": query["group"]}}
    if query.get("zone"):
        return {"zone": {**scope, "zone_id": query["zone"]}}
    return {"instance": {**scope, "instance_id": query.get("instance", "")}}


async def _find_instance(api: ApiClient, query: Query) -> Row | None:
    """Return the instance that ``query`` names, or None if it is not registered."""
    found = await api.read("instances", service=query.get("service"), instance=query.get("instance"))
    region = query.get("region", "").lower()
    return next((each for each in found["instances"] if (each.get("region_id") or "").lower() == region), None)


def _rule(query: Query) -> Row:
    """Return the route rule that ``query`` names, in the format of the ``release`` API."""
    return {"service_id": query.get("service", ""), "rule": query.get("rule", "")}


def _covers(query: Row, instance: Row) -> bool:
    """Whether a pull-out of the target ``query`` applies to ``instance``."""
    own = {name: canonical(instance.get(field)) for name, field in TARGETS.items()}
    own["group"] = own["group"] or DEFAULT_GROUP
    return all(own[name] == canonical(value) for name, value in query.items())
