"""The promises of the bridge, with Artemis in memory and mock registries."""

import asyncio
import time

import httpx
import pytest

from artemis.api.programs.bridge import bridge as bridge_module
from artemis.api.programs.bridge.adapter import MARKER, Key
from artemis.api.programs.mirror import leadership
from artemis.client import AsyncArtemisClient, LockTimeout, Refused, RetryPolicy, testing
from artemis.errors import InvalidInput
from jepsen_lite.waiting import until_async
from tests.support.bridge import bridged, set_session_quota
from tests.support.old_registries import MockEureka, MockJava, MockRust

BOTH = MockEureka, MockJava
PAIR = {"web/old": 1, "web/new": 2}


async def pair(world, **options):
    """One application on each side, and a bridge that has copied both."""
    world.old.start("web", "old", 1)
    await world.start("web", "new", 2)
    bridge = world.run(**options)
    await world.agree(PAIR)
    await until_async(lambda: bridge.status.is_ready)
    return bridge


async def http(world, method, path, **options):
    """A request to Artemis in one of its other protocols."""
    async with httpx.AsyncClient(transport=testing._Transport(world.memory), base_url=testing.URL) as client:
        return await client.request(method, path, headers={"accept": "application/json"}, **options)


@bridged(*BOTH)
async def test_everyone_finds_everyone_and_copies_follow_their_originals(world):
    await pair(world)
    world.old.start("web", "old", 3)
    await world.start("web", "new", 4)
    await world.agree({"web/old": 3, "web/new": 4})
    world.old.stop("web", "old")
    await world.leave("web", "new")
    await world.agree({})
    assert (await world.rows(), world.old.instances) == ({}, {})


@bridged(*BOTH)
async def test_directions_and_patterns_select_what_is_copied(world):
    for service in "shop-a", "other":
        world.old.start(service, "old")
        await world.start(service, "new")
    for direction in "in", "out":
        bridge = world.run(directions=(direction,), services=("shop-*",))
        await until_async(lambda: bridge.status.is_ready)  # noqa: B023
        await world.stop()
        assert set(await world.listed()) == {"shop-a/new", "other/new", "shop-a/old"}
        assert set(world.old.listed()) - {"shop-a/old", "other/old"} == (
            {"shop-a/new"} if direction == "out" else set()
        )


@pytest.mark.slow
@bridged(MockEureka)
async def test_a_move_and_its_way_back_do_not_wait_for_the_cache_of_eureka(world):
    await pair(world)
    world.old.refresh()
    world.old.is_cached = True
    world.old.stop("web", "old")
    await http(world, "POST", "/eureka/apps/WEB", json={"instance": world.old.info("web", "old", 3)})
    await world.agree(PAIR | {"web/old": 3})
    await world.leave("web", "new")
    await world.agree({"web/old": 3})
    world.old.start("web", "new", 4)
    await world.agree({"web/old": 3, "web/new": 4})
    # The stale listing still has the first registration, which must not come back.
    await world.leave("web", "old")
    await world.agree({"web/new": 4})
    await world.polls()
    assert await world.listed() == {"web/new": 4}


@pytest.mark.slow
@bridged(*BOTH)
async def test_originals_on_both_sides_are_left_alone_until_one_leaves(world):
    await pair(world, renew_s=0.02)

    async def renew_after_the_next_listing(request):
        # A bridge whose renewal fails before it has listed the new original would register its copy again.
        if request.url.path.endswith("heartbeat.json"):
            await world.polls(2)

    world.old.fault = renew_after_the_next_listing
    world.old.start("web", "new", 3)
    await world.polls(2)
    world.old.fault = None
    await world.start("web", "old", 4)
    await world.polls()
    before, world.old.renewed[:], world.old.requests[:] = await world.revision(), [], []
    await world.polls()
    assert (await world.revision(), world.old.renewed, world.old.writes()) == (before, [], [])
    assert (await world.listed(), world.old.listed()) == ({"web/new": 2, "web/old": 4}, {"web/new": 3, "web/old": 1})
    await world.leave("web", "new")
    world.old.stop("web", "old")
    await world.agree({"web/new": 3, "web/old": 4})


@bridged(*BOTH)
async def test_a_removal_spares_an_application_that_the_listing_does_not_show_yet(world):
    bridge = await pair(world)
    adapter = bridge._adapter
    stale = await adapter.fetch()
    adapter.fetch = lambda: asyncio.sleep(0, stale)
    await asyncio.sleep(0.03)
    world.old.start("web", "new", 3)
    await world.leave("web", "new")
    requests = len(world.old.requests)
    await until_async(lambda: len(world.old.requests) > requests)
    del adapter.fetch
    await world.agree({"web/old": 1, "web/new": 3})
    assert world.old.is_own("web", "new")


