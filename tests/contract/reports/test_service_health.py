"""``/metrics/services``, and the services that nothing serves in the status report and the console."""

import asyncio

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from artemis.api.config.settings import AccessSettings, HttpSettings
from artemis.api.jobs.supervisor import ChildState
from artemis.api.programs.cli.commands.status import MEMBER_TIMEOUT_S, judge
from artemis.api.protocols.common.deployment import of_http_settings
from artemis.api.service.reports import service_health
from artemis.catalog.commands import Register, Registration
from artemis.client import RetryPolicy
from artemis.teams.model import Team
from artemis.teams.part import EditTeams
from artemis.transactions import Transaction
from tests.support.console import HOSTILE, Console
from tests.support.examples import examples
from tests.support.http import ADMIN, Api, pull_out
from tests.support.linked_node import LinkedNode, at, three_regions
from tests.support.loopback import LoopbackCluster
from tests.support.prometheus import promtool, service_series

PATH = "/metrics/services"


def unavailable(report):
    return [each.get("service") for each in report["findings"] if each["code"].endswith("-unavailable")]


def report_of(api, **headers):
    return api.get("/api/status/report", **headers).json()


def register(linked, names, **fields):
    linked.commit(Register(tuple(Registration(at("lab", name, **fields), 3_600_000) for name in names)))


def test_each_service_has_its_states_and_always_up():
    console = Console()
    console.register("Gone")
    for service_id, name, status in (("Orders", "a", "up"), ("ORDERS", "b", "down"), ("stock", "a", "up")):
        console.register(service_id, name, status=status, lease_ttl_ms=600_000)
    pull_out(console.api, "stock", "a", "lab")
    console.cluster.advance(61_000)
    response = console.api.get(f"{PATH}?required=Orders,never&required=gone")
    assert response.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
    assert 'artemis_service_instances{service_id="orders",state="up"} 1\n' in response.text
    assert service_series(response) == {
        ("instances", "orders", "up"): 1,
        ("instances", "orders", "down"): 1,
        ("instances", "stock", "up"): 0,
        ("instances", "stock", "pulled-out"): 1,
        ("instances", "gone", "up"): 0,
        ("lost", "gone"): 1,
        ("interrupted", "gone"): 1,
        ("instances", "never", "up"): 0,
        **{("required", name): 1 for name in ("orders", "never", "gone")},
    }
    console.api.post("/api/lost-services/dismiss", {"service_ids": ["gone"]})
    assert {key[1] for key in service_series(console.api.get(PATH))} == {"orders", "stock"}
    assert "artemis_service_" not in console.api.get("/metrics").text


@pytest.mark.parametrize(("min_up", "always"), [(1, "false"), (None, "true")])
def test_a_failover_serves_and_has_a_series_of_its_own(min_up, always):
    linked = three_regions()
    linked.add(at("lab", "orders", status="down"))
    assert unavailable(report_of(linked.api)) == ["orders"]
    linked.policy("orders", "eu", min_up=min_up)
    assert service_series(linked.api.get(PATH)) == {
        ("instances", "orders", "up"): 0,
        ("instances", "orders", "down"): 1,
        ("failover_instances", "orders", always): 1,
    }
    assert unavailable(report_of(linked.api)) == []


@pytest.mark.parametrize(
    ("query", "cause"),
    [
        ("require=a", "the parameters are 'required'"),
        ("required=a,", "must not be empty"),
        ("required=orders@eu", "is imported"),
        ("required=" + ",".join(map(str, range(1_001))), "at most 1,000"),
    ],
    ids=lambda text: text[:20],
)
def test_a_bad_query_is_refused(query, cause):
    response = LinkedNode("eu").api.get(f"{PATH}?{query}")
    assert (response.status_code, cause in response.json()["message"]) == (400, True)


@pytest.mark.slow
@pytest.mark.needs("promtool")
def test_any_service_id_is_one_valid_label():
    names = ['a"} 1\nup{b="', "back\\slash\\", "\\n", "zero\x00\r\t", "größe😀", "x" * 200]
    linked = LinkedNode()
    register(linked, [*names, "x" * 200 + "a", "x" * 200 + "b", "x" * 199 + "\\" * 5_000])
    response = linked.api.get(PATH)
    promtool("check", "metrics", given=response.content)
    labels = [key[1] for key in service_series(response)]
    assert labels[: len(names)] == names
    assert [len(label) for label in labels[len(names) :]] == [217] * 3


