"""The process whose instructions ``benchmarks.teams`` counts. It runs on the source tree in its working directory.

Its argument is the number of teams. It prints the name and the number of writes of each measurement, and calls
``getppid`` before and after it, at which callgrind writes its counts.
"""

from __future__ import annotations

import asyncio
import gc
import os
import sys
from collections.abc import Callable

import uvloop

from artemis.catalog.commands import InstanceIs, Register, Registration
from artemis.checks.commands import CheckedRegistration, RegisterChecked
from artemis.checks.definitions import CheckDefinition
from artemis.commands import Proposal, decode_entry, encode_entry, encode_proposal
from artemis.keys.model import PutKey, WriteKeys
from artemis.model import ForeignRegistration, Instance
from artemis.outcomes import Refused
from artemis.part import Command
from artemis.registry import Registry
from artemis.transactions import Transaction
from benchmarks import handling

WRITES = 20 * handling.CONNECTIONS
SERVICES = 1_000
TTL_CHECK = {"type": "ttl", "ttl_ms": 60_000}


def teams(count: int) -> Command:
    from artemis.teams.model import NO_TEAM, WHOLE, Team  # the earlier commit may not have them
    from artemis.teams.part import EditTeams

    owners = [Team(f"t{n}", (f"t{n}-",), (f"app{n}",), (f"config/t{n}/",), WHOLE // 10) for n in range(count)]
    return Transaction((), (EditTeams((*owners, Team(NO_TEAM, share=WHOLE // 10))),))


def service_of(number: int) -> str:
    return f"t{number % SERVICES}-api"


def instance(number: int) -> Instance:
    return Instance(service_id=service_of(number), instance_id=f"i{number}", ip="10.0.0.1", port=80, url="http://a/")


def key_of(number: int) -> str:
    return f"config/t{number % SERVICES}/{number}"


def registration(number: int, **fields: object) -> bytes:
    sent = {**handling.instance(number), "serviceId": service_of(number), **fields}
    return handling.post("registry/register", {"instances": [sent]})


def eureka_registration(number: int) -> bytes:
    sent = {"app": service_of(number), "instanceId": f"i{number}", "hostName": "host", "ipAddr": "10.0.0.1"}
    center = {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"}
    request = handling.post("", {"instance": sent | {"status": "UP", "dataCenterInfo": center}})
    return request.replace(b"/artemis/api/.json", f"/eureka/apps/{service_of(number)}".encode(), 1)


def put_key(number: int) -> bytes:
    return handling.post("keys/put", {"key": key_of(number), "value": "dg=="}).replace(b"put.json", b"put", 1)


COMMANDS: dict[str, Callable[[int], Command]] = {
    "register": lambda number: Register((Registration(instance(number), 60_000),)),
    "register with a check": lambda number: RegisterChecked(
        (CheckedRegistration(instance(number), 60_000, (CheckDefinition(type="ttl", ttl_ms=60_000),)),)
    ),
    "register through Eureka": lambda number: Transaction(
        (InstanceIs(instance(number).key, 0),),
        (RegisterChecked((CheckedRegistration(instance(number), 60_000, (), ForeignRegistration("eureka", b"{}")),)),),
    ),
    "put a key": lambda number: Transaction((), (WriteKeys((PutKey(key_of(number), b"v"),)),)),
}
REQUESTS: dict[str, Callable[[int], bytes]] = {
    "register": registration,
    "register with a check": lambda number: registration(number, checks=[TTL_CHECK]),
    "register through Eureka": eureka_registration,
    "put a key": put_key,
}


def measure_entries(name: str, team_count: int) -> None:
    """Decode and apply one log entry for each write, as every member does."""
    commands = [teams(team_count)] if team_count else []
    commands += map(COMMANDS[name], range(SERVICES + WRITES))
    entries = [
        encode_entry(1, [encode_proposal(Proposal("n1", 1, seq, None, 1, command))])
        for seq, command in enumerate(commands, 1)
    ]
    registry = Registry()
    for index, entry in enumerate(entries, 1):
        if index == len(entries) - WRITES + 1:
            os.getppid()
        (outcome,) = registry.apply(index, decode_entry(entry))
        assert not isinstance(outcome, Refused), outcome
    os.getppid()
    print(f"{name}, log entry", WRITES, flush=True)


async def measure_requests(name: str, team_count: int) -> None:
    """Serve one request for each write, as ``benchmarks.handling`` does."""
    server = handling.Server()
    if team_count:
        await server.node.propose(teams(team_count), timeout_ms=1_000)
    size = handling.CONNECTIONS
    rounds = [[REQUESTS[name](first + index) for index in range(size)] for first in range(0, SERVICES + WRITES, size)]
    for number, requests in enumerate(rounds):
        if number == len(rounds) - WRITES // size:
            os.getppid()
        await server.serve(requests, size)
    os.getppid()
    print(f"{name}, request", WRITES, flush=True)


if __name__ == "__main__":
    gc.disable()  # a collection would fall into one measurement or another
    for each in COMMANDS:
        measure_entries(each, int(sys.argv[1]))
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(measure_requests(each, int(sys.argv[1])))