@bridged(MockEureka)
async def test_a_copy_yields_to_a_eureka_client_and_leaves_it_no_status(world):
    world.old.start("web", "a")
    world.old.instances["WEB", "a"] |= {"status": "OUT_OF_SERVICE", "overriddenStatus": "OUT_OF_SERVICE"}
    world.run()
    await until_async(world.rows)
    assert (await http(world, "GET", "/eureka/apps/WEB/a")).json()["instance"]["status"] == "OUT_OF_SERVICE"
    assert not (await world.client.lookup("web")).instances
    earlier = world.old.info("web", "a", 2, lastDirtyTimestamp="1000000000000")
    heartbeat = await http(world, "PUT", "/eureka/apps/WEB/a?lastDirtyTimestamp=1000000000000")
    assert heartbeat.status_code == 404
    await http(world, "POST", "/eureka/apps/WEB", json={"instance": earlier})
    row = (await world.rows())["web/a"]
    assert (row["port"], row["gets_traffic"], MARKER in row["metadata"]) == (2, True, False)


@pytest.mark.slow
@bridged(*BOTH)
async def test_a_copy_without_its_metadata_is_neither_copied_back_nor_rewritten_for_ever(world):
    world.old.drops_metadata = True
    await pair(world)
    await world.polls()
    assert len(world.old.writes()) == 1
    await world.stop()
    await world.leave("web", "new")
    world.run()
    await world.agree({"web/old": 1})


@pytest.mark.slow
@bridged(*BOTH)
async def test_two_bridges_do_not_keep_each_others_copies_alive(world):
    await pair(world)
    other = world.run(name="other")
    await until_async(lambda: other.status.is_ready)
    world.old.stop("web", "old")
    await world.leave("web", "new")
    await world.agree({})


@pytest.mark.slow
@bridged(*BOTH)
async def test_what_is_down_drained_or_without_a_share_gets_no_traffic_on_the_other_side(world):
    bridge = await pair(world)
    for up in False, True:
        world.old.start("web", "old", 1, up=up)
        await world.start("web", "new", 2, up=up)
        await world.agree(PAIR if up else {})

    def operate(path, name, **options):
        instance = {"region_id": world.region, "service_id": "web", "instance_id": name}
        body = {"instance": instance, "by": "ann", "reason": "a test", **options}
        return world.client.request(f"/api/{path}", body=body)

    await operate("pull-out", "new")
    await world.agree({"web/old": 1})
    await operate("bring-back", "new")
    await world.agree(PAIR)

    await world.start("web", "canary", 3, group_id="next")
    await world.agree(PAIR | {"web/canary": 3})
    groups = [{"group_id": "default", "weight": 1}, {"group_id": "next", "weight": 0}]
    await world.client.request(
        "/api/rules/set",
        body={"service_id": "web", "rule": "canary", "groups": groups, "by": "ann", "reason": "a test"},
    )
    await until_async(lambda: "web/canary" not in world.old.listed())

    with pytest.raises(InvalidInput, match="is a copy from the old registry"):
        await operate("pull-out", "old")
    await operate("pull-out", "old", strict=False)
    await until_async(lambda: any("drain it there" in line for line in bridge.status.describe()))


@pytest.mark.slow
@bridged(*BOTH)
async def test_the_old_registry_loses_an_instance_whose_weight_becomes_0(world):
    await pair(world)
    await world.start("web", "idle", 3)
    await world.agree(PAIR | {"web/idle": 3})
    await world.start("web", "idle", 3, metadata={"weight": "0"})
    await until_async(lambda: "web/idle" not in world.old.listed())


@pytest.mark.slow
@bridged(*BOTH)
async def test_an_instance_that_leaves_while_hidden_can_move_back(world):
    await pair(world)
    await world.start("web", "new", 2, metadata={"artemis.check": "tcp"})
    hidden = next(each for each in (await world.client.lookup("web")).instances if each.instance_id == "new")
    await asyncio.to_thread(world.memory.set_health, hidden, "failing")
    await world.agree({"web/old": 1})
    await world.leave("web", "new")
    world.old.start("web", "new", 3)
    await world.agree({"web/old": 1, "web/new": 3})