def test_a_limited_token_gets_only_its_services(monkeypatch):
    monkeypatch.setattr(service_health, "SERVICES_MAX", 2)
    console = Console()
    for name in ("shop-lost", "bank-lost"):
        console.register(name)
    for name in ("shop-down", "bank-down", "bank-more"):
        console.register(name, status="down", lease_ttl_ms=600_000)
    console.cluster.advance(61_000)
    body = {"id": "shop", "right": "read", "read_services": ["shop-"]}
    token = {"authorization": f"Bearer {console.api.post('/api/tokens/create', body, **ADMIN).json()['token']}"}
    console.api.app.state.deps.layer.authorizer.use(AccessSettings(mode="enforce"))

    response = console.api.get(PATH, **token)
    assert {key[1] for key in service_series(response)} == {"shop-lost", "shop-down"}
    assert "\nartemis_services_omitted 0\n" in response.text
    assert unavailable(report_of(console.api, **token)) == ["shop-down"]
    assert console.api.get(f"{PATH}?required=bank-down", **token).status_code == 403
    assert console.api.get("/api/lost-services?service=bank-lost", **token).status_code == 403
    assert console.api.get(PATH).status_code == 401


@pytest.mark.slow
def test_beyond_the_bound_the_newest_healthy_services_are_omitted_and_counted():
    linked, limit = LinkedNode(), service_health.SERVICES_MAX
    register(linked, [f"s{number}" for number in range(limit + 10)])
    register(linked, ["outage", "s20009"], number=2, status="down")
    response = linked.api.get(f"{PATH}?required=s20008", accept_encoding="gzip")
    kept = {f"s{number}" for number in range(limit - 2)} | {"outage", "s20009", "s20008"}
    assert {key[1] for key in service_series(response)} == kept
    assert "\nartemis_services_omitted 10\n" in response.text


def flooded(monkeypatch, limit):
    """A node with the teams ``a`` and ``b``, which own the ids that begin with their names."""
    monkeypatch.setattr(service_health, "SERVICES_MAX", limit)
    linked = LinkedNode()
    linked.commit(Transaction((), (EditTeams((Team("a", ("a",)), Team("b", ("b",)))),)))
    return linked


@pytest.mark.parametrize("limit", [20, pytest.param(service_health.SERVICES_MAX, marks=pytest.mark.slow)])
def test_one_team_does_not_displace_the_lost_service_of_another(monkeypatch, limit):
    linked = flooded(monkeypatch, limit)
    register(linked, [f"a{number}" for number in range(limit + 500)], status="down")
    linked.commit(Register((Registration(at("lab", "b-lost"), 1_000), Registration(at("lab", "unowned"), 1_000))))
    linked.wait(2_000)
    response = linked.api.get(PATH)
    assert {("lost", "b-lost"), ("lost", "unowned")} <= service_series(response).keys()
    assert "\nartemis_services_omitted 502\n" in response.text


@pytest.mark.slow
@settings(max_examples=examples(100), deadline=None)
@given(st.lists(st.tuples(st.sampled_from("abxy"), st.integers(0, 2)), max_size=25), st.integers(1, 12))
def test_the_class_that_overflows_loses_the_newest_services_of_its_largest_team(services, limit):
    classes = {f"{prefix}{number}": rank for number, (prefix, rank) in enumerate(services)}
    with pytest.MonkeyPatch.context() as patch:
        linked = flooded(patch, limit)
        for name, rank in classes.items():
            statuses = (["down"], ["down", "up"], ["up"])[rank]
            linked.add(*(at("lab", name, number, status=status) for number, status in enumerate(statuses)))
        kept = {key[1] for key in service_series(linked.api.get(PATH)) if key[0] == "instances"}

    def peers(name):
        """The kept services of the same class and team. The ids with x and y have no team."""
        team = name[0] if name[0] in "ab" else "xy"
        return [each for each in kept if classes[each] == classes[name] and each[0] in team]

    assert len(kept) == min(limit, len(classes))
    for omitted in classes.keys() - kept:
        assert all(int(each[1:]) < int(omitted[1:]) for each in peers(omitted))
        for name in kept:
            assert classes[name] <= classes[omitted]
            assert classes[name] < classes[omitted] or len(peers(name)) <= len(peers(omitted)) + 1


