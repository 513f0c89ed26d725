"""The console's actions report what really changes for clients."""

from urllib.parse import parse_qsl, urlsplit

import pytest

from artemis.api.console.viewer import COOKIE
from tests.support.console import Console
from tests.support.http import Api, snake_instance
from tests.support.operating import member

AUTHOR = {"by": "ann", "reason": "testing"}
V1 = {"service": "vault", "instance": "v1", "region": "lab"}


@pytest.fixture
def console():
    """``vault`` has ``v1`` up and ``v2`` down."""
    console = Console()
    console.register("vault", "v1", zone_id="a")
    console.register("vault", "v2", zone_id="b", ip="10.0.0.2", status="down")
    return console


def submit(console, action, **form):
    """Send a form, and return the page that it leads to."""
    response = console.post(action, {**AUTHOR, **form})
    assert response.status_code == 303, response.text
    return console.get(response.headers["location"])


@pytest.mark.parametrize(
    ("action", "target", "name"),
    [
        ("pull-out", V1, "vault"),
        ("pull-out", {"ip": "10.0.0.1"}, "10.0.0.1"),
        ("pull-out", {"service": "vault", "zone": "a"}, "vault"),
        ("pull-out", {"service": "vault", "zone": "a", "group": "default"}, "vault"),
        ("pull-out", {"zone": "a"}, "a"),
        ("unregister", V1, "vault"),
    ],
)
def test_the_last_available_instance_needs_a_typed_confirmation(console, action, target, name):
    page = console.get(action, **target)
    assert "This leaves vault without an available instance." in page.text
    assert f"To confirm, type “ {name} ”" in page.text
    assert console.post(action, {**target, **AUTHOR, "sure": "yes"}).status_code == 400
    assert "healthy" in console.get("service", id="vault").states()
    submit(console, action, **target, sure=name)
    assert "No instance serves." in console.get("service", id="vault").text


@pytest.mark.parametrize("action", ["pull-out", "unregister"])
def test_an_instance_that_is_down_needs_no_confirmation(console, action):
    assert "To confirm" not in console.get(action, **{**V1, "instance": "v2"}).text


@pytest.mark.slow
def test_bringing_back_an_instance_says_that_its_machine_keeps_it_out(console):
    console.operate("pull-out", instance={"service_id": "vault", "instance_id": "v1"})
    console.operate("pull-out", machine={"ip": "10.0.0.1"})
    page = console.get("bring-back", **V1)
    assert "is still out: machine '10.0.0.1' is pulled out" in page.text
    assert page.rows("Instances affected", "Available afterwards") == [("0 of 2", "none")]
    assert page.link("ip=") == "bring-back?region=lab&ip=10.0.0.1"
    after = submit(console, "bring-back", **V1).text
    assert "still unavailable" in after
    assert "Brought back." not in after


@pytest.mark.slow
def test_a_misspelled_target_gets_the_nearest_match(console):
    target = {**V1, "service": "vaullt"}
    assert "'vault'" in console.get("pull-out", **target).text
    assert console.post("pull-out", {**AUTHOR, **target}).status_code == 400
    insisted = console.get(console.get("pull-out", **target).link("strict=off"))
    assert "no registered instance matches" in console.confirm("pull-out", insisted).text


@pytest.mark.slow
def test_an_instance_with_only_a_url_is_pulled_out_with_its_machine():
    console = Console()
    instance = {"service_id": "orders", "instance_id": "a", "url": "http://10.30.0.7:8080/"}
    console.api.post("/api/registry/register", {"instances": [instance]})
    page = console.get(console.get("machines").link("pull-out"))
    form = {each["name"]: each["value"] for _, each in page.found if each.get("type") == "hidden"}
    assert submit(console, "pull-out", **form, sure="10.30.0.7").states() == ["out"]


@pytest.mark.slow
def test_the_link_of_an_instance_without_a_region_matches_it():
    console = Console()
    console.api.post("/api/registry/register", {"instances": [snake_instance("orders", "a", region_id="")]})
    page = console.get(console.get("service", id="orders").link("pull-out"))
    assert page.rows("Instances affected") == [("1 of 1",)]