@bridged(MockEureka)
async def test_eureka_registrations_keep_their_form_in_both_directions(world):
    fields = {
        "securePort": {"$": 8443, "@enabled": "true"},
        "vipAddress": "web,alias",
        "appGroupName": "SHOP",
        "statusPageUrl": "http://localhost/info",
        "metadata": {"zone": "a", "management.port": "9"},
        "dataCenterInfo": {
            "@class": "com.netflix.appinfo.AmazonInfo",
            "name": "Amazon",
            "metadata": {"instance-id": "i"},
        },
    }
    world.old.start("web", "old", 1, **fields)
    await http(world, "POST", "/eureka/apps/WEB", json={"instance": world.old.info("web", "new", 2, **fields)})
    world.run()
    await world.agree(PAIR)
    for copy in (
        (await http(world, "GET", "/eureka/apps/WEB/old")).json()["instance"],
        world.old.instances["WEB", "new"],
    ):
        copy = copy | {"metadata": {key: text for key, text in copy["metadata"].items() if not key.startswith(MARKER)}}
        assert {name: copy[name] for name in fields} == fields


@pytest.mark.slow
@bridged(*BOTH)
async def test_a_blind_bridge_only_renews(world):
    world.old.start("web", "gone", 3)
    bridge = world.run(ttl_s=3)
    await world.agree({"web/gone": 3})
    world.old.start("web", "old", 1)
    await world.agree({"web/gone": 3, "web/old": 1})
    world.old.go_down()
    await until_async(lambda: not bridge.status.is_ready)
    await world.leave("web", "gone")
    renewals = bridge.status.writes.labels("in", "renew")._value
    await until_async(lambda before=renewals.get(): renewals.get() > before)  # noqa: B008
    assert await world.listed() == {"web/old": 1}


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
@bridged(*BOTH)
async def test_an_empty_or_restarted_registry_is_not_believed_until_it_has_settled(world, restarts):
    everyone = {f"web/{number}": 80 for number in range(3)}
    for number in range(3):
        world.old.start("web", str(number))
    bridge = world.run(settle_s=3600)
    await world.agree(everyone)
    old_view = bridge.tenure.old
    old_view._settled_at = 0
    if restarts:
        world.old.go_down()
        await until_async(lambda: not bridge.status.is_ready)
    world.old.lose_data()
    if restarts:  # it has a part of the registry from its peers
        world.old.start("web", "0")
        world.old.start("web", "1")
    world.old.fault = None
    await until_async(lambda: any("may have lost data" in line for line in bridge.status.describe()))
    await world.polls()
    assert await world.listed() == everyone
    old_view._settled_at = 0
    await world.agree({"web/0": 80, "web/1": 80} if restarts else {})


@bridged(MockEureka)
async def test_a_cancellation_is_believed_even_while_eureka_is_settling(world):
    await pair(world, settle_s=3600)
    world.old.stop("web", "old")
    await world.agree({"web/new": 2})


@pytest.mark.slow
@bridged(MockEureka)
async def test_an_instance_that_one_node_of_eureka_knows_stays(world):
    nodes = {"old": world.old, "peer": MockEureka()}
    nodes["peer"].start("web", "rare")
    transport = httpx.MockTransport(lambda request: nodes[request.url.host].handle_async_request(request))
    bridge = world.run(transport=transport, urls=("http://old", "http://peer"), settle_s=3600)
    await until_async(world.listed)
    bridge.tenure.old._settled_at = 0
    world.old.start("web", "a")
    world.old.start("web", "b")
    await world.polls()
    nodes["peer"].go_down()
    await world.polls()
    assert set(await world.listed()) == {"web/rare", "web/a", "web/b"}
    assert not (await world.bridge(transport=transport, urls=("http://old", "http://peer")).check()).can_switch_off


@pytest.mark.slow
@bridged(*BOTH)
async def test_an_empty_artemis_keeps_its_copies_at_the_old_registry(world):
    await pair(world)
    await world.stop()
    await world.leave("web", "new")
    bridge = world.run(settle_s=3600)
    await until_async(lambda: bridge.status.is_ready)
    await world.polls()
    assert world.old.listed() == PAIR


@bridged(*BOTH)
async def test_copies_at_the_old_registry_are_renewed_while_artemis_is_down(world):
    await pair(world)
    await world.stop()
    world.memory.available = False
    policy = RetryPolicy(attempts_max=1)
    async with AsyncArtemisClient([testing.URL], transport=testing._Transport(world.memory), policy=policy) as client:
        world.old.renewed.clear()
        bridge = world.run(client=client, renew_s=0.05)
        await until_async(lambda: len(world.old.renewed) > 1)
        assert (set(world.old.renewed), bridge.status.is_ready) == ({"web/new"}, False)
        await world.stop()