@pytest.mark.slow
def test_status_names_fifty_services_with_outages_first_and_stays_healthy(monkeypatch):
    monkeypatch.setattr(service_health, "SEARCH_TIMEOUT_S", 60)
    linked = LinkedNode()
    register(linked, ["a-drained", "b-fine"])
    pull_out(linked.api, "a-drained", "db-1", "lab")
    (finding,) = report_of(linked.api)["findings"]
    assert finding["message"] == "service 'a-drained' has no serving instance: 1 pulled out"

    names = [f"s{number:04}" for number in range(2_500)]
    register(linked, reversed(names), status="down")
    report = report_of(linked.api)
    assert unavailable(report) == [*names[:50], None]
    assert report["findings"][-1]["message"].startswith("nothing serves 2451 more services")
    found, exit_code = judge(report["members"], {"n1": report}, {}, set())
    assert (found["health"], exit_code, len(found["warnings"])) == ("healthy", 0, 51)
    assert report["warnings"] == []
    assert "serv" not in linked.api.get("/readyz?verbose").text


def test_status_finds_the_one_serving_instance_of_a_large_service():
    linked = LinkedNode()
    linked.add(*(at("lab", "orders", number, status="down") for number in range(1, 20)), at("lab", "orders", 20))
    assert unavailable(report_of(linked.api)) == []
    linked.remove(at("lab", "orders", 20))
    assert unavailable(report_of(linked.api)) == ["orders"]


@pytest.mark.slow
def test_status_says_when_its_search_timed_out(monkeypatch):
    monkeypatch.setattr(service_health, "SEARCH_TIMEOUT_S", 0)
    linked = LinkedNode()
    register(linked, [f"s{number}" for number in range(2_000)])
    (finding,) = report_of(linked.api)["findings"]
    assert "still being counted" in finding["message"]

    # Each report continues the search, so it ends however short the timeout is.
    assert any(not report_of(linked.api)["findings"] for _ in range(200))
    linked.add(at("lab", "s7", status="down"))
    assert unavailable(report_of(linked.api)) == ["s7"]


def test_the_search_ends_long_before_the_status_command_gives_up():
    assert RetryPolicy().within(MEMBER_TIMEOUT_S).read_timeout_s / 3 > service_health.SEARCH_TIMEOUT_S


def test_status_ignores_the_outages_that_only_a_stale_member_sees():
    linked = LinkedNode()
    register(linked, ["recovered"], status="down")
    stale = report_of(linked.api) | {"node_id": "n2", "ready": False}
    register(linked, ["recovered"])
    healthy = report_of(linked.api)
    register(linked, ["broken"], status="down")
    broken = report_of(linked.api)
    for current, expected in (healthy, []), (broken, ["broken"]), (broken | {"ready": False}, ["broken"]):
        found, _ = judge(current["members"], {"n2": stale, "n1": current, "n3": current}, {}, set())
        assert unavailable(found) == expected


@pytest.mark.parametrize(("name", "required"), [("dns", True), ("xds", True), ("prober", False)])
def test_status_agrees_with_readyz_about_child_processes(name, required):
    deployment = of_http_settings("n1", HttpSettings())
    api = Api(LoopbackCluster("n1")["n1"], deployment=deployment)
    deployment.children.append(ChildState(name, required, "it has exited"))
    report = report_of(api)
    found, exit_code = judge(report["members"], {"n1": report}, {}, set())
    assert (api.get("/readyz").status_code, exit_code) == ((503, 1) if required else (200, 0))
    assert found["problems"] == [f"n1: the {name} process is down, because it has exited"] * required


@pytest.mark.slow
def test_a_scrape_yields_to_the_event_loop():
    linked = LinkedNode()
    register(linked, [f"s{number}" for number in range(6_000)])
    linked.api.get(PATH)

    async def iterations():
        scrape = asyncio.create_task(linked.api.sending("GET", PATH, content=None, headers={}))
        count = 0
        while not scrape.done():
            count += 1
            await asyncio.sleep(0)
        return count

    assert asyncio.run(iterations()) > 6_000 // 500


@pytest.mark.slow
def test_the_page_of_a_lost_service_says_so_at_the_top():
    console = Console()
    for name in (HOSTILE, "orders-2"):
        console.register(name, HOSTILE)
    console.register("orders", status="down", lease_ttl_ms=600_000)
    console.cluster.advance(61_000)
    page = console.get("service", id=HOSTILE.upper())
    assert f"its last instance, {HOSTILE.lower()} , expired" in " ".join(page.text.split())
    assert page.text.index("This service is down") < page.text.index("No instance is registered")
    assert "expired" not in console.get("service", id="orders").text
    assert "dismiss?service=orders" not in [link.removeprefix("./") for link in console.get().links()]

    console.confirm("dismiss", console.get(page.link("dismiss?")))
    assert "The outage was dismissed" in console.get("service", id=HOSTILE).text
