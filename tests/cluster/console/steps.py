"""Steps that the tests of the console share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import httpx
from playwright.sync_api import Page

from jepsen_lite.cluster import READY_S

PATIENCE_MS = 15_000


def post(url: str, path: str, body: Mapping[str, object], token: str = "") -> dict[str, Any]:
    """Ask the API for a change."""
    headers = {"authorization": f"Bearer {token}"} if token else {}
    answer: dict[str, Any] = httpx.post(
        f"{url}/api/{path}", json=body, headers=headers, trust_env=False, timeout=READY_S
    ).json()
    assert (answer.get("response_status") or answer["responseStatus"])["status"] == "success", answer
    return answer


def register(url: str, service: str, token: str = "", /, **machines: str) -> None:
    """Instances by id, with the address of each. Those called ``down`` are down."""
    common = {"region_id": "eu", "service_id": service, "lease_ttl_ms": 600_000}
    instances = [
        {**common, "instance_id": name, "ip": ip, "url": f"http://{ip}/", "status": "down" if name == "down" else "up"}
        for name, ip in machines.items()
    ]
    post(url, "registry/register", {"instances": instances}, token)


def look_up(url: str, service: str, token: str = "") -> list[str]:
    """What an application finds."""
    headers = {"authorization": f"Bearer {token}"} if token else {}
    target = f"{url}/api/discovery/service?service_id={service}"
    found = httpx.get(target, headers=headers, trust_env=False, timeout=READY_S).json()
    return [instance["instance_id"] for instance in found["service"]["instances"]]


def sign(page: Page, reason: str) -> None:
    """Give a reason and a name, and send the form."""
    page.get_by_label("Reason").fill(reason)
    page.get_by_label("Your name").fill("ann")
    page.keyboard.press("Enter")
