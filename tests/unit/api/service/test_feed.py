"""The change feed: who is called, what a reader gets, and what it is told when it cannot get everything."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable

import pytest

from artemis.api.http.cache import EncodedChanges
from artemis.api.load.limits import LimitReached, ResourceLimits
from artemis.api.service.bounded_cache import ENTRY_OVERHEAD_BYTES
from artemis.api.service.discovery import feed as feed_module
from artemis.api.service.discovery.feed import Behind, ChangeBatch, ChangeFeed, Subscription
from artemis.api.service.waiters import TIMER_S
from artemis.changes import LOCAL, Change
from artemis.model import canonical
from artemis.part import StateLimits
from artemis.regions.commands import ImportBatch, PutImport
from jepsen_lite.waiting import until_async
from tests.support import sockets
from tests.support.loopback import LoopbackCluster, LoopbackNode
from tests.support.regions import LINK, put
from tests.support.replica import change, instance, register, unregister


class Scene:
    def __init__(self, limits: StateLimits | None = None) -> None:
        self.cluster = LoopbackCluster("n1", "n2", limits=limits)
        self.node = self.cluster["n1"]
        self.feed = ChangeFeed(self.node)

    async def register(self, service_id: str, *instance_ids: str, node: LoopbackNode | None = None) -> int:
        """Register the instances in one log entry, and return the new revision."""
        command = register(*(instance(service_id, instance_id) for instance_id in instance_ids or ("i1",)))
        return (await (node or self.node).propose(command, timeout_ms=1_000)).revision


def play(story: Callable[[Scene], Awaitable[None]], limits: StateLimits | None = None) -> None:
    sockets.play(lambda: story(Scene(limits)))


def shown(batch: ChangeBatch | Behind) -> list[tuple[int, str, str]]:
    assert isinstance(batch, ChangeBatch)
    return [(change.revision, change.type, change.instance.service_id) for change in batch.changes]


async def turns(number: int = 10) -> None:
    for _ in range(number):
        await asyncio.sleep(0)


def test_the_services_of_all_readers_take_a_bounded_part_of_memory() -> None:
    async def story(scene: Scene) -> None:
        resources = ResourceLimits(bytes_max=100_000)
        memory = resources.memory
        feed = ChangeFeed(scene.node, resources)
        long = ["x" * 10_000, "y" * 10_000, "z" * 10_000]
        with feed.subscribe(services=long) as reader:
            with pytest.raises(LimitReached):
                feed.subscribe(services=long)
            with pytest.raises(LimitReached):
                reader.add(["ü" * 30_000])
            reader.add(["a"])
            reader.remove(["a", long[0]])
            assert reader.services == frozenset(long[1:])
            assert 40_000 < memory.used < 50_000
            feed.subscribe(services=long[:1]).close()
        assert memory.used == 0
        assert feed.subscriptions == 0

    play(story)


def test_a_first_copy_wakes_only_its_readers_and_costs_no_local_reader_its_cursor() -> None:
    async def story(scene: Scene) -> None:
        linked = await scene.node.propose(PutImport("eu", LINK), timeout_ms=1_000)
        remote = put(*(instance("b", str(number)) for number in range(20)), instance("a"))
        feed = scene.feed
        with feed.subscribe(0) as slow, feed.subscribe(0, ["a"]) as idle, feed.subscribe(0, ["b@eu"]) as imported:
            waiting = asyncio.ensure_future(idle.next())
            await turns()
            await scene.node.propose(ImportBatch("eu", linked.step, "n1", tuple(remote), "c", 1), timeout_ms=1_000)
            await turns()
            assert not waiting.done()
            await scene.register("a")
            assert shown(await waiting) == shown(await slow.next()) == [(22, "new", "a")]
            assert await imported.next() == Behind(16)
        with feed.subscribe(18, ["a", "a@eu"]) as both:
            assert shown(await both.next()) == [(21, "new", "a@eu"), (22, "new", "a")]

    play(story, StateLimits(changes_max=5))


def test_a_reader_gets_what_was_before_it_asked_and_what_comes_after() -> None:
    async def story(scene: Scene) -> None:
        await scene.register("a")
        with scene.feed.subscribe(since=0) as reader:
            assert shown(await reader.next()) == [(1, "new", "a")]
            asked = asyncio.ensure_future(reader.next())
            await turns()
            assert not asked.done()
            await scene.register("a")
            batch = await asked
            assert shown(batch) == [(2, "change", "a")]
            assert isinstance(batch, ChangeBatch)
            assert (batch.revision, reader.revision) == (2, 2)

    play(story)


def test_all_changes_of_one_entry_are_in_one_batch() -> None:
    async def story(scene: Scene) -> None:
        with scene.feed.subscribe() as reader:
            asked = asyncio.ensure_future(reader.next())
            await turns()
            await scene.register("a", "i1", "i2", "i3")
            assert [revision for revision, _, _ in shown(await asked)] == [1, 2, 3]

    play(story)


@pytest.mark.slow
def test_a_reader_of_a_service_is_never_called_for_another(monkeypatch: pytest.MonkeyPatch) -> None:
    looks = 0
    take = Subscription._poll

    def counted(self: Subscription) -> ChangeBatch | Behind | None:
        nonlocal looks
        looks += 1
        return take(self)

    monkeypatch.setattr(Subscription, "_poll", counted)

    async def story(scene: Scene) -> None:
        nonlocal looks
        with scene.feed.subscribe(services=("a",)) as reader:
            asked = asyncio.ensure_future(reader.next())
            await turns()
            before = looks
            for number in range(1_000):
                await scene.register("b", f"i{number % 7}")
            await turns()
            assert (looks, asked.done()) == (before, False)
            # The reader's revision advances without a wake-up, so that its bookmarks do too.
            assert reader.revision == 1_000
            await scene.register("a")
            assert shown(await asked) == [(1_001, "new", "a")]

    # The ring is so small that it no longer has the reader's last change.
    play(story, StateLimits(changes_max=10))


def test_of_services_added_one_by_one_nothing_is_missed_and_nobody_is_woken() -> None:
    async def story(scene: Scene) -> None:
        with scene.feed.subscribe(services=()) as reader:
            asked = asyncio.ensure_future(reader.next())
            await turns()
            for number in range(20):
                await scene.register(f"s{number}")  # before it is added: not for this reader
                reader.add((f"s{number}",))
                assert reader.revision == scene.feed.revision
                await turns()
                assert not asked.done()
                if number % 3 == 0:
                    await scene.register(f"s{number // 2}")
                    got = await asked
                    assert isinstance(got, ChangeBatch)
                    assert [change.revision for change in got.changes] == [scene.feed.revision]
                    asked = asyncio.ensure_future(reader.next())
                    await turns()
            asked.cancel()

    play(story)


def test_names_of_services_are_compared_as_in_the_registry() -> None:
    """``str.lower`` ends this word with another sigma."""

    async def story(scene: Scene) -> None:
        name = "ΟΔΟΣ"
        with scene.feed.subscribe(since=0, services=(canonical(name),)) as reader:
            asked = asyncio.ensure_future(reader.next())
            await turns()
            await scene.register(name)
            assert shown(await asked) == [(1, "new", name)]
            await scene.register("other")
            await scene.register(name)
            assert shown(await reader.next()) == [(3, "change", name)]

    play(story)


def test_names_of_services_are_compared_in_lower_case() -> None:
    async def story(scene: Scene) -> None:
        with scene.feed.subscribe(services=("a",)) as reader:
            asked = asyncio.ensure_future(reader.next())
            await turns()
            await scene.register("A")
            assert shown(await asked) == [(1, "new", "A")]

    play(story)


@pytest.mark.sample(2)
@pytest.mark.parametrize("services", [None, ("a",)])
@pytest.mark.parametrize(
    ("since", "expected"),
    [(4, Behind(5)), (5, list(range(6, 16))), (15, []), (17, [18])],
    ids=["compacted", "exactly compacted", "current", "future"],
)
def test_the_four_places_a_watch_may_begin_at(
    services: tuple[str, ...] | None, since: int, expected: Behind | list[int]
) -> None:
    async def story(scene: Scene) -> None:
        for _ in range(15):
            await scene.register("a")
        with scene.feed.subscribe(since, services) as reader:
            got = await reader.next(wait_s=0)
            if isinstance(expected, Behind):
                assert got == expected
                assert await reader.next() == expected
                return
            if since == 17:
                assert got == ChangeBatch((), 17)
                for _ in range(3):
                    asked = asyncio.ensure_future(reader.next())
                    await turns()
                    await scene.register("a")
                    await turns()
                    if asked.done():
                        got = await asked
                    else:
                        asked.cancel()
            assert [revision for revision, _, _ in shown(got)] == expected

    play(story, StateLimits(changes_max=10))


def test_a_reader_that_stood_still_for_too_long_is_told_so_until_it_seeks() -> None:
    async def story(scene: Scene) -> None:
        with scene.feed.subscribe() as reader:
            for _ in range(11):
                await scene.register("a")
            assert await reader.next() == Behind(1)
            assert await reader.next() == Behind(1)
            reader.seek(scene.feed.revision)
            asked = asyncio.ensure_future(reader.next())
            await turns()
            await scene.register("a")
            assert shown(await asked) == [(12, "change", "a")]

    play(story, StateLimits(changes_max=10))


def test_an_idle_reader_outlives_any_number_of_changes_that_are_not_for_it() -> None:
    async def story(scene: Scene) -> None:
        with scene.feed.subscribe(services=("a",)) as reader:
            assert await reader.next(wait_s=0) == ChangeBatch((), 0)
            for _ in range(100):
                await scene.register("b")
            await turns()
            # Nobody waits now; the reader was busy sending its bookmark.
            assert await reader.next(wait_s=0) == ChangeBatch((), 100)

    play(story, StateLimits(changes_max=10))


@pytest.mark.parametrize("services", [None, ("a",)])
def test_a_snapshot_that_holds_the_changes_between_goes_on_without_a_gap(services: tuple[str, ...] | None) -> None:
    async def story(scene: Scene) -> None:
        with scene.feed.subscribe(services=services) as reader:
            asked = asyncio.ensure_future(reader.next())
            await turns()
            scene.node.follows = False
            for _ in range(5):
                await scene.register("a", node=scene.cluster["n2"])
            scene.node.install_snapshot(scene.cluster["n2"])
            assert [revision for revision, _, _ in shown(await asked)] == [1, 2, 3, 4, 5]

    play(story)


@pytest.mark.parametrize("services", [None, ("a",)])
def test_a_snapshot_beyond_a_gap_is_said_to_everybody(services: tuple[str, ...] | None) -> None:
    async def story(scene: Scene) -> None:
        await scene.register("a")
        with scene.feed.subscribe(services=services) as reader, scene.feed.subscribe(1, services) as late:
            asked = asyncio.ensure_future(reader.next())
            await turns()
            scene.node.follows = False
            for _ in range(50):
                await scene.register("b", node=scene.cluster["n2"])
            scene.node.install_snapshot(scene.cluster["n2"])
            assert await asked == Behind(41)
            assert await late.next() == Behind(41)

    play(story, StateLimits(changes_max=10))


def test_a_long_history_comes_in_batches_that_end_with_an_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feed_module, "BATCH_CHANGES_MAX", 4)

    async def story(scene: Scene) -> None:
        for number in range(5):
            scene.cluster.advance(1)
            await scene.register("a", f"x{number}", f"y{number}", f"z{number}")
        with scene.feed.subscribe(since=0) as reader:
            ends = []
            while reader.revision < 15:
                batch = await reader.next()
                assert isinstance(batch, ChangeBatch)
                assert batch.revision == batch.changes[-1].revision
                ends.append(batch.revision)
            assert ends == [6, 12, 15]

    play(story)


def test_a_cancelled_reader_loses_nothing() -> None:
    async def story(scene: Scene) -> None:
        with scene.feed.subscribe() as reader:
            asked = asyncio.ensure_future(reader.next())
            await turns()
            await scene.register("a")
            asked.cancel()
            await turns()
            assert shown(await reader.next()) == [(1, "new", "a")]

    play(story)


@pytest.mark.parametrize("earlier_wait_s", [None, 0.02, 3600])
def test_a_bookmark_comes_when_its_own_time_is_over(earlier_wait_s: float | None) -> None:
    async def story(scene: Scene) -> None:
        with scene.feed.subscribe(services=("a",)) as reader:
            await asyncio.gather(reader.next(earlier_wait_s), scene.register("a"))
            began = time.monotonic()
            bookmark, _ = await asyncio.gather(reader.next(wait_s=0.1), scene.register("b"))
            assert bookmark == ChangeBatch((), 2)
            assert time.monotonic() - began >= 0.1 - TIMER_S

    play(story)


def test_services_can_be_added_and_removed_while_the_reader_waits() -> None:
    async def story(scene: Scene) -> None:
        with scene.feed.subscribe(services=("a",)) as reader:
            asked = asyncio.ensure_future(reader.next())
            await turns()
            await scene.register("b")
            reader.add(("b",))
            await turns()
            assert not asked.done()
            await scene.register("b")
            assert shown(await asked) == [(2, "change", "b")]
            asked = asyncio.ensure_future(reader.next())
            await turns()
            reader.remove(("a",))
            await scene.register("a")
            await turns()
            assert not asked.done()
            await scene.register("b")
            assert shown(await asked) == [(4, "change", "b")]

    play(story)


def test_nothing_is_kept_of_a_closed_reader() -> None:
    async def story(scene: Scene) -> None:
        for services in (None, ("a", "b")):
            reader = scene.feed.subscribe(services=services)
            asked = asyncio.ensure_future(reader.next(wait_s=3600))
            await turns()
            asked.cancel()
            await turns()
            reader.close()
            reader.close()
        feed = scene.feed
        assert (feed.subscriptions, feed._idle, feed._waiters.by_topic, feed._bookmarks._timers) == (0, 0, {}, {})
        with pytest.raises(RuntimeError, match="closed"):
            await reader.next()

    play(story)


@pytest.mark.slow
def test_thousands_of_readers_are_called_in_slices() -> None:
    async def story(scene: Scene) -> None:
        got = 0
        most = 0

        async def read(reader: Subscription) -> None:
            nonlocal got
            await reader.next()
            got += 1

        async def watch() -> None:
            nonlocal most
            while got < 5_000:
                before = got
                await asyncio.sleep(0)
                most = max(most, got - before)

        with_readers = [scene.feed.subscribe(services=("a",)) for _ in range(5_000)]
        reading = [asyncio.ensure_future(read(reader)) for reader in with_readers]
        await turns()
        watching = asyncio.ensure_future(watch())
        await turns()
        await scene.register("a")
        await watching
        await asyncio.gather(*reading)
        assert 0 < most <= 500, "readers woken in one event-loop iteration"

    play(story)


def test_the_index_of_services_is_trimmed_with_the_ring() -> None:
    async def story(scene: Scene) -> None:
        with scene.feed.subscribe(0, ("s1", "x")) as reader:
            await scene.register("x")
            await scene.register("x")
            await reader.next()
            for number in range(50):
                await scene.register(f"s{number}")
                scene.feed._read(scene.feed.revision - 3, frozenset(("x", "y")), LOCAL)
            index = scene.feed._indexes[LOCAL]
            assert index is not None
            assert (len(index._of), len(index._order)) == (10, 10)

    play(story, StateLimits(changes_max=10))


def test_a_removal_is_a_change_like_others() -> None:
    async def story(scene: Scene) -> None:
        await scene.register("a")
        with scene.feed.subscribe(services=("a",)) as reader:
            asked = asyncio.ensure_future(reader.next())
            await turns()
            await scene.node.propose(unregister(instance("a")), timeout_ms=1_000)
            assert shown(await asked) == [(2, "delete", "a")]

    play(story)


def test_a_change_is_encoded_once_for_all_readers() -> None:
    made = 0

    def encode(change: Change) -> bytes:
        nonlocal made
        made += 1
        return b"%d" % change.revision

    changes = [change(revision, "new", instance(), 0) for revision in (1, 2, 3)]
    cache = EncodedChanges(2 * (1 + ENTRY_OVERHEAD_BYTES))
    assert [cache.one(encode, each) for each in (*changes[:2], *changes[:2])] == [b"1", b"2"] * 2
    assert made == 2
    assert cache.one(encode, changes[2]) == b"3"
    assert cache.one(encode, changes[1]) == b"2"
    assert made == 3
    assert cache.one(encode, changes[0]) == b"1"
    assert made == 4, "the oldest had to go"


def test_a_sink_gets_changes_and_bookmarks_without_waking_the_subscriber() -> None:
    async def story(scene: Scene) -> None:
        pushed: asyncio.Queue[ChangeBatch] = asyncio.Queue()
        is_open = True

        def sink(batch: ChangeBatch) -> bool:
            if is_open:
                pushed.put_nowait(batch)
            return is_open

        with scene.feed.subscribe(services=["orders"]) as reader:
            waiting = asyncio.ensure_future(reader.next(0.01, sink))
            assert await pushed.get() == ChangeBatch((), 0)
            await scene.register("orders")
            while not (batch := await pushed.get()).changes:
                assert batch.revision == 0
            assert shown(batch) == [(1, "new", "orders")]
            assert await pushed.get() == ChangeBatch((), 1)
            assert not waiting.done()
            is_open = False
            assert await waiting == ChangeBatch((), 1)

    play(story)


class SinkReader:
    """Collects the revisions of a subscription, some through its sink and the others in its task."""

    def __init__(self, subscription, rng):
        self.subscription = subscription
        self.rng = rng
        self.revisions = []
        self.expected = []
        self.task = asyncio.ensure_future(self.read())

    def sink(self, batch):
        is_taken = self.rng.random() < 0.8
        if is_taken:
            self.revisions += [each.revision for each in batch.changes]
        return is_taken

    async def read(self):
        while True:
            batch = await self.subscription.next(None, self.sink)
            self.revisions += [each.revision for each in batch.changes]


@pytest.mark.parametrize("seed", range(20))
def test_every_change_wakes_exactly_its_readers_however_changes_and_subscriptions_interleave(seed) -> None:
    async def story(scene: Scene) -> None:
        rng = random.Random(seed)
        readers = [
            SinkReader(scene.feed.subscribe(services=rng.sample("abcde", 3), hidden=rng.random() < 0.2), rng)
            for _ in range(6)
        ]
        for _ in range(40):
            services = rng.sample("abcde", rng.choice([1, 1, 2, 3]))
            before = scene.feed.revision
            await scene.node.propose(register(*(instance(each, "i1") for each in services)), timeout_ms=1_000)
            scene.feed._waiters.match_now()
            # A reader that is about to get changes may switch other services on or off.
            other, subscription = rng.choice(sorted(set("abcde") - set(services))), rng.choice(readers).subscription
            (subscription.remove if other in subscription.services else subscription.add)([other])
            await turns()
            for reader in readers:
                watched = reader.subscription.services
                reader.expected += [revision for revision, each in enumerate(services, before + 1) if each in watched]
                assert reader.revisions == reader.expected
        for reader in readers:
            reader.task.cancel()
            reader.subscription.close()
        assert not scene.feed._waiters.by_topic

    play(story)


def test_the_readers_of_a_single_change_share_one_batch() -> None:
    async def story(scene: Scene) -> None:
        with scene.feed.subscribe(services="ab") as one, scene.feed.subscribe(services="ac") as other:
            await scene.register("a")
            assert await one.next() is await other.next()

    play(story)


def test_a_watcher_whose_changes_are_deferred_gets_bookmarks_and_then_misses_nothing() -> None:
    async def story(scene: Scene) -> None:
        batches, deferred = [], []

        def sink(batch):
            batches.append((batch.revision, len(batch.changes)))
            return True

        scene.feed._waiters.wake_soon = deferred.append
        watching = asyncio.ensure_future(scene.feed.subscribe(services=["orders"]).next(0.01, sink))
        await turns()
        await scene.register("orders")
        await until_async(lambda: deferred)
        batches.clear()
        await until_async(lambda: len(batches) >= 2)
        assert set(batches) == {(0, 0)}
        deferred.pop()()
        assert batches[-1] == (1, 1)
        watching.cancel()

    play(story)


def test_a_starved_process_wakes_few_watchers_at_a_time() -> None:
    async def story(scene: Scene) -> None:
        resources = ResourceLimits()
        resources.queue.cpu_share.is_scarce = resources.queue.cpu_share.is_exhausted = True
        feed = ChangeFeed(scene.node, resources)
        watchers = [asyncio.ensure_future(feed.subscribe(services=["orders"]).next()) for _ in range(100)]
        await turns()
        await scene.register("orders")
        await turns(15)  # as many as the commit of a heartbeat needs
        assert 0 < sum(watcher.done() for watcher in watchers) < 8
        resources.queue.cpu_share.is_exhausted = False
        assert [shown(batch) for batch in await asyncio.gather(*watchers)] == [[(1, "new", "orders")]] * 100

    play(story)
