"""The blocking and the asyncio client, each on virtual time: a test that takes ``driver`` runs with both."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.client_drivers import AsyncDriver, Driver, NewDriver, SyncDriver
from tests.support.fake_cluster import FakeCluster


@pytest.fixture
def cluster() -> FakeCluster:
    return FakeCluster()


@pytest.fixture(params=["sync", "async"])
def new_driver(request: pytest.FixtureRequest, cluster: FakeCluster) -> Iterator[NewDriver]:
    made: list[Driver] = []
    with asyncio.Runner() as runner:

        def make(**options: Any) -> Driver:
            driver: Driver = (
                SyncDriver(cluster, **options) if request.param == "sync" else AsyncDriver(cluster, runner, **options)
            )
            made.append(driver)
            return driver

        yield make
        for driver in made:
            driver.close()
            assert not driver.heartbeats_run()


@pytest.fixture
def driver(new_driver: NewDriver) -> Driver:
    return new_driver()
