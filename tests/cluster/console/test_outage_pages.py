"""An outage on an open overview, from the drain that begins it to its dismissal."""

import pytest
from playwright.sync_api import expect

from tests.cluster.console.steps import post, register

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_a_drained_and_retired_service_is_dismissed_from_its_row(page, here, service):
    register(here, service, a="10.0.0.1")
    page.goto(f"{here}/ui/")
    key = {"region_id": "eu", "service_id": service, "instance_id": "a"}
    post(here, "pull-out", {"instance": key, "by": "ann", "reason": "it is retired"})
    post(here, "registry/unregister", {"instance_keys": [key]})
    row = page.locator("table.outages tr", has_text=service)
    expect(page.locator("h1 .problem")).to_have_text("1 service has an ongoing outage.")
    for text in "ongoing", "ann", "it is retired", "drain":
        expect(row).to_contain_text(text)

    row.get_by_role("link", name="Dismiss").click()
    page.get_by_role("button", name="Dismiss").click()
    expect(row).to_contain_text("dismissed at")
    page.get_by_role("link", name="Overview").click()
    expect(page.locator("h1")).to_have_text("All members and services are healthy.")
    expect(row.locator(".problem")).to_have_count(0)