@pytest.mark.slow
@bridged(*BOTH)
async def test_a_restart_or_takeover_changes_nothing_and_a_dead_bridge_leaves_nothing(world):
    first = await pair(world)
    before = await world.revision(), world.old.writes()
    second = world.run()
    await until_async(lambda: second.status.role == "standby")
    await asyncio.to_thread(world.memory.lose_lock, "artemis-bridge/test")
    await until_async(lambda: second.status.role == "leader" and second.status.is_ready and world.old.renewed)
    await until_async(lambda: first.status.role != "leader")  # it stops its work first
    await world.stop(first, second)
    await asyncio.to_thread(world.memory.advance, 100)
    third = world.run()
    await until_async(lambda: third.status.is_ready)
    await world.stop()
    await asyncio.to_thread(world.memory.advance, 100)
    assert (await world.revision(), world.old.writes()) == before
    await asyncio.to_thread(world.memory.advance, 21)
    assert await world.listed() == {"web/new": 2}


@pytest.mark.slow
@bridged(MockEureka)
async def test_bridges_for_other_services_neither_wait_for_nor_disturb_each_other(world):
    for service in "a", "b":
        world.old.start(service, "old", 1)
        await world.start(service, "new", 2)
        world.run(services=(service,))
    await world.agree({"a/old": 1, "a/new": 2, "b/old": 1, "b/new": 2})
    before = await world.revision()
    await world.polls()
    assert (await world.revision(), len(world.old.writes())) == (before, 2)


@pytest.mark.slow
@bridged(MockEureka)
async def test_a_replica_that_cannot_read_the_old_registry_is_unready_and_steps_down(world):
    cut_off = MockEureka()
    cut_off.go_down()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(leadership, "STEP_DOWN_S", 0.1)
        patch.setattr(leadership, "TICK_S", 0.01)
        patch.setattr(bridge_module, "TICK_S", 0.01)
        blind = world.run(transport=cut_off)
        await until_async(lambda: blind.status.role == "leader")
        await pair(world)
        await until_async(lambda: blind.status.role == "standby" and blind.status.problems("in"))
        assert not blind.status.is_ready
        cut_off.fault = None
        await until_async(lambda: blind.status.is_ready)


@bridged(*BOTH)
async def test_a_bad_instance_is_skipped_counted_and_named(world):
    world.old.start("web", "malformed", "eighty")
    world.old.start("web", "large", 5, metadata={"a": "x" * 70_000})
    await world.start("web", "no\naddress", 0, ip=None, url=None)
    world.old.start("web", "old", 1)
    await world.start("web", "new", 2)
    bridge = world.run()
    await until_async(lambda: bridge.status.is_ready and len(bridge.status.describe()) == 3)
    assert (set(await world.listed()) >= set(PAIR), set(world.old.listed()) >= set(PAIR)) == (True, True)
    named = [
        (each.reason, each.message.split("'")[1])
        for each in bridge.status.problems("in") + bridge.status.problems("out")
    ]
    assert named == [("rejected", "web/large"), ("skipped", "web/malformed"), ("rejected", r"web/no\naddress")]
    labels = {"direction": "in", "reason": "skipped"}
    assert bridge.status.metrics.get_sample_value("artemis_bridge_left_out", labels) == 1


@bridged(MockEureka)
async def test_a_write_that_hangs_or_fails_delays_no_other(world):
    async def fault(request):
        if request.url.path.endswith("/SLOW"):
            await asyncio.Event().wait()
        return httpx.Response(500) if request.url.path.endswith("/BAD") else None

    await pair(world)
    world.old.fault = fault
    await world.start("slow", "a")
    await world.start("bad", "a")
    await until_async(lambda: {("POST", "/eureka/apps/SLOW"), ("POST", "/eureka/apps/BAD")} <= set(world.old.requests))
    await world.leave("web", "new")
    await until_async(lambda: world.old.listed() == {"web/old": 1}, seconds=9)  # the write times out after 10 s


@pytest.mark.slow
@bridged(*BOTH)
async def test_retry_after_is_honoured(world):
    times = []

    async def throttle(_request):
        times.append(time.monotonic())
        return httpx.Response(429, headers={"retry-after": "1"}) if len(times) == 1 else None

    world.old.fault = throttle
    world.run()
    await until_async(lambda: len(times) > 1)
    assert times[1] - times[0] >= 0.99


