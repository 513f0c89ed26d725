"""Past instances and the authors of events can be found."""

import asyncio

import pytest

from artemis.access.scopes import ServiceScope
from artemis.api.config.settings import HttpSettings
from artemis.api.service.layer import ServiceLayer
from tests.support.console import Console


def with_expired(ip="10.0.0.1"):
    """``web-80`` and ``web-81`` have expired. ``web-8080`` still runs on the same machine."""
    console = Console()
    console.register("cart", "web-8080", ip=ip, port=8080, lease_ttl_ms=600_000)
    for port in (80, 81):
        console.register("orders", f"web-{port}", ip=ip, port=port)
    console.cluster.advance(61_000)
    return console


def reasons(console, query):
    found = console.api.get(f"/api/why?{query}").json()["reasons"]
    return [(each["code"], each.get("instance_id")) for each in found if each["code"] != "registration-warning"]


@pytest.mark.parametrize(("ip", "host"), [("10.0.0.1", "10.0.0.1"), ("fd00::1", "[fd00:0::1]")])
def test_why_takes_a_port(ip, host):
    console = with_expired(ip)
    assert reasons(console, f"ip={host}:80") == [("expired", "web-80")]
    assert reasons(console, f"ip={host}:8080") == [("listed", "web-8080")]
    assert reasons(console, f"ip={host}:9") == [("never-seen", None)]
    assert sorted(reasons(console, f"ip={ip}")) == [
        ("expired", "web-80"),
        ("expired", "web-81"),
        ("listed", "web-8080"),
    ]


def test_an_id_alone_reveals_no_service_that_the_token_may_not_read():
    diagnosis = ServiceLayer(with_expired().node, HttpSettings(), lambda: 0).reports.diagnosis
    for scope, code in ((ServiceScope(("cart",), ()), "never-seen"), (ServiceScope(("orders",), ()), "expired")):
        (finding,) = asyncio.run(diagnosis(None, None, scope, dns_resolves_hosts=False).of_instance_id("web-80"))
        assert finding.code == code


@pytest.mark.slow
def test_why_takes_an_id_alone():
    console = with_expired()
    assert reasons(console, "instance=WEB-80") == [("expired", "web-80")]
    assert reasons(console, "instance=web-8080") == [("listed", "web-8080")]
    assert reasons(console, "instance=web") == [("never-seen", None)]
    assert "Its lease expired" in console.get("why", instance="web-80").text


@pytest.mark.parametrize("text", ["10.0.0.1:80", "web-80"])
def test_the_search_shows_a_past_instance_beside_a_registered_one(text):
    page = with_expired().get("find", text=text)
    assert page.column("Instance") == ["web-8080"]
    assert page.text.count("Its lease expired") == 1
    assert page.link("instance=web-80&")


@pytest.mark.slow
def test_the_filter_finds_each_name_under_by():
    console = Console()
    console.register()
    console.operate("pull-out", instance={"service_id": "orders", "instance_id": "a"}, by='Zoë "Z"')
    names = set(console.get("history", service="orders", only="services").column("By"))
    assert len(names) == 2, "an author and an address"
    for name in names:
        assert name in console.get("history", actor=name).column("By")
    assert not console.get("history", actor="Zoë").column("By")


@pytest.mark.slow
def test_links_keep_the_period_of_the_chart():
    page = with_expired().get("service", id="cart", period="6h", zone="nowhere")
    assert page.hidden_fields()["period"] == "6h"
    assert "period=6h" in page.link("trouble=true")
    assert "service?id=cart&period=6h" in page.links()
