"""TLS contexts, and a registration with each of the two clients."""

from __future__ import annotations

import asyncio
import ssl

import pytest
import trustme

from artemis.client import ArtemisClient, AsyncArtemisClient, Instance, RetryPolicy

ORDERS = Instance(service_id="orders", instance_id="orders-1", url="http://10.0.0.7:8080/")
POLICY = RetryPolicy(attempts_max=2, backoff_base_s=0.001)


def register_blocking(address: str, **options: object) -> None:
    with ArtemisClient([address], policy=POLICY, **options) as client:  # type: ignore[arg-type]
        client.register(ORDERS)


def register_awaiting(address: str, **options: object) -> None:
    async def run() -> None:
        async with AsyncArtemisClient([address], policy=POLICY, **options) as client:  # type: ignore[arg-type]
            await client.register(ORDERS)

    asyncio.run(run())


both_clients = pytest.mark.parametrize("register", [register_blocking, register_awaiting])


def server_side(authority: trustme.CA, name: str = "127.0.0.1") -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert(name).configure_cert(context)
    return context


def trusting(authority: trustme.CA) -> ssl.SSLContext:
    context = ssl.create_default_context()
    authority.configure_trust(context)
    return context