@pytest.mark.slow
@bridged(*BOTH)
async def test_check_dry_run_and_clean(world):
    world.old.start("web", "old", 1)
    await world.start("web", "new", 2)
    writes = []
    await world.bridge().dry_run(writes.append)
    assert [line.split()[:4] for line in writes] == [
        ["in:", "register", "web", "old"],
        ["out:", "register", "web", "new"],
    ]
    report = await world.bridge().check()
    assert (report.can_switch_off, report.originals) == (False, {Key("web", "old"): "127.0.0.1:1"})
    assert sorted(report.differences.values()) == ["is missing at the old registry", "is missing in Artemis"]
    assert (await world.listed(), world.old.writes()) == ({"web/new": 2}, [])

    await pair(world)
    assert (await world.bridge().check()).differences == {}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bridge_module, "CLEAN_WAIT_S", 0)
        with pytest.raises(LockTimeout, match="stop it first"):
            await world.bridge().clean()
    await world.stop()
    assert await world.bridge().clean() == (1, 1)
    assert (await world.listed(), world.old.listed()) == ({"web/new": 2}, {"web/old": 1})
    world.old.stop("web", "old")
    assert (await world.bridge().check()).can_switch_off


@bridged(*BOTH)
async def test_check_does_not_believe_a_registry_that_has_lost_its_data(world):
    await pair(world)
    await world.stop()
    world.old.lose_data()
    report = await world.bridge().check()
    assert (report.can_switch_off, report.originals) == (False, {})
    assert "1 copies in Artemis have no original" in report.blockers[0]


@bridged(*BOTH)
async def test_dry_run_and_check_say_why_an_instance_gets_no_copy(world):
    await world.start("web", "nowhere", 0, ip=None, url=None)
    writes = []
    await world.bridge().dry_run(writes.append)
    assert [line.partition(" has no ")[0] for line in writes] == ["out: skip web nowhere: it"]
    assert ": it has no " in (await world.bridge().check()).differences[Key("web", "nowhere")]


@pytest.mark.slow
@bridged(MockEureka)
async def test_clean_finds_a_bridge_that_runs_with_other_options(world):
    world.old.start("web", "old", 1)
    bridge = world.run(directions=("in",), services=("web",))
    await until_async(lambda: bridge.status.is_ready)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bridge_module, "CLEAN_WAIT_S", 0)
        for options in {}, {"directions": ("in",)}, {"services": ("web",)}:
            with pytest.raises(LockTimeout, match="stop it first"):
                await world.bridge(**options).clean()
        for options in {"directions": ("out",)}, {"services": ("other",)}, {"name": "tes"}:
            assert await world.bridge(**options).clean() == (0, 0)
    assert await world.listed() == {"web/old": 1}


@bridged(MockEureka)
async def test_clean_does_not_take_a_full_quota_of_sessions_for_a_stopped_bridge(world):
    await pair(world)
    await asyncio.to_thread(set_session_quota, world.memory, 1)
    async with world.memory.async_client() as other:
        with pytest.raises(Refused, match="quota_sessions"):
            await world.bridge(client=other).clean()


@bridged(MockEureka)
async def test_an_instance_without_a_lease_is_no_copy_of_ours_although_it_has_the_marker(world):
    """A failover adds such instances, from a region whose bridge has the same name."""
    far = {"service_id": "web", "instance_id": "far", "url": "http://127.0.0.1:3/", "status": "up", "permanent": True}
    await world.client.request("/api/registry/register", body={"instances": [far | {"metadata": {MARKER: "test"}}]})
    assert (await world.rows())["web/far"]["lease_ttl_ms"] == 0
    world.run()
    await until_async(lambda: world.old.listed() == {"web/far": 3})
    assert list(await world.listed()) == ["web/far"]


@pytest.mark.slow
@bridged(MockRust)
async def test_the_rust_server_has_one_copy_although_the_zone_is_part_of_its_keys(world):
    own = {"region_id": "lab", "zone_id": "z", "service_id": "Web", "instance_id": "old", "port": 1, "status": "up"}
    world.old.instances["own"] = own | {"ip": "127.0.0.1", "url": ""}
    world.run(renew_s=0.02)
    for zone in None, "b":
        await world.start("Web", "new", 2, zone_id=zone, metadata={"empty": None})
        expected = {"own", ("lab", zone or "default", "web", "", "new")}
        await until_async(lambda: set(world.old.instances) == expected)  # noqa: B023
        await world.polls()  # a copy that no listing has shown yet takes one more write to replace
    assert (await world.listed(), len(world.old.writes())) == ({"Web/old": 1, "Web/new": 2}, 3)
    await world.leave("Web", "new")
    await until_async(lambda: list(world.old.instances) == ["own"])
