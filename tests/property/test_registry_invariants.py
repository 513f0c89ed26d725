"""Promises of the registry, checked on its visible state after every entry, without a model of how it keeps them."""

from __future__ import annotations

from collections import Counter
from unittest.mock import patch

from hypothesis import example, given, settings
from hypothesis import strategies as st

from artemis.catalog.commands import Condition, Quota, Register, Registration, Renew, SetQuota
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.model import InstanceKey, encode_instance
from artemis.outcomes import Refused
from artemis.part import Command
from artemis.registry import Registry
from artemis.traffic import part
from artemis.traffic.edits import Begin, DeleteLogical, End, Manage, PutGroup, PutLink, PutLogical, PutMembers, PutRule
from artemis.traffic.model import Author, GroupKey, Target
from tests.support.examples import examples
from tests.support.replica import Replica, instance, register, unregister


def padded(name: str, padding: int):
    return instance(instance_id=name, url="u" * padding)


def sizes(registry: Registry) -> dict[InstanceKey, int]:
    """The size of each stored instance, measured rather than taken from the registry's own count."""
    records = [record for service in registry.frozen_services() for record in service.all_records]
    return {record.key: len(encode_instance(record.instance)) for record in records}


instances = st.builds(padded, st.sampled_from("aAbcd"), st.sampled_from([0, 100, 400, 600]))
conditions = st.builds(Condition, st.integers(0, 4), st.none() | st.integers(0, 6), st.none() | st.integers(0, 6))
quotas = st.builds(
    Quota, instances=st.integers(1, 4), bytes=st.integers(1, 1_500), instance_bytes=st.sampled_from([500, 1_000])
)
writes = st.one_of(
    st.builds(
        Register,
        st.lists(st.builds(Registration, instances, st.just(10**6)), min_size=1, max_size=5).map(tuple),
        st.lists(conditions, max_size=3).map(tuple),
    ),
    st.builds(register, instances),
    st.builds(unregister, instances),
    st.builds(SetQuota, quotas),
)
LARGE, SMALL = padded("a", 600), padded("a", 0)


@settings(max_examples=examples(200), deadline=None)
@given(quotas, st.lists(writes, max_size=8))
@example(Quota(bytes=1_000), [register(LARGE), register(SMALL, SMALL, SMALL, padded("b", 600), padded("c", 600))])
@example(Quota(bytes=1_000), [register(LARGE), register(SMALL, padded("b", 600), conditions=[Condition(0, 99)])])
@example(Quota(instances=1), [register(SMALL, SMALL)])
def test_a_write_is_refused_exactly_if_it_would_grow_the_registry_past_its_quota(
    quota: Quota, commands: list[Command]
) -> None:
    limited = Replica()
    limited.propose(SetQuota(quota))
    accepted: list[Command] = []
    for command in commands:
        before, quota = sizes(limited.registry), limited.registry.quota
        outcome = limited.propose(command)
        if isinstance(command, SetQuota):
            continue
        unlimited = Replica()
        unlimited.together(*accepted, command)
        wanted = sizes(unlimited.registry)
        fits = sum(wanted.values()) <= max(quota.bytes, sum(before.values()))
        fits &= len(wanted) <= max(quota.instances, len(before))
        if isinstance(outcome, Refused):
            assert sizes(limited.registry) == before
            assert outcome.reason == "instance-size" or not fits
        else:
            accepted.append(command)
            assert fits
            assert sizes(limited.registry) == wanted
            assert all(size <= max(quota.instance_bytes, before.get(key, 0)) for key, size in wanted.items())
        assert limited.registry.size_bytes == sum(sizes(limited.registry).values())


names = st.sampled_from(["a", "b", "İ" * 60])
groups = st.builds(GroupKey, names, st.just("lab"), st.just("z"), names)
targets = st.builds(Target, st.just("server"), st.just("lab"), name=names)
edits = st.one_of(
    st.builds(Begin, targets, names, st.none() | st.just(10**12)),
    st.builds(End, targets),
    st.builds(PutGroup, groups, names, names, st.just("active")),
    st.builds(PutMembers, groups, st.just(tuple("abcdefghijklmnopqrstuvwxyz"))),
    st.builds(PutRule, names, names, st.none(), st.just("active"), st.just("")),
    st.builds(PutLink, names, groups, st.just(2**31)),
    st.builds(PutLogical, instances, st.none()),
    st.builds(DeleteLogical, st.just("orders"), names),
)
authors = st.builds(Author, reason=st.sampled_from(["", "r" * 500]))


@settings(max_examples=examples(100), deadline=None)
@given(st.lists(st.builds(Manage, st.lists(edits, min_size=1, max_size=5).map(tuple), authors), max_size=10))
@example([Manage(tuple(Begin(Target("server", "lab", name=name), "x") for name in "abcde"), Author(reason="r" * 500))])
def test_the_management_plane_never_grows_past_its_limit(commands: list[Manage]) -> None:
    replica = Replica()
    with patch.object(part, "SIZE_BYTES_MAX", 2_000):
        for command in commands:
            replica.propose(command)
            assert replica.registry.traffic.size_bytes <= 2_000


@settings(max_examples=examples(100), deadline=None)
@given(
    st.builds(
        ProtectionSettings,
        leases_min=st.integers(1, 5),
        share_percent=st.sampled_from([1, 30, 60]),
        window_ms=st.just(5_000),
        hold_ms=st.just(8_000),
    ),
    st.lists(st.tuples(st.sampled_from("ab"), st.sampled_from([1_000, 1_000, 2_000, 3_000, 60_000])), max_size=12),
)
def test_protection_bounds_the_loss_within_a_window_and_the_delay_of_each_lease(
    protection: ProtectionSettings, leases: list[tuple[str, int]]
) -> None:
    replica = Replica()
    registry = replica.registry
    replica.propose(SetProtection(protection))
    ttl_of = {}
    for number, (service_id, ttl_ms) in enumerate(leases):
        ttl_of[replica.register(instance(service_id, str(number)), ttl_ms=ttl_ms)[0]] = ttl_ms
    replica.step(100)
    replica.propose(Renew(lease_ids=tuple(ttl_of)))
    registered = Counter(service_id for service_id, _ in leases)
    for silent_ms in range(500, 13_000, 500):
        replica.step(100 + silent_ms)
        for lease_id, ttl_ms in ttl_of.items():
            if silent_ms <= ttl_ms:
                assert registry.lease(lease_id) is not None
            if silent_ms > ttl_ms + protection.hold_ms:
                assert registry.lease(lease_id) is None
        for service_id, count in registered.items() if silent_ms <= protection.window_ms else ():
            lost = count - registry.leases(service_id)
            assert lost < protection.leases_min or lost * 100 <= count * protection.share_percent
