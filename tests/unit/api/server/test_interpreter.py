"""Reference cycles cannot fill the memory, and a process that does not grow is not collected."""

import asyncio
import gc
import weakref

import pytest

from artemis.api.server import interpreter
from artemis.api.server.interpreter import GrowthCollector, allocated_bytes


class Cycle:
    def __init__(self, size):
        self.itself = self
        self.value = bytes(size)  # never touched, so it takes no physical memory


@pytest.fixture(autouse=True)
def _no_automatic_collection():
    gc.disable()
    yield
    gc.enable()


def test_a_single_large_cycle_is_freed(monkeypatch):
    monkeypatch.setattr(interpreter, "MEASURE_INTERVAL_S", 0.001)
    monkeypatch.setattr(interpreter, "MEASURE_CPU_SHARE", 1)

    async def leak():
        GrowthCollector().start()
        freed = asyncio.Event()
        weakref.finalize(Cycle(2 * interpreter.YOUNG_GROWTH_BYTES), freed.set)
        await asyncio.wait_for(freed.wait(), 60)

    asyncio.run(leak())


@pytest.mark.slow
def test_cycles_of_the_oldest_generation_stay_below_a_fixed_bound():
    collector = GrowthCollector()
    baseline = allocated_bytes()
    allowance = max(baseline, interpreter.FULL_GROWTH_BYTES_MIN)
    for _ in range(40):
        in_use = Cycle(allowance // 10)
        collector.check(allocated_bytes())  # it survives this collection, and so becomes old
        del in_use
        assert allocated_bytes() < baseline + 1.5 * allowance


def test_nothing_is_collected_without_growth():
    collector = GrowthCollector()
    cycle = weakref.ref(Cycle(1))
    collector.check(allocated_bytes())
    assert cycle() is not None
