"""The real probing process under its supervisor, against servers on loopback."""

import asyncio
import os
import signal
import socket
from contextlib import asynccontextmanager

import pytest
import uvloop

from artemis.api.common.checks.targets import CheckTarget
from artemis.api.jobs import supervisor
from artemis.api.jobs.checks import process as process_module
from artemis.api.jobs.checks.closer import Closer
from artemis.api.jobs.checks.messages import Assign, Release
from artemis.api.jobs.checks.process import ProbingProcess
from artemis.api.jobs.checks.schedule import ProbeSchedule
from artemis.api.jobs.checks.worker import Worker
from artemis.api.service.checks.results import PASS, ProbeResult
from artemis.errors import Unavailable
from jepsen_lite.waiting import until_async
from tests.support.check_servers import OK, scripted_server

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "asyncio"


@asynccontextmanager
async def running(networks=("127.0.0.1",)):
    process = ProbingProcess()
    process.configure(networks, None)
    task = asyncio.create_task(process.run())
    try:
        yield process
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def target(server):
    return CheckTarget(type="http", host="127.0.0.1", is_name=False, port=server.port, timeout_ms=60_000)


async def test_no_process_runs_without_check_networks():
    async with scripted_server(OK) as server, running(networks=()) as process:
        with pytest.raises(Unavailable, match="check_networks"):
            await process.probe(target(server))
        await asyncio.sleep(0)
        assert (process.generation, server.requests) == (0, [])


@pytest.mark.slow
async def test_probes_on_demand_follow_the_settings_and_are_bounded(monkeypatch):
    monkeypatch.setattr(process_module, "REQUESTS_MAX", 1)
    async with scripted_server(OK, None) as server, running() as process:
        assert await process.probe(target(server)) == PASS
        hanging = asyncio.create_task(process.probe(target(server)))
        await until_async(lambda: len(server.requests) == 2)
        with pytest.raises(Unavailable, match="already running"):
            await process.probe(target(server))
        process.configure(["127.0.0.2"], None)
        with pytest.raises(Unavailable):
            await hanging
        assert await process.probe(target(server)) == ProbeResult("fail", "not-allowed")
        assert (len(server.requests), process.probes) == (2, {})


async def test_assigned_checks_are_probed_until_released_and_a_dead_process_is_replaced():
    async with scripted_server(OK, OK, None, OK) as server, running() as process:
        observations = []
        process.on_observation = observations.append
        process.start()
        await until_async(lambda: process.is_responsive)
        process.send([Assign(7, 3, target(server), interval_ms=100, is_healthy=True, immediately=True)])
        await until_async(lambda: len(server.requests) == 3 and len(observations) == 2)
        process.send([Release(7)])
        await until_async(lambda: server.open == 0)
        assert [(each.check_id, each.token, each.result) for each in observations] == [(7, 3, PASS)] * 2
        assert process.probes == {("http", "pass"): 2}

        os.kill(process.child._process.pid, signal.SIGKILL)
        await until_async(lambda: process.generation == 2 and process.is_responsive)
        assert await process.probe(target(server)) == PASS
        assert (process.child.failures, len(observations)) == (1, 2)


@pytest.mark.slow
async def test_a_process_that_hangs_is_unresponsive_and_then_replaced(monkeypatch):
    monkeypatch.setattr(process_module, "RESPONSIVE_S", 0.6)
    async with running() as process:
        process.start()
        await until_async(lambda: process.is_responsive)
        os.kill(process.child._process.pid, signal.SIGSTOP)
        await until_async(lambda: not process.is_responsive)
        assert process.generation == 1
        monkeypatch.setattr(supervisor, "TICK_S", 0.01)
        await until_async(lambda: process.child.problem == "it does not respond")


def test_the_process_ends_quietly_if_its_node_goes_while_probes_start():
    async def run():
        ours, theirs = socket.socketpair()
        with theirs:
            _, writer = await asyncio.open_unix_connection(sock=ours)
            worker = Worker(ProbeSchedule(), Closer())

            async def lose_the_node(_tick_end):
                writer.transport.abort()
                await writer.wait_closed()

            worker._start_due = lose_the_node
            with pytest.raises(ConnectionError):  # which ``serve`` takes for the end of the node
                await worker.run(writer)

    uvloop.run(run())