def test_a_zone_of_all_services_is_brought_back_from_the_traffic_page(console):
    console.operate("pull-out", zone={"all_services": True, "zone_id": "a"})
    traffic = console.get("traffic")
    assert traffic.column("Target") == ["zone a of all services"]
    assert traffic.link("bring-back") == "bring-back?region=lab&zone=a"
    assert "Nothing is pulled out." in submit(console, "bring-back", region="lab", zone="a").text


def test_the_machines_of_a_zone_lead_to_its_pull_out(console):
    assert console.get("machines", zone="a").link("pull-out") == "pull-out?zone=a&region=lab"


def test_an_unknown_parameter_does_not_break_a_preview(console):
    assert "pull it out" in console.get("unregister", **V1, path="x").text


@pytest.mark.slow
def test_an_instance_that_the_node_refuses_to_unregister_is_not_reported_as_gone():
    console = Console(zone_id="a", any_zone=False)
    Api(console.cluster["n2"]).post("/api/registry/register", {"instances": [member("v1", "vault", zone_id="b")]})
    response = console.post("unregister", {**V1, "sure": "vault"})
    assert (response.status_code, "zoneId is not the same" in response.text) == (403, True)


def test_the_overview_counts_instances_rather_than_events():
    console = Console()
    for port in (1, 2, 3):
        for name in "ab":
            console.register(name=name, port=port)
    assert console.get().rows("Event", "Subject") == [("replaced", "2 instances"), ("registered", "2 instances")]


@pytest.mark.slow
def test_the_buttons_of_a_worker_cover_its_restart(console):
    def start(pid):
        console.register("web", f"w-{pid}", region_id="", metadata={"artemis.worker-of": "w"})

    def follow(action):
        link = console.get("service", id="web").link(f"{action}?")
        return dict(parse_qsl(urlsplit(link).query, keep_blank_values=True))

    start(7)
    submit(console, "pull-out", **follow("pull-out"), sure="web")
    start(8)
    assert console.get("service", id="web").column("State") == ["pulled out Why?"] * 2
    console.operate("pull-out", machine={"ip": "10.0.0.1"})
    machine = console.get("bring-back", **follow("bring-back")).link("ip=10.0.0.1")
    submit(console, "bring-back", **dict(parse_qsl(urlsplit(machine).query)))
    submit(console, "bring-back", **follow("bring-back"))
    assert console.get("service", id="web").column("State") == ["up"] * 2


def pull_out_machine(console, *authors):
    for by in authors:
        console.operate("pull-out", machine={"ip": "10.0.0.1"}, by=by)


def authors_of_pull_outs(console):
    return [each["by"] for row in console.api.get("/api/traffic").json()["out"] for each in row["orders"]]


def test_a_bring_back_is_previewed_for_the_signed_in_user(console):
    pull_out_machine(console, "bob", "operate")
    console.cookies[COOKIE] = console.token("operate")
    preview = console.get("bring-back", ip="10.0.0.1")
    (name,) = [attributes["value"] for _, attributes in preview.found if attributes.get("name") == "by"]
    assert name == "operate"
    assert preview.rows("Service", "Available afterwards") == [("vault", "none")]
    assert "is still out: 'bob'" in preview.text
    assert "This ends" not in preview.text
    console.confirm("bring-back", preview, by=name)
    assert authors_of_pull_outs(console) == ["bob"]


def test_without_a_name_the_effect_on_several_pull_outs_is_not_guessed(console):
    pull_out_machine(console, "ann", "bob")
    page = console.get("bring-back", ip="10.0.0.1")
    assert (page.column("By"), page.column("Service")) == (["ann", "bob"], [])
    assert "Enter your name" in page.text

    own = console.get("bring-back", **page.hidden_fields(), by="ann")
    everything = console.get(own.link("all=on"))
    assert "This ends the pull-out by 'bob'" in everything.text
    console.confirm("bring-back", everything)
    assert authors_of_pull_outs(console) == []


def test_a_preview_for_the_only_author_is_not_carried_out_for_another(console):
    pull_out_machine(console, "bob")
    preview = console.get("bring-back", ip="10.0.0.1")
    assert "if you are bob" in preview.text
    refusal = console.confirm("bring-back", preview, status=400, by="ann")
    assert "'ann' has no pull-out" in refusal.text
    assert authors_of_pull_outs(console) == ["bob"]
    console.confirm("bring-back", console.get(refusal.link("all=on")))
    assert authors_of_pull_outs(console) == []
