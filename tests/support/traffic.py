"""Responses of the routes that change traffic, and their effect on lookups."""

from __future__ import annotations

from typing import Any

from tests.support.http import Api

ANN = {"by": "ann", "reason": "its disk fails"}


def done(answer: dict[str, Any]) -> dict[str, Any]:
    assert answer.pop("response_status")["status"] == "success", answer
    return answer


def listed(api: Api, service_id: str = "orders") -> list[str]:
    found = api.post("/api/discovery/lookup", {"discovery_configs": [{"service_id": service_id}]}).json()
    return [instance["instance_id"] for service in found["services"] for instance in service["instances"]]
