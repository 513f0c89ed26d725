"""The pages of locks, primaries and keys. Their forms are in ``coordination``."""

from __future__ import annotations

from http import HTTPStatus

from starlette.datastructures import QueryParams

from artemis.api.console.api_client import ApiClient, ConsoleError
from artemis.api.console.content import EVENT_ROWS, PAGE_ROWS, PageContent, build_url, command_line
from artemis.api.console.hints import key_hints, lock_hints, service_hints


async def locks(api: ApiClient, query: QueryParams) -> PageContent:
    """The native and the Consul locks with a ``prefix``, or the holders and the queue of the native lock ``name``."""
    name, prefix = query.get("name", ""), query.get("prefix") or None
    selection = {"name": name} if name else {"prefix": prefix}
    position = {} if name else {"after": query.get("after") or None, "limit": PAGE_ROWS}
    held = {"prefix": prefix, "after": query.get("after_key") or None, "limit": PAGE_ROWS}
    held |= {"locked": "true", "values": "false", "partial": "true"}
    # A token may cover either kind alone: native locks by its lock prefixes, and Consul's by its key prefixes.
    try:
        consul = None if name else await api.read("keys", **held)
    except ConsoleError as error:
        if error.status != HTTPStatus.FORBIDDEN:
            raise
        consul = None
    try:
        found = await api.read("locks", **selection, **position)
    except ConsoleError as error:
        if error.status != HTTPStatus.FORBIDDEN or consul is None:
            raise
        hints = [] if consul["entries"] else await lock_hints(api, prefix or "")
        return PageContent({"consul": consul, "hints": hints}, path=build_url("keys", **held))
    past = await api.read("locks/history", **selection, limit=EVENT_ROWS, before=query.get("before"))
    path = build_url("locks", **selection, **position)
    is_empty = not found["locks"] and not (consul and consul["entries"])
    hints = await lock_hints(api, prefix) if prefix and is_empty else []
    return PageContent(
        {"name": name, "found": found, "consul": consul, "hints": hints, **past},
        command_line("locks", name or prefix or ""),
        path,
    )


async def primaries(api: ApiClient, query: QueryParams) -> PageContent:
    """The services that elect a primary."""
    service = query.get("service", "").strip()
    params = {"service_id": service or None, "after": query.get("after") or None, "limit": PAGE_ROWS}
    found = await api.read("primaries", **params)
    fields = {"found": found, "hints": () if found["primaries"] else await service_hints(api, service)}
    return PageContent(fields, command_line("primary list", service), build_url("primaries", **params))


async def keys(api: ApiClient, query: QueryParams) -> PageContent:
    """The keys and folders below a ``prefix``, or their ``history``, or the value and versions of one ``key``."""
    if key := query.get("key"):
        entry = (await api.read("keys/get", key=key))["entry"]
        past = await api.read("keys/history", key=key, limit=EVENT_ROWS, before=query.get("before"))
        fields = {"key": key, "entry": entry, "past": past}
        return PageContent(fields, command_line("kv get", key), build_url("keys/get", key=key))
    prefix = query.get("prefix", "")
    fields = {"prefix": prefix, "folder": folder_of(prefix)}
    if query.get("history"):
        past = await api.read(
            "keys/history", prefix=prefix, partial="true", limit=EVENT_ROWS, before=query.get("before")
        )
        return PageContent({**fields, "past": past}, command_line("kv history", prefix))
    params = {"prefix": prefix or None, "after": query.get("after") or None, "separator": "/", "values": "false"}
    params["partial"] = "true"
    try:
        found = await api.read("keys", **params, limit=PAGE_ROWS)
    except ConsoleError as error:
        if error.status != HTTPStatus.FORBIDDEN:
            raise
        # The page keeps its form, so that the viewer can enter another prefix.
        return PageContent({**fields, "denial": error.message})
    hints = () if found["entries"] or found.get("prefixes") else await key_hints(api, prefix)
    fields = {**fields, "found": found, "hints": hints}
    return PageContent(fields, command_line("kv list", prefix), build_url("keys", **params, limit=PAGE_ROWS))


def folder_of(key: str) -> str:
    """The part of a key or prefix up to and including its last slash."""
    return key[: key.rfind("/") + 1]
