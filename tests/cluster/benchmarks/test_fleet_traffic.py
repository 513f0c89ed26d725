"""The fleet generator sends what a default Python client sends. Both run against a node behind recording proxies."""

import asyncio
import os
import re
import subprocess
import time
from contextlib import AsyncExitStack

import pytest

from artemis.client import ArtemisClient, AsyncArtemisClient
from artemis.model import Instance
from benchmarks.fleet import load
from jepsen_lite.waiting import until_async
from tests.support.loopback import LoopbackCluster
from tests.support.recording_proxy import proxying
from tests.support.sockets import serving

pytestmark = [pytest.mark.cluster, pytest.mark.tools, pytest.mark.needs("go")]

TTL_S = 3
WATCHED = ["svc-1", "svc-7", "svc-13", "svc-29", "svc-53"]
VARIABLE = {
    rb"127.0.0.1:\d+": b"NODE",
    rb"python-httpx/[\w.]+": b"python-httpx/VERSION",
    rb", (br|zstd)\b": b"",  # httpx offers what is installed
    rb"request-id: [0-9a-f]{32}": b"request-id: ID",
    rb"Content-Length: \d+": b"Content-Length: N",  # the node checks it
    rb'"sent":"\d+"': b'"sent":"TIME"',
    rb'"expectedEpoch":[1-9]\d*': b'"expectedEpoch":EPOCH',
    rb"since=\d+": b"since=REVISION",
}
KINDS = {
    "registration": rb'register.json.*"expectedEpoch":0',
    "change": rb'register.json.*"expectedEpoch":[1-9]',
    "renewal": rb"heartbeat.json",
    "watch": rb"watch\?.*" + ",".join(WATCHED).encode(),
    **{f"lookup of {name}": rb'lookup.json.*\[{"serviceId":"%b"}\]' % name.encode() for name in WATCHED},
}


def instance(sent):
    metadata = {"version": "1.42.0", "team": "checkout", "sent": str(sent)}
    address = {"ip": "10.0.0.0", "port": 8080, "url": "http://10.0.0.0:8080/"}
    return Instance(
        service_id="svc-0", instance_id="i0", region_id="r", zone_id="z", status="up", metadata=metadata, **address
    )


async def start_generator(stack, proxies, program):
    nodes = ",".join(f"127.0.0.1:{proxy.port}" for proxy in proxies)
    options = [f"-nodes={nodes}", "-n=1", "-ramp=1ms", f"-ttl={TTL_S}s", "-life=1500ms", "-seconds=300"]
    environment = {**os.environ, "ARTEMIS_TOKEN": "secret"}
    process = await asyncio.create_subprocess_exec(program, *options, env=environment, stdout=subprocess.DEVNULL)
    stack.push_async_callback(process.wait)
    stack.callback(process.kill)


async def start_client(stack, proxies, client_type):
    async def call(method, *arguments):
        return await (
            method(*arguments) if client_type is AsyncArtemisClient else asyncio.to_thread(method, *arguments)
        )

    client = client_type([proxy.url for proxy in proxies], token="secret", default_ttl_ms=TTL_S * 1000)
    stack.push_async_callback(call, client.close)
    await call(client.register, instance(0))
    for name in WATCHED:
        await call(client.follow, name)
    await until_async(lambda: any(proxy.requests(b"heartbeat.json") for proxy in proxies))
    await call(client.register, instance(time.time_ns()))


def first_of_each_kind(proxies):
    packets = sorted((packet for proxy in proxies for packet in proxy.packets), key=lambda packet: packet.at)
    found = {}
    for packet in packets:
        text = packet.data
        for pattern, replacement in VARIABLE.items():
            text = re.sub(pattern, replacement, text)
        for kind, pattern in KINDS.items():
            if re.search(pattern, packet.data, re.DOTALL):
                found.setdefault(kind, text)
    return found


async def capture(start, argument):
    """Return the first request of each kind. Also check the schedule, and the failover of renewals and watch."""
    async with asyncio.timeout(120), AsyncExitStack() as stack:
        site = await stack.enter_async_context(serving(LoopbackCluster("n1")["n1"]))
        proxies = [await stack.enter_async_context(proxying(site.port)) for _ in range(3)]
        began = time.monotonic()
        await start(stack, proxies, argument)
        await until_async(lambda: first_of_each_kind(proxies).keys() == KINDS.keys())
        requests = first_of_each_kind(proxies)
        assert min(each.at for proxy in proxies for each in proxy.requests(b"heartbeat")) >= began + 0.8 * TTL_S / 3

        # The node of the watch dies. The watch and the writes continue at one and the same other node.
        await until_async(lambda: site.metric("artemis_watch_subscriptions") == 1)
        _, lost = max((each.at, proxies.index(proxy)) for proxy in proxies for each in proxy.requests(b"/watch"))
        others = [proxy for proxy in proxies if proxy is not proxies[lost]]
        for proxy in others:
            proxy.packets.clear()
        proxies[lost].disconnect_all()
        await until_async(lambda: any(proxy.requests(b"/watch") and proxy.requests(b"/registry/") for proxy in others))
        return requests


@pytest.mark.repetition
def test_the_generator_sends_the_same_bytes_as_both_clients(tmp_path):
    generated = asyncio.run(capture(start_generator, load.build(tmp_path)))
    assert asyncio.run(capture(start_client, ArtemisClient)) == generated
    assert asyncio.run(capture(start_client, AsyncArtemisClient)) == generated
