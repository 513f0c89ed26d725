"""Periodic jobs share their wake-ups, and keep their intervals."""

import asyncio
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.api.load.grid import periodic_delay
from tests.support.virtual_time import run


@given(st.lists(st.tuples(st.floats(0, 3), st.floats(0, 0.4), st.sampled_from([1.0, 2.0])), min_size=1, max_size=4))
def test_jobs_wake_at_whole_seconds_whenever_they_start_and_however_long_they_work(jobs):
    async def job(start_s, work_s, interval_s):
        await asyncio.sleep(start_s)
        times = []
        for _ in range(5):
            await asyncio.sleep(periodic_delay(interval_s))
            times.append(asyncio.get_running_loop().time())
            await asyncio.sleep(work_s)
        assert times == pytest.approx([round(each) for each in times])
        assert [later - earlier for earlier, later in pairwise(times)] == pytest.approx([interval_s] * 4)

    async def story():
        await asyncio.gather(*(job(*each) for each in jobs))

    run(story())
