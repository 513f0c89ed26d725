"""Heartbeats that arrive together share one command, and each gets its own answer."""

from __future__ import annotations

import asyncio

import pytest

from artemis.api.service.context import Deadline
from artemis.api.service.registration import renewals
from artemis.api.service.registration.renewals import RenewalBatcher
from artemis.catalog.commands import Condition, Register, Registration, Renew, RenewGroups, Unregister
from artemis.coordination.commands import OpenSession
from artemis.errors import Unavailable
from artemis.model import InstanceKey, key_of
from tests.support.loopback import LoopbackCluster, LoopbackNode
from tests.support.replica import instance

BUDGET_MS = 3_000

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


async def registered(node: LoopbackNode, count: int) -> list[InstanceKey]:
    instances = [instance("orders", f"i{number}") for number in range(count)]
    await node.propose(Register(tuple(Registration(each, 20_000) for each in instances)), timeout_ms=BUDGET_MS)
    node.proposed.clear()
    return [key_of(each) for each in instances]


async def test_heartbeats_of_one_turn_are_one_command_and_each_learns_what_is_missing() -> None:
    cluster = LoopbackCluster("n1", "n2")
    node = cluster["n1"]
    keys = await registered(node, 30)
    node.follows = False  # it still knows the two that end now
    await cluster["n2"].propose(Unregister((keys[7], keys[21])), timeout_ms=BUDGET_MS)
    beats = RenewalBatcher(node, lambda: 0)
    answers = await asyncio.gather(*(beats.renew(keys[at : at + 3], (), Deadline(BUDGET_MS)) for at in range(0, 30, 3)))
    assert [list(answer.missing) for answer in answers] == [[], [], [1], [], [], [], [], [0], [], []]
    shared, *again = node.proposed
    assert isinstance(shared, RenewGroups)
    assert len(shared.lease_ids) == 30
    assert again == [Renew((), tuple(keys[6:9])), Renew((), tuple(keys[21:24]))]


async def test_a_heartbeat_with_another_budget_or_a_condition_has_its_own_command() -> None:
    node = LoopbackCluster()["n1"]
    keys = await registered(node, 3)
    beats = RenewalBatcher(node, lambda: 0)
    await asyncio.gather(
        beats.renew([keys[0]], (), Deadline(BUDGET_MS)),
        beats.renew([keys[1]], (), Deadline(BUDGET_MS // 10)),
        beats.renew([keys[2]], (Condition(0, revision=3),), Deadline(BUDGET_MS)),
    )
    assert sorted(len(command.lease_ids) for command in node.proposed if isinstance(command, Renew)) == [0, 1, 1]


async def test_commands_are_bounded_and_a_client_that_gives_up_takes_nobody_with_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(renewals, "BATCH_LEASES_MAX", 10)
    node = LoopbackCluster()["n1"]
    keys = await registered(node, 20)
    beats = RenewalBatcher(node, lambda: 0)
    tasks = [asyncio.create_task(beats.renew([key], (), Deadline(BUDGET_MS))) for key in keys]
    await asyncio.sleep(0)
    tasks[0].cancel()
    answers = await asyncio.gather(*tasks[1:])
    assert not any(answer.missing for answer in answers)
    assert [len(command.lease_ids) for command in node.proposed if isinstance(command, Renew)] == [10, 10]


async def test_all_learn_whether_the_renewal_may_have_happened() -> None:
    node = LoopbackCluster()["n1"]
    keys = await registered(node, 2)
    beats = RenewalBatcher(node, lambda: 0)
    node.loses_answers = 1
    answers = await asyncio.gather(
        *(beats.renew([key], (), Deadline(BUDGET_MS)) for key in keys), return_exceptions=True
    )
    assert [isinstance(answer, Unavailable) and answer.definite for answer in answers] == [False, False]


async def test_a_heartbeat_that_a_stall_made_too_old_is_not_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    node = LoopbackCluster()["n1"]
    keys = await registered(node, 1)
    loop = asyncio.get_running_loop()
    beat = asyncio.create_task(RenewalBatcher(node, lambda: 0).renew(keys, (), Deadline(BUDGET_MS)))
    await asyncio.sleep(0)
    now = loop.time
    monkeypatch.setattr(loop, "time", lambda: now() + BUDGET_MS / 1000)
    with pytest.raises(Unavailable) as refused:
        await beat
    assert refused.value.definite
    assert node.proposed == []


@pytest.mark.parametrize("instances", [1, 2])
async def test_a_session_is_renewed_beside_any_heartbeat(instances):
    cluster = LoopbackCluster()
    node = cluster["n1"]
    keys = await registered(node, instances)
    await node.propose(OpenSession("s", 10_000, "", None), timeout_ms=BUDGET_MS)
    session = node.registry.sessions.find("s")
    deadline_ms = session.deadline_ms
    cluster.advance(3_000)
    beats = RenewalBatcher(node, lambda: 0)
    exists, heartbeat = await asyncio.gather(
        beats.renew_session(session.lease_id, deadline_ms, Deadline(BUDGET_MS)),
        beats.renew(keys, (), Deadline(BUDGET_MS)),
    )
    assert exists
    assert node.registry.sessions.find("s").deadline_ms >= deadline_ms + 3_000
    assert not heartbeat.missing
