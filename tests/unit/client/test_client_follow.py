"""Live views of services, through the blocking and the asyncio client: what an application sees, come what may."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from artemis.client import (
    ArtemisClient,
    AsyncArtemisClient,
    ClientClosed,
    Instance,
    InvalidInput,
    NoInstance,
    RetryPolicy,
)
from artemis.client.discovery.calls import STALE_BUDGET_S
from artemis.client.runtime.base import Environment
from jepsen_lite.waiting import until
from tests.support.fake_cluster import NODES
from tests.support.polling import DEADLINE_S, FEED, POLICY, Awaiting, Blocking, PollingCluster, ids
from tests.support.socket_cluster import serving

App = Blocking | Awaiting


NewApp = Callable[..., App]


@pytest.fixture
def cluster() -> PollingCluster:
    return PollingCluster()


@pytest.fixture(params=["sync", "async"])
def new_app(request: pytest.FixtureRequest, cluster: PollingCluster) -> Iterator[NewApp]:
    with contextlib.ExitStack() as stack:
        runner = stack.enter_context(asyncio.Runner())

        def make(**options: Any) -> App:
            app = Blocking(cluster, **options) if request.param == "sync" else Awaiting(cluster, runner, **options)
            stack.callback(app.close)
            return app

        yield make
        cluster.closed = True


@pytest.fixture
def app(new_app: NewApp) -> App:
    return new_app()


def test_a_view_shows_each_change_without_a_look_up(app: App, cluster: PollingCluster) -> None:
    cluster.register("orders", "a")
    orders = app.follow("Orders")
    assert (orders.pick().url, orders.revision, orders.stale) == ("http://a/", 1, False)
    cluster.register("orders", "b")
    app.until(lambda: ids(orders) == {"a", "b"})
    cluster._unregister(("orders", "a"))
    app.until(lambda: ids(orders) == {"b"})
    assert orders.age_s < DEADLINE_S
    assert len(cluster.sent("lookup.json")) == 1


@pytest.mark.sample(1)
def test_all_views_of_a_client_share_one_watch(app: App, cluster: PollingCluster) -> None:
    views = [app.follow(name) for name in ("orders", "stock", "users", "orders")]
    app.until(lambda: cluster.polls == ["orders,stock,users"])
    cluster.register("users", "u")
    app.until(lambda: ids(views[2]) == {"u"})
    assert [ids(view) for view in views] == [set(), set(), {"u"}, set()]


@pytest.mark.slow
def test_a_long_poll_does_not_delay_the_changes_of_a_new_service(app: App, cluster: PollingCluster) -> None:
    app.follow("orders")
    with app.client._parts.runtime.lock:
        app.client._parts.followed._shards._shards[0].cursor._wait_s = 3_600.0  # the next poll outlasts the test
    app.until(lambda: app.client._parts.followed._shards._shards[0].cursor.poll_deadline > time.monotonic() + 3_000.0)
    stock = app.follow("stock")
    cluster.register("stock", "s")
    app.until(lambda: ids(stock) == {"s"})
    cluster.register("orders", "a")
    app.until(lambda: cluster.polls == ["orders,stock"])


def test_instances_outlive_the_registry(app: App, cluster: PollingCluster) -> None:
    cluster.register("orders", "a")
    orders = app.follow("orders")
    cluster.down()
    app.until(lambda: orders.stale)
    assert orders.pick().instance_id == "a"
    cluster.register("orders", "b")
    cluster.up()
    app.until(lambda: not orders.stale)
    assert ids(orders) == {"a", "b"}


@pytest.mark.sample(1)
@pytest.mark.parametrize("trouble", ["raises", "garbage", "http-503", "unavailable"])
def test_a_view_survives_whatever_the_nodes_do(app: App, cluster: PollingCluster, trouble: Any) -> None:
    cluster.register("orders", "a")
    orders = app.follow("orders")
    cluster.down(trouble)
    app.until(lambda: orders.stale)
    cluster.up()
    cluster.register("orders", "b")
    app.until(lambda: ids(orders) == {"a", "b"})


def test_an_application_starts_before_the_registry(app: App, cluster: PollingCluster) -> None:
    cluster.down()
    orders = app.follow("orders")
    with pytest.raises(NoInstance, match=r"nothing is known of service 'orders': .*refused") as caught:
        orders.pick()
    assert caught.value.definite
    assert (orders.instances, orders.age_s, orders.revision) == ((), float("inf"), None)
    app.follow("stock")
    # A registry that is known to be down gets only the stale read, whose timeout is short. Reads of the background
    # watch name both services.
    reads = [request for request in cluster.sent("lookup.json") if b"orders" not in request.content]
    assert {request.headers.get("x-artemis-consistency") for request in reads} == {"stale"}
    assert all(request.extensions["timeout"]["read"] <= 1.0 for request in reads)
    cluster.register("orders", "a")
    cluster.up()
    app.until(lambda: ids(orders) == {"a"})


def test_nodes_without_a_majority_tell_what_they_have(app: App, cluster: PollingCluster) -> None:
    cluster.register("orders", "a")
    cluster.has_majority = False
    orders = app.follow("orders")
    assert (ids(orders), orders.stale) == ({"a"}, True)
    stock = app.follow("stock")
    with pytest.raises(NoInstance, match=r"nothing is known of service 'stock': .*no leader"):
        stock.pick()
    cluster.register("orders", "b")
    cluster.register("stock", "s")
    app.until(lambda: ids(stock) == {"s"})
    assert ids(orders) == {"a"}, "another node without a majority may know less"
    cluster.has_majority = True
    app.until(lambda: ids(orders) == {"a", "b"} and not orders.stale)


def test_an_error_says_why_there_is_nothing_to_pick(app: App, cluster: PollingCluster) -> None:
    cluster.register("stock", "a", status="down")
    cluster.register("stock", "b", status="starting")
    with pytest.raises(NoInstance, match="service 'orders' has no instances, as of revision 2, 0 s ago"):
        app.follow("orders").pick()
    with pytest.raises(NoInstance, match=r"'stock' has no instance that is up, .* statuses: 1 'down', 1 'starting'"):
        app.follow("stock").pick()
    assert ids(app.follow("stock", any_status=True)) == {"a", "b"}
    assert app.follow("stock", any_status=True).pick().service_id == "stock"
    with pytest.raises(InvalidInput, match="strategy"):
        app.follow("stock").pick(strategy="best")  # type: ignore[arg-type]


def test_a_reported_instance_is_avoided_by_every_view(app: App, cluster: PollingCluster) -> None:
    cluster.register("orders", "a")
    cluster.register("orders", "b")
    orders = app.follow("orders")
    failed = orders.pick()
    app.follow("orders").report_failure(failed)
    orders.report_failure(Instance(service_id="orders", instance_id="gone"))
    assert failed not in [orders.pick() for _ in range(4)]


def end(app: App, cluster: PollingCluster) -> None:
    """Close the client and wait for the end of its last poll."""
    app.close()
    cluster.closed = True
    app.until(lambda: not app.client._parts.followed._shards._shards[0].follower.is_running)
    cluster.closed = False


def test_a_process_that_starts_in_an_outage_has_the_last_known_instances(
    new_app: NewApp, cluster: PollingCluster, tmp_path: Path
) -> None:
    kept = tmp_path / "new" / "kept"
    cluster.register("orders", "a", metadata={"weight": "3", "é": None}, zoneId="z1")
    first = new_app(cache_dir=kept)
    before = first.follow("orders")
    cluster.register("orders", "b")
    first.until(lambda: ids(before) == {"a", "b"})
    first.follow("nobody")
    cluster.down()
    first.until(lambda: before.stale)
    second = new_app(cache_dir=str(kept))
    after = second.follow("ORDERS")
    assert after.instances == before.instances
    assert (after.stale, after.revision) == (True, 2)
    assert 0 <= after.age_s < DEADLINE_S
    with pytest.raises(NoInstance, match="'nobody' has no instances, as of revision 2"):
        second.follow("nobody").pick()
    cluster._unregister(("orders", "a"))
    cluster.up()
    second.until(lambda: ids(after) == {"b"})


def test_following_in_an_outage_takes_one_budget_and_a_stale_read(cluster: PollingCluster) -> None:
    now = 0.0

    async def wait(event: threading.Event, timeout_s: float | None) -> None:
        nonlocal now
        if threading.current_thread() is caller:
            now += timeout_s or 0.0
        else:
            event.wait(timeout_s)

    caller = threading.current_thread()
    cluster.down()
    policy = RetryPolicy(attempts_max=1_000)  # so that only the budget ends a call
    runtime = Environment(clock=lambda: now, wait=wait, seed=7)
    with ArtemisClient(NODES, transport=httpx.MockTransport(cluster.handle), policy=policy, runtime=runtime) as client:
        assert client.follow("orders").stale
        assert policy.budget_s / 2 < now <= policy.budget_s + STALE_BUDGET_S


def test_only_what_a_majority_confirmed_is_kept(new_app: NewApp, cluster: PollingCluster, tmp_path: Path) -> None:
    cluster.register("orders", "a")
    cluster.has_majority = False
    app = new_app(cache_dir=tmp_path)
    assert ids(app.follow("orders")) == {"a"}
    app.follow("stock")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.sample(3)
@pytest.mark.parametrize("damage", ["cut", "flipped", "other", "empty", "folder"])
def test_a_damaged_file_is_ignored_with_one_line(
    new_app: NewApp, cluster: PollingCluster, tmp_path: Path, damage: str, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.register("orders", "a")
    first = new_app(cache_dir=tmp_path)
    first.follow("orders")
    first.follow("stock")
    end(first, cluster)
    orders, stock = sorted(tmp_path.iterdir())
    data = orders.read_bytes()
    orders.unlink()
    match damage:
        case "cut":
            orders.write_bytes(data[:-1])
        case "flipped":
            orders.write_bytes(data.replace(b"http://a/", b"http://b/"))
        case "other":
            orders.write_bytes(stock.read_bytes())
        case "empty":
            orders.touch()
        case "folder":
            orders.mkdir()
    with caplog.at_level(logging.INFO, "artemis.client"):
        assert ids(new_app(cache_dir=tmp_path).follow("orders")) == {"a"}
    lines = [record.message for record in caplog.records if record.message.startswith("ignored")]
    assert len(lines) == 1
    assert str(orders) in lines[0]


def test_files_that_cannot_be_written_are_told_once(
    new_app: NewApp, cluster: PollingCluster, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "file").touch()
    app = new_app(cache_dir=tmp_path / "file" / "kept")
    orders = app.follow("orders")
    for name in "abc":
        cluster.register("orders", name)
        app.until(lambda name=name: name in ids(orders))  # type: ignore[misc]
    assert len([record for record in caplog.records if "cannot write the service cache" in record.message]) == 1


def test_the_files_of_a_directory_have_a_limit(
    new_app: NewApp, cluster: PollingCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("artemis.client.cache_files.DIRECTORY_BYTES_MAX", 400)
    (tmp_path / "mine.txt").write_bytes(b"x" * 1_000)
    app = new_app(cache_dir=tmp_path)
    for number in range(12):
        app.follow(f"service/{number}")
    files = sorted(tmp_path.glob("*.artemis"))
    assert 2 <= len(files) < 12
    assert sum(path.stat().st_size for path in files) <= 400
    assert (tmp_path / "mine.txt").exists()


def test_a_closed_client_serves_no_old_instances_and_ends_its_watch(new_app: NewApp, cluster: PollingCluster) -> None:
    app = new_app()
    orders = app.follow("orders")
    app.until(lambda: bool(cluster.polls))
    app.close()
    with pytest.raises(ClientClosed):
        orders.pick()
    with pytest.raises(ClientClosed):
        app.follow("orders")
    cluster.closed = True
    app.until(lambda: not cluster.polls)


LONG_S = 60.0
"""Duration of polls that nobody waits for."""


@pytest.fixture
def address(cluster: PollingCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The address of a fake node on a real port. Even the first long poll lasts ``LONG_S``."""
    monkeypatch.setattr("artemis.client.discovery.service_cache.FIRST_WAIT_S", LONG_S)
    monkeypatch.setattr("artemis.client.discovery.service_cache.WAIT_S", LONG_S)
    with serving(cluster) as found:
        yield found
        cluster.closed = True


