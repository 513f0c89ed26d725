"""Which pull-outs (drains) and bring-backs a page offers.

The levels are independent. A target is offered a bring-back if it has a pull-out of its own, and else a pull-out, even
while a wider one hides its instances. The node says which targets are out.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from artemis.api.console.api_client import Row
from artemis.api.console.content import target_of
from artemis.catalog.worker_ids import configured_id
from artemis.model import Instance, canonical


class Offer(NamedTuple):
    """A link to the form of ``action``. ``target`` is its query."""

    action: str
    label: str
    target: Row


def instance_offers(row: Row) -> Iterator[Offer]:
    """Offer to pull out or bring back a listed instance, and to bring back each wider target that hides it."""
    if not _pull_outs([row], "instance"):
        yield Offer("pull-out", "Pull out", _instance_target(row))
    for out in sorted(row.get("pulled_out_by", ()), key=lambda each: each["target"] != "instance"):
        if out["target"] == "instance":
            label = "Bring back"
        elif out["target"] == "zone" and "service_id" not in out:
            label = "Bring back zone of all services"
        else:
            label = f"Bring back {out['target']}"
        # Only Java's management API can name the zone of the instances without one.
        if out["target"] != "zone" or "zone_id" in out:
            yield Offer("bring-back", label, target_of(out))


def machine_offers(rows: Sequence[Row]) -> Iterator[Offer]:
    """The offers for the machine of some listed instances. Its address may be in use in several regions."""
    if not all(_pull_outs([row], "machine") for row in rows):
        yield Offer("pull-out", "Pull out", {"ip": rows[0]["machine"]})
    by_region = {out["region_id"]: out for out in _pull_outs(rows, "machine")}
    for region, out in by_region.items():
        label = "Bring back" if len(by_region) == 1 else f"Bring back in {region or 'no region'}"
        yield Offer("bring-back", label, target_of(out))


def service_zone_offers(rows: Iterable[Row], service: str) -> Iterator[Offer]:
    """One offer for each zone of a service's listed instances, with the zone as its label."""
    zones: dict[str, dict[str, Row]] = {}
    for row in rows:
        if row.get("zone_id"):
            zones.setdefault(canonical(row["zone_id"]), {}).setdefault(canonical(row.get("region_id")), row)
    for _, by_region in sorted(zones.items()):
        for row in by_region.values():
            zone, region = row["zone_id"], row.get("region_id", "")
            is_out = any("service_id" in out for out in _pull_outs([row], "zone"))
            label = zone if len(by_region) == 1 else f"{zone} ({region or 'no region'})"
            yield Offer(
                "bring-back" if is_out else "pull-out", label, {"service": service, "zone": zone, "region": region}
            )


def whole_zone_offers(machines: Iterable[Row], zone: str) -> Iterator[Offer]:
    """One offer for a zone of all services in each region of its listed machines."""
    for region, machine in {each["region_id"]: each for each in machines}.items():
        target = {"zone": zone, "region": region}
        if canonical(zone) in map(canonical, machine.get("pulled_out_zones", ())):
            yield Offer("bring-back", "Bring back", target)
        else:
            yield Offer("pull-out", "Pull out", target)


def _pull_outs(rows: Iterable[Row], kind: str) -> list[Row]:
    return [out for row in rows for out in row.get("pulled_out_by", ()) if out["target"] == kind]


def _instance_target(row: Row) -> Row:
    # A failover instance is pulled out of the imported service from which it is copied.
    service, imported_from = row["service_id"], row.get("imported_from")
    if imported_from and not service.endswith(f"@{imported_from}"):
        service = f"{service}@{imported_from}"
    # Worker processes of one application register separately, and are pulled out by their shared configured id.
    instance = Instance(service_id=row["service_id"], instance_id=row["instance_id"], metadata=row.get("metadata"))
    instance_id = configured_id(instance, imported_from) or instance.instance_id
    return {"service": service, "instance": instance_id, "region": row.get("region_id", "")}


FILTERS = {
    "instance_offers": instance_offers,
    "machine_offers": machine_offers,
    "service_zone_offers": service_zone_offers,
    "whole_zone_offers": whole_zone_offers,
}
