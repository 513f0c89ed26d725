"""Exactly once: by origin and number, and by request id."""

from __future__ import annotations

import pytest

from artemis import snapshot
from artemis.catalog.commands import Condition
from artemis.deduplication import LastProposal, RequestId
from artemis.model import key_of
from artemis.outcomes import Refused, Registered
from artemis.part import StateLimits
from tests.support.replica import Replica, contents, frozen_bytes, instance, register, unregister

X = RequestId("x", b"12345678")


def test_a_proposal_that_comes_twice_in_one_entry_is_applied_once() -> None:
    replica = Replica()
    replica.propose(register(instance()), seq=1)
    assert replica.registry.last_proposal("n1") == LastProposal(1, 1)
    assert replica.propose(unregister(instance()), seq=1) is None
    assert replica.registry.find(key_of(instance())) is not None


def test_origins_do_not_share_numbers() -> None:
    replica = Replica()
    assert replica.propose(register(instance()), origin="n1", seq=1) is not None
    assert replica.propose(register(instance(instance_id="i2")), origin="n2", seq=1) is not None
    assert replica.registry.revision == 2


def test_an_earlier_start_is_superseded_and_changes_nothing() -> None:
    replica = Replica()
    replica.propose(register(instance()), incarnation=2, seq=1)
    before = contents(replica.registry)
    outcome = replica.propose(unregister(instance()), incarnation=1, seq=9, request=X)
    assert outcome == Refused(1, "superseded")
    assert contents(replica.registry) == before


def test_a_retry_gets_the_first_outcome_from_any_node_and_changes_nothing() -> None:
    replica = Replica()
    first = replica.propose(register(instance()), request=X)
    replica.propose(unregister(instance()))
    digest = replica.registry.digest
    assert replica.propose(register(instance()), request=X, origin="n2", seq=1) == first
    assert (replica.registry.revision, replica.registry.digest) == (2, digest)
    assert replica.registry.outcome_of(X) == first


def test_a_late_copy_of_an_applied_request_is_not_called_expired() -> None:
    # "expired" says that it never happened, and it did.
    replica = Replica()
    first = replica.propose(register(instance()), request=X)
    replica.step(5_000)
    assert replica.propose(register(instance()), request=X, expires_at_ms=1) == first


def test_an_expired_request_may_come_again() -> None:
    replica = Replica()
    replica.clock_ms = 1_000
    replica.propose(register(instance()), request=X, expires_at_ms=1)
    assert replica.registry.outcome_of(X) is None
    assert isinstance(replica.propose(register(instance()), request=X), Registered)


def test_a_request_id_of_another_request_is_refused_and_changes_nothing() -> None:
    replica = Replica()
    first = replica.propose(register(instance()), request=X)
    other = RequestId("x", b"87654321")
    assert replica.propose(unregister(instance()), request=other) == Refused(1, "request-id-reused")
    assert replica.registry.outcome_of(other) == Refused(1, "request-id-reused")
    assert replica.registry.outcome_of(X) == first
    assert replica.registry.find(key_of(instance())) is not None


def test_an_outcome_is_kept_for_the_window_and_no_longer() -> None:
    replica = Replica(StateLimits(request_window_ms=600))
    replica.step(100)
    first = replica.propose(register(instance()), request=X)
    replica.step(700)
    assert replica.registry.outcome_of(X) == first
    replica.step(701)
    assert replica.registry.outcome_of(X) is None


def test_the_oldest_outcome_gives_way_when_there_are_too_many() -> None:
    replica = Replica(StateLimits(requests_max=2))
    requests = [RequestId(name, b"12345678") for name in "abc"]
    for request in requests:
        replica.propose(register(instance()), request=request)
    assert replica.registry.outcome_of(requests[0]) is None
    assert all(replica.registry.outcome_of(request) is not None for request in requests[1:])


@pytest.mark.parametrize(("log_format", "kept"), [(2, "abcd"), (3, "cd")])
def test_large_outcomes_give_way_earlier_and_on_every_node(
    log_format: int, kept: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each outcome weighs 11: itself, and one for each instance. Nodes of version 0.1.0 forget none of them."""
    monkeypatch.setattr("artemis.deduplication.WEIGHT_MAX", 30)
    original, restored = Replica(log_format=log_format), Replica(log_format=log_format)
    requests = [RequestId(name, b"12345678") for name in "abcd"]
    for number, request in enumerate(requests):
        for replica in (original, restored):
            replica.propose(register(*(instance(instance_id=f"i{n}") for n in range(10))), request=request)
        if number == 1:
            restored.registry = snapshot.decode(frozen_bytes(restored.registry))
    assert [request.id for request in requests if original.registry.outcome_of(request) is not None] == list(kept)
    assert original.registry == restored.registry


def test_a_refused_instance_counts_more_and_forgotten_outcomes_no_longer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("artemis.deduplication.WEIGHT_MAX", 9)
    replica = Replica(StateLimits(request_window_ms=600))
    refused = register(instance(), conditions=[Condition(0, revision=7)])  # 5 parts: itself, one instance, 3 for it
    first, second, third = (RequestId(name, b"12345678") for name in "abc")
    replica.propose(refused, request=first)
    replica.propose(refused, request=second)
    assert replica.registry.outcome_of(first) is None
    assert replica.registry.outcome_of(second) is not None
    replica.step(700)
    replica.propose(refused, request=third)
    assert replica.registry.outcome_of(third) is not None
