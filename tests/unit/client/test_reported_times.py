"""Times that are stored on the lease clock and reported on the wall clock."""

from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from artemis.api.service.clock import WallClock
from artemis.client import Instance, testing
from artemis.registry import Registry
from tests.support.http import NOW_MS

HOUR_MS = 3_600_000
KEY = {"region_id": "lab", "service_id": "orders", "instance_id": "x"}


def reported_times(client):
    (row,) = client.request("/api/instances", {"service": "orders"}).content["instances"]
    (pull_out,) = client.request("/api/traffic").content["out"]
    (reason,) = client.why("orders", "x")
    return row["registered_at"], row["renewed_at"], pull_out["orders"][0]["until"], reason.text


@pytest.mark.slow
@settings(max_examples=5)
@given(pause_s=st.integers(1, 86_400))
def test_times_depend_on_the_state_and_not_on_the_moment_of_the_read(pause_s):
    with pytest.MonkeyPatch.context() as patch:
        now_s = NOW_MS // 1000
        patch.setattr(testing, "time", SimpleNamespace(time=lambda: now_s))
        with testing.registry() as memory, memory.client() as client:
            client.register(Instance(url="http://x.test/", zone_id="a", **KEY))
            order = {"instance": KEY, "by": "ann", "reason": "its disk fails", "until": NOW_MS + HOUR_MS}
            client.request("/api/pull-out", body=order)
            before = reported_times(client)
            assert before[:3] == (NOW_MS, NOW_MS, NOW_MS + HOUR_MS)

            now_s += pause_s
            assert reported_times(client) == before

            # The next entry shows that the lease clock stood still, which does postpone the end of the pull-out.
            memory.advance(0)
            assert reported_times(client)[2] == NOW_MS + HOUR_MS + pause_s * 1000


def test_a_state_without_a_timestamp_counts_as_current():
    registry = Registry()
    registry.clock_ms = 5000
    clock = WallClock(SimpleNamespace(registry=registry), lambda: NOW_MS)
    assert registry.clock_ms + clock.offset_ms() == NOW_MS
