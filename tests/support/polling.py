"""Applications that follow services, with threads or an event loop, and nodes whose long polls wait for changes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from typing import Any

import httpx

from artemis.client import ArtemisClient, AsyncArtemisClient, RetryPolicy, ServiceView
from jepsen_lite.waiting import until, until_async
from tests.support.fake_cluster import NODES, FakeCluster

DEADLINE_S = 10.0


FEED = "artemis-client-feed"
"""The name of the threads that poll."""
POLICY = RetryPolicy(attempts_max=3, backoff_max_s=0.02)


class PollingCluster(FakeCluster):
    """A ``FakeCluster`` whose long polls block until there are changes."""

    def __init__(self) -> None:
        super().__init__()
        self.polls: list[str] = []
        """The ``services`` parameter of each long poll that is currently blocked."""
        self.has_majority = True
        self.closed = False

    def register(self, service_id: str, instance_id: str, **fields: Any) -> None:
        self._register({"serviceId": service_id, "instanceId": instance_id, "url": f"http://{instance_id}/", **fields})

    def waits(self, request: httpx.Request) -> Iterator[None]:
        """Yield repeatedly while a long poll should keep blocking. The caller sleeps between iterations."""
        if request.method != "GET":
            return
        names, ends_at = request.url.params["services"], time.monotonic() + int(request.url.params["wait"]) / 1000
        self.polls.append(names)
        try:
            while not (self._down or self.closed or time.monotonic() > ends_at):
                found = self._watch(request.url.params)
                if found["changes"] is None or found["changes"]:
                    return
                yield
        finally:
            self.polls.remove(names)

    def handle(self, request: httpx.Request) -> httpx.Response:
        for _ in self.waits(request):
            time.sleep(0.002)
        return super().handle(request)

    def _answer(self, request: httpx.Request, node: str) -> httpx.Response:
        if self.has_majority or request.headers.get("x-artemis-consistency") == "stale":
            return super()._answer(request, node)
        return self._go_wrong("unavailable", request)

    async def handle_async(self, request: httpx.Request) -> httpx.Response:
        for _ in self.waits(request):
            await asyncio.sleep(0.002)
        return super().handle(request)


class Blocking:
    """An application with threads."""

    def __init__(self, cluster: PollingCluster, **options: Any) -> None:
        transport = httpx.MockTransport(cluster.handle)
        self.client = ArtemisClient(NODES, transport=transport, policy=POLICY, **options)

    def follow(self, *arguments: Any, **options: Any) -> ServiceView:
        return self.client.follow(*arguments, **options)

    def until(self, condition: Callable[[], bool]) -> None:
        until(condition, seconds=DEADLINE_S)

    def close(self) -> None:
        self.client.close()


class Awaiting:
    """An application with an event loop."""

    def __init__(self, cluster: PollingCluster, runner: asyncio.Runner, **options: Any) -> None:
        transport = httpx.MockTransport(cluster.handle_async)
        self.client = AsyncArtemisClient(NODES, transport=transport, policy=POLICY, **options)
        self._runner = runner

    def follow(self, *arguments: Any, **options: Any) -> ServiceView:
        return self._runner.run(self.client.follow(*arguments, **options))

    def until(self, condition: Callable[[], bool]) -> None:
        self._runner.run(until_async(condition, seconds=DEADLINE_S))

    def close(self) -> None:
        self._runner.run(self.client.close())


def ids(view: ServiceView) -> set[str]:
    return {instance.instance_id for instance in view.instances}
