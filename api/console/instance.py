"""The page of one instance, and the form that probes its checks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from http import HTTPStatus

import orjson
from starlette.datastructures import QueryParams

from artemis.api.console.api_client import ROWS_MAX, ApiClient, ConsoleError, Row
from artemis.api.console.content import PageContent, build_url, command_line
from artemis.api.console.forms import Form, FormPage, FormResponse, required_field
from artemis.model import canonical
from artemis.traffic.weights import CANARY

HISTORY_ROWS = 50


async def instance(api: ApiClient, query: QueryParams) -> PageContent:
    """An instance with its state and the reasons for it, its checks, metadata and history.

    An id is unique only within a region. Without ``region``, the page lists the instances if there are several. For an
    instance that is gone, it shows the reasons and the history.
    """
    ids = {name: query.get(name, "") for name in ("service", "instance")}
    if not all(value.strip() for value in ids.values()):
        raise ConsoleError(HTTPStatus.NOT_FOUND, "The address must name a service and an instance.")
    namesakes = (await api.read("instances", **ids))["instances"]
    traffic = await api.read_traffic(ids["service"])
    homes = traffic["home_regions"]
    regions = region_names({"region_id": query["region"]}, homes) if "region" in query else None
    matching = [row for row in namesakes if regions is None or regions & region_names(row, homes)]
    if len(matching) > 1 and regions is not None:
        matching = [row for row in matching if canonical(row.get("region_id")) == canonical(query["region"])]
    row = matching[0] if len(matching) == 1 else None
    if row is not None:
        regions = region_names(row, homes)

    def in_region(rows: Sequence[Row]) -> list[Row]:
        """Drop the rows about an instance with the same id in another region."""
        return [
            each
            for each in rows
            if regions is None or "region_id" not in each or canonical(each["region_id"]) in regions
        ]

    history = await api.read("history", **ids, limit=HISTORY_ROWS, collapse="true")
    fields = {
        "row": row,
        "is_ambiguous": len(matching) > 1,
        "namesakes": [each for each in namesakes if each is not row],
        "reasons": in_region((await api.read("why", **ids))["reasons"]),
        "checks": in_region((await api.read("checks", **ids))["checks"]) if row and row.get("checks") else [],
        "canary": next((rule for rule in traffic["rules"] if canonical(rule["name"]) == CANARY), None),
        "events": in_region(history["events"]),
        "history": history,
    }
    return PageContent(fields, command_line("describe", *ids.values()), build_url("instances", **ids))


async def find_instance(api: ApiClient, query: Form) -> Row | None:
    """Return the instance that ``query`` names, or None if it is not registered."""
    found = (await api.read("instances", service=query.get("service"), instance=query.get("instance")))["instances"]
    wanted = canonical(query.get("region")), canonical(query.get("instance"))
    return next(
        (row for row in found if (canonical(row.get("region_id")), canonical(row["instance_id"])) == wanted), None
    )


async def find_service(api: ApiClient, name: str, imported_from: str | None = None) -> Row | None:
    """Return the instance counts of a service, or None if there is no such service."""
    # The search for the name also matches other services. Start it at a cursor just before the name, so that those
    # matches cannot push this service off the first page.
    before = orjson.dumps([canonical(name)[:-1]]).decode()
    similar = await api.read("services", text=name, after=before, limit=ROWS_MAX, **{"from": imported_from})
    return next((row for row in similar["services"] if canonical(row["service_id"]) == canonical(name)), None)


def region_names(row: Row, homes: Sequence[str]) -> set[str]:
    """Return the canonical names under which the region of an instance can appear in the API.

    An instance without a region belongs to the cluster's own regions, ``homes``, or to the one it is imported from.
    """
    region = canonical(row.get("region_id"))
    synonyms = {"", row["imported_from"]} if row.get("imported_from") else {"", *homes}
    return synonyms if region in synonyms else {region}


async def probe(_api: ApiClient, query: Form) -> PageContent:
    """The form that runs the checks of an instance once from this node."""
    return PageContent(
        {}, command_line("checks run", required_field(query, "service"), required_field(query, "instance"))
    )


async def _submit_probe(api: ApiClient, form: Form) -> FormResponse:
    content = await probe(api, form)
    result = await api.write("checks/run", {"service_id": form["service"], "instance_id": form["instance"]})
    return FormResponse(HTTPStatus.OK, content._replace(fields={"probed": result.content}))


FORMS: Mapping[str, FormPage] = {"probe": FormPage(probe, _submit_probe)}