def test_no_thread_waits_for_a_poll_after_close(cluster: PollingCluster, address: str) -> None:
    others = set(threading.enumerate())
    client = ArtemisClient([address], policy=POLICY)
    client.follow("orders")
    watching = threading.Thread(target=lambda: list(client.watch("stock", wait_s=LONG_S)))
    watching.start()
    until(lambda: sorted(cluster.polls), equals=["orders", "stock"])
    client.close()
    assert FEED not in [thread.name for thread in set(threading.enumerate()) - others]
    watching.join(DEADLINE_S)
    assert not watching.is_alive()


def test_no_task_waits_for_a_poll_after_close(cluster: PollingCluster, address: str) -> None:
    async def watch(client: AsyncArtemisClient) -> None:
        async for _ in client.watch("stock", wait_s=LONG_S):
            pass

    async def run() -> None:
        others = asyncio.all_tasks()
        client = AsyncArtemisClient([address], policy=POLICY)
        await client.follow("orders")
        watching = asyncio.create_task(watch(client))
        while sorted(cluster.polls) != ["orders", "stock"]:  # noqa: ASYNC110 - the node is in another thread
            await asyncio.sleep(0.002)
        await client.close()
        await watching
        assert asyncio.all_tasks() == others

    asyncio.run(asyncio.wait_for(run(), DEADLINE_S))
