"""A transaction does what its steps would do one by one, or nothing. Its quota applies to the net result."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis import snapshot
from artemis.catalog.commands import Condition, InstanceIs, Quota, SetQuota
from artemis.checks import part as health_part
from artemis.checks.commands import CheckedRegistration, RegisterChecked, SetChecks
from artemis.checks.definitions import CheckDefinition
from artemis.deduplication import RequestId
from artemis.outcomes import Aborted, Refused, Transacted
from artemis.traffic import part as management_part
from artemis.traffic.edits import Begin, End, Manage
from artemis.traffic.model import Author, Target
from artemis.transactions import WORK_MAX, Transaction
from tests.support.replica import Replica, contents, frozen_bytes, instance, register, unregister

TCP = CheckDefinition(type="tcp")
A, B = instance(instance_id="a"), instance(instance_id="b")
INSTANCES = st.builds(
    lambda name, size: instance(instance_id=name, metadata={"pad": "x" * size}),
    st.sampled_from("abcd"),
    st.sampled_from((0, 100, 300)),
)


def checked(each, *checks):
    return RegisterChecked((CheckedRegistration(each, 0, checks),))


def pull_out(each, edit=Begin):
    return Manage((edit(Target("instance", "lab", "orders", name=each.instance_id), "drain"),), Author())


STEPS = st.one_of(
    INSTANCES.map(register),
    INSTANCES.map(unregister),
    INSTANCES.map(lambda each: checked(each, TCP)),
    INSTANCES.map(pull_out),
    INSTANCES.map(lambda each: pull_out(each, End)),
)
CONDITIONS = st.builds(InstanceIs, INSTANCES.map(lambda each: each.key), st.sampled_from((None, None, 0, 1, 2)))


@given(
    st.lists(STEPS, max_size=4),
    st.lists(CONDITIONS, max_size=2),
    st.lists(STEPS, max_size=5),
    st.builds(Quota, instances=st.integers(1, 4), bytes=st.integers(1, 900)),
)
def test_a_transaction_is_all_of_its_steps_or_nothing(earlier, conditions, steps, quota):
    replica, unlimited = Replica(), Replica()
    for each in (replica, unlimited):
        each.together(*earlier)
    replica.propose(SetQuota(quota))
    registry, wanted = replica.registry, unlimited.registry
    before, count, size = contents(registry, "sessions"), registry.instance_count, registry.size_bytes
    revisions = [getattr(registry.find(each.key), "revision", 0) for each in conditions]
    failed = [index for index, each in enumerate(conditions) if each.revision not in (None, revisions[index])]

    outcome = replica.propose(Transaction(tuple(conditions), tuple(steps)))
    outcomes = unlimited.together(*steps)

    if failed:
        assert outcome == Aborted(registry.revision, failed[0])
    elif wanted.instance_count > max(count, quota.instances) or wanted.size_bytes > max(size, quota.bytes):
        assert outcome == Refused(registry.revision, "quota")
    else:
        assert outcome == Transacted(wanted.revision, tuple(outcomes))
        before = contents(wanted, "sessions", "quota")
        before["header"]["quota"] = quota
    assert contents(registry, "sessions") == before


@pytest.mark.parametrize(
    ("last", "reason"),
    [
        (checked(B, TCP, TCP), "check-quota"),
        (pull_out(B), "management-quota"),
        (register(instance(metadata={"pad": "x" * 70_000})), "instance-size"),
        (register(B, conditions=[Condition(0, 0)]), "invalid"),
        (SetChecks(A.key, 1, (), None), "conflict"),
        (unregister(*[B] * WORK_MAX), "too-large"),
    ],
)
def test_the_refusal_of_the_last_step_leaves_the_first_undone(last, reason, monkeypatch):
    monkeypatch.setattr(health_part, "CLUSTER_CHECKS_MAX", 2)
    monkeypatch.setattr(management_part, "SIZE_BYTES_MAX", 10)
    replica = Replica()
    assert replica.propose(Transaction((), (checked(A, TCP), last))) == Refused(0, reason)
    assert replica.registry.instance_count == 0


def test_a_renewal_may_exceed_the_quota():
    replica = Replica()
    replica.propose(SetQuota(Quota(bytes=1)))
    assert isinstance(replica.propose(Transaction((), (register(A),), enforce_quota=False)), Transacted)


@pytest.mark.parametrize("optimistic", [False, True])
def test_an_abort_is_the_result_of_a_request_unless_its_proposer_tries_again(optimistic):
    replica, request = Replica(), RequestId("r", b"12345678")
    first = replica.propose(Transaction((InstanceIs(A.key, 7),), (register(A),), optimistic), request=request)
    second = replica.propose(Transaction((InstanceIs(A.key, 0),), (register(A),), optimistic), request=request)
    assert first == Aborted(0, 0)
    assert isinstance(second, Transacted if optimistic else Aborted)
    assert snapshot.decode(frozen_bytes(replica.registry)).outcome_of(request) == second
