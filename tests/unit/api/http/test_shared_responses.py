"""The response cache builds and compresses a body once per version, within its memory bound."""

from __future__ import annotations

import asyncio
import gc
import gzip
import random
import tracemalloc
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.access.scopes import ServiceScope
from artemis.api.http import response_cache, single_flight, streaming
from artemis.api.http.response_cache import Content, ResponseCache, SharedList
from artemis.api.service.work import WorkStopped, pause
from tests.support.sockets import played

SHARED = [None, SharedList()]


def new_cache(filters=None):
    catalog = SimpleNamespace(revision=1, instance_count=lambda _regions: 0)
    imports = SimpleNamespace(in_failover=lambda _scope: (), of_regions=lambda *_, **__: ())
    return ResponseCache(catalog, imports, filters)


class Source:
    """A body of ``size`` bytes that changes with ``version``, and takes several event-loop iterations to build."""

    def __init__(self, size=5_000, shared=None, key="key"):
        self.size, self.version, self.builds = size, 0, 0
        self.content = Content(key, lambda: self.version, self._build, shared)

    @property
    def body(self):
        return random.Random(self.version).randbytes(self.size // 2).hex().encode()

    async def _build(self):
        self.builds += 1
        body = self.body
        for start in range(0, len(body), 1_000):
            yield body[start : start + 1_000]
            await pause()


async def read(cache, source, *, compressed):
    found = await cache.get(source.content, gzip=compressed)
    streamed = [bytes(piece) async for piece in found.stream] if found.stream else []
    body = b"".join((found.body, *found.rest, *streamed))
    return gzip.decompress(body) if found.is_compressed else body


@pytest.fixture
def compressions(monkeypatch):
    calls, compress = [], response_cache.compress

    async def counted(pieces):
        calls.append(pieces)
        await pause()
        return await compress(pieces)

    monkeypatch.setattr(response_cache, "compress", counted)
    return calls


@pytest.mark.parametrize("shared", SHARED)
@played
async def test_concurrent_requests_share_one_build_and_one_compression(shared, compressions):
    cache, source = new_cache(), Source(shared=shared)
    for source.version in (1, 2, 3):
        bodies = await asyncio.gather(*[read(cache, source, compressed=number % 3 > 0) for number in range(30)])
        assert set(bodies) == {source.body}
        assert (source.builds, len(compressions)) == (source.version, source.version)


@given(
    size=st.sampled_from([0, 100, 2_000, 6_000, 9_000, 40_000]),
    shared=st.sampled_from(SHARED),
    rounds=st.lists(st.tuples(st.booleans(), st.lists(st.booleans(), min_size=1, max_size=4)), max_size=6),
)
def test_every_size_is_served_whole_in_both_encodings(size, shared, rounds):
    """The sizes are below and above the limits for compressing, for collecting, and for caching at all."""

    async def run():
        cache, source, digests = new_cache(), Source(size, shared), {}
        for changes, encodings in rounds:
            source.version += changes
            assert set(await asyncio.gather(*[read(cache, source, compressed=each) for each in encodings])) == {
                source.body
            }
            digest = await cache.digest(source.content)
            assert digest is not None or size > 20_000
            assert digests.setdefault(source.body, digest) == digest
        known = [each for each in digests.values() if each is not None]
        assert len(set(known)) == len(known)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(streaming, "COLLECTED_BYTES_MAX", 5_000)
        patch.setattr(response_cache, "BODY_BYTES_MAX", 20_000)
        asyncio.run(run())


@played
async def test_a_long_body_is_cached_once_a_second_client_asks_for_it(monkeypatch):
    monkeypatch.setattr(streaming, "COLLECTED_BYTES_MAX", 2_000)
    cache, source = new_cache(), Source()
    assert (await cache.get(source.content, gzip=True)).stream is not None
    assert set(await asyncio.gather(*[read(cache, source, compressed=True) for _ in range(10)])) == {source.body}
    assert source.builds == 2


@pytest.mark.parametrize("failure", ["cancelled", "stopped", "stalled"])
@played
async def test_the_fate_of_the_building_request_does_not_affect_those_that_wait(failure, monkeypatch):
    monkeypatch.setattr(single_flight, "WAIT_S_MAX", 0.01 if failure == "stalled" else 60)
    cache, source, fate = new_cache(), Source(), asyncio.get_running_loop().create_future()

    async def doomed():
        yield await fate

    first = asyncio.create_task(cache.get(Content("key", lambda: 0, doomed), gzip=False))
    others = asyncio.gather(*[read(cache, source, compressed=False) for _ in range(5)])
    await asyncio.sleep(0)
    if failure == "stopped":
        fate.set_exception(WorkStopped("its client has left"))
    elif failure == "cancelled":
        first.cancel()
    assert set(await others) == {source.body}
    assert source.builds == 1 or failure == "stalled"
    first.cancel()
    await asyncio.gather(first, return_exceptions=True)


@played
async def test_a_filter_that_resumes_outdates_all_bodies():
    filters = SimpleNamespace(generation=0)
    cache, source = new_cache(filters), Source()
    for filters.generation in (0, 0, 1, 1):
        await read(cache, source, compressed=False)
    assert source.builds == 2


@played
async def test_an_assembled_body_is_compressed_once_by_its_version_or_its_content(compressions):
    cache, short, long = new_cache(), b"a" * 2_000, [b"a" * 100_000, b"b"]
    for pieces, identity, expected in (([short], None, 1), (long, ("key", 1), 1), (long, None, 3)):
        compressions.clear()
        for _ in range(3):
            assert gzip.decompress(await cache.compressed([bytes(bytearray(each)) for each in pieces], identity)) == (
                b"".join(pieces)
            )
        assert len(compressions) == expected
    assert gzip.decompress(await cache.compressed([short], ("key", 2))) == short


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "key_of",
    [
        lambda number: number,
        lambda number: tuple(f"service-{number}-{each}" for each in range(300)),
        lambda number: ServiceScope(tuple(f"{number}-{each}" for each in range(300))),
    ],
    ids=["short", "names", "read limit"],
)
@played
async def test_memory_is_bounded_and_lists_are_not_evicted_by_other_bodies(key_of, monkeypatch):
    monkeypatch.setattr(response_cache, "CACHE_BYTES_MAX", 300_000)
    cache, listed = new_cache(), Source(100_000, SharedList())
    await read(cache, listed, compressed=False)
    tracemalloc.start()
    try:
        for number in range(200):
            await read(cache, Source(2_000, key=key_of(number)), compressed=number % 2 > 0)
            assert cache.size_bytes <= 300_000
        gc.collect()
        assert 50_000 < tracemalloc.get_traced_memory()[0] <= 220_000
    finally:
        tracemalloc.stop()
    await read(cache, listed, compressed=True)
    assert listed.builds == 1
