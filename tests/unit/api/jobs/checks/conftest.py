"""The event loop of the probing process, and a prober that trusts the test CA."""

import asyncio

import pytest

from artemis.api.common.checks.networks import CheckNetworks
from artemis.api.jobs.checks.closer import Closer
from artemis.api.jobs.checks.connections import Connector
from artemis.api.jobs.checks.prober import Prober
from artemis.api.jobs.checks.resolver import Resolver
from tests.support.check_tls import authorities
from tests.support.probes import NoLag


@pytest.fixture
def anyio_backend():
    return "asyncio", {"use_uvloop": True}


@pytest.fixture
async def prober():
    connector = Connector(CheckNetworks(["127.0.0.0/8"]), authorities().issuing.cert_pem.bytes().decode())
    prober = Prober(connector, Resolver(lambda name: pytest.fail(f"{name} was looked up")), NoLag(), Closer(4))
    yield prober
    for stream in list(prober.closer._timers):
        prober.closer._abort(stream)
    await asyncio.sleep(0)
