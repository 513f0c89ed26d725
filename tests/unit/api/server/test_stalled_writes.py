"""A write that has waited out its timeout in the socket of a stalled node has no effect, however it was segmented."""

import asyncio
from functools import cache

import orjson
import pytest
from uvicorn.server import ServerState

from artemis.api.server.http_protocol import HttpProtocol
from artemis.api.server.lifecycle import uvicorn_config
from artemis.api.server.request_age import RequestAgeTracker
from artemis.api.service.apply import set_plan
from tests.support.sample_site import HEADERS, Site
from tests.support.sample_writes import WRITES
from tests.support.transports import ToldTransport
from tests.support.virtual_time import run

LONG_S = 40.0
"""Longer than any timeout."""
site_of = cache(Site)


async def send(site, write, *, split, is_stalled):
    """Send the first part of a request, and the rest ``LONG_S`` later. Return the response."""
    loop = asyncio.get_running_loop()
    tracker = RequestAgeTracker(loop.time)

    async def run_for(seconds):
        for _ in range(int(seconds * 10)):
            tracker.tick(loop.call_soon)
            await asyncio.sleep(0.1)

    body = b"" if write.body is None else orjson.dumps(write.body)
    headers = {**HEADERS, "host": "a", "content-type": "application/json", "content-length": len(body)}
    lines = [f"{write.method} {write.path} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
    request = "\r\n".join([*lines, "", ""]).encode() + body
    end = {"before the request": 0, "after the head": len(request) - max(1, len(body)), "at the end": -1}[split]

    config = uvicorn_config(
        site.api.app, connections_max=10, keep_alive_s=600, shutdown_timeout_s=1, age_tracker=tracker
    )
    connection = HttpProtocol(config=config, server_state=ServerState(), app_state={})
    connection.connection_made(ToldTransport())
    site.plan_fault(None)
    await run_for(0.3)
    if end:
        connection.data_received(request[:end])
    await run_for(0.3)
    await (asyncio.sleep(LONG_S) if is_stalled else run_for(LONG_S))
    connection.data_received(request[end:])
    await run_for(10)
    connection.connection_lost(None)
    await asyncio.sleep(LONG_S)  # until the use of the token is stored
    assert connection.transport.written.startswith(b"HTTP/1.1 ")
    return connection.transport.written


@pytest.mark.ci_sample(60)
@pytest.mark.sample(3)
@pytest.mark.parametrize("split", ["before the request", "after the head", "at the end"])
@pytest.mark.parametrize("write", WRITES, ids=str)
def test_a_stall_counts_against_the_timeout_and_a_slow_upload_does_not(write, split):
    site = site_of().reset()
    assert b"x-artemis-outcome: not-applied" in run(send(site, write, split=split, is_stalled=True))
    assert site.state() == site.before
    assert b"x-artemis-outcome" not in run(send(site, write, split=split, is_stalled=False))
    assert site.state() != site.before


def test_the_planning_of_an_apply_does_not_count_against_its_timeout(monkeypatch):
    compute = set_plan.SetPlan.compute

    async def compute_slowly(plan):
        await asyncio.sleep(5)
        await compute(plan)

    monkeypatch.setattr(set_plan.SetPlan, "compute", compute_slowly)
    site = site_of().reset()
    write = next(each for each in WRITES if each.path == "/api/apply")
    assert b"x-artemis-outcome" not in run(send(site, write, split="after the head", is_stalled=False))
    assert site.state() != site.before
