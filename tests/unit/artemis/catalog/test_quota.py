"""The quota of the registry: new registrations are refused at the limit, everything else goes on."""

from __future__ import annotations

import pytest

from artemis import snapshot
from artemis.catalog.commands import Quota, Renew, SetQuota
from artemis.model import Instance, encode_instance
from artemis.outcomes import Configured, Refused, Registered, Renewed, Unregistered
from artemis.part import LOG_FORMAT_0_1
from tests.support.replica import Replica, frozen_bytes, instance, register, unregister

FULL = Refused(2, "quota")


def sized(instance_id: str, size: int) -> Instance:
    """An instance of ``size`` encoded bytes."""
    bare = instance(instance_id=instance_id, url="u" * 300)
    return instance(instance_id=instance_id, url="u" * (300 + size - len(encode_instance(bare))))


def full(quota: Quota) -> Replica:
    """Two instances of 500 bytes, and a quota that leaves no room."""
    replica = Replica()
    assert replica.propose(SetQuota(quota)) == Configured(0)
    replica.register(sized("a", 500), sized("b", 500))
    assert replica.registry.size_bytes == 1_000
    return replica


@pytest.mark.parametrize("quota", [Quota(instances=2), Quota(bytes=1_000)], ids=["instances", "bytes"])
def test_at_the_limit_only_growth_is_refused(quota: Quota) -> None:
    replica = full(quota)
    assert replica.propose(register(sized("c", 400))) == FULL
    assert replica.propose(register(sized("a", 400), sized("c", 400))) == FULL
    assert replica.registry.instance_count == 2
    assert isinstance(replica.propose(register(sized("a", 400))), Registered)
    assert isinstance(replica.propose(register(sized("a", 500))), Registered)
    assert isinstance(replica.propose(Renew(lease_ids=(2,))), Renewed)
    assert isinstance(replica.propose(unregister(sized("b", 500))), Unregistered)
    assert isinstance(replica.propose(register(sized("c", 500))), Registered)


def test_a_quota_below_what_is_there_ends_nothing() -> None:
    replica = full(Quota())
    replica.propose(SetQuota(Quota(instances=1, bytes=1, instance_bytes=1)))
    assert replica.registry.instance_count == 2
    assert isinstance(replica.propose(register(sized("a", 500), sized("b", 499))), Registered)
    assert replica.propose(register(sized("a", 501))) == Refused(4, "instance-size")


def test_the_quota_and_the_size_are_in_snapshots() -> None:
    registry = full(Quota(instances=2)).registry
    restored = snapshot.decode(frozen_bytes(registry))
    assert (restored.quota, restored.size_bytes) == (Quota(instances=2), 1_000)


def test_before_the_new_format_there_is_no_quota() -> None:
    replica = Replica(log_format=LOG_FORMAT_0_1)
    assert isinstance(replica.propose(register(sized("a", Quota().instance_bytes + 1))), Registered)


def test_entries_of_format_5_replay_with_the_arithmetic_of_their_release() -> None:
    """Members that applied such an entry stored its instances, so every later version must store them too."""
    repeats = register(sized("a", 400), sized("a", 400), sized("a", 400), sized("b", 900))
    for log_format, size_bytes in [(5, 1_300), (6, 900)]:
        replica = Replica(log_format=log_format)
        replica.together(SetQuota(Quota(bytes=1_000)), register(sized("a", 900)), repeats)
        assert replica.registry.size_bytes == size_bytes
