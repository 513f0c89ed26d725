"""The registry against its specification, and what follows from its rules for every log."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from random import Random

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from artemis import snapshot
from artemis.catalog.commands import Condition, Register, Renew, Unregister
from artemis.changes import Change, Compacted
from artemis.commands import LOG_FORMAT, Entry, Proposal
from artemis.deduplication import RequestId
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.leases.table import LEASE_STAMP_ERROR_MS
from artemis.model import Instance, InstanceKey, key_of
from artemis.outcomes import Refused, Registered, Renewed, Unregistered
from artemis.part import Command, StateLimits
from artemis.registry import Registry
from jepsen_lite.linearizability.spec import Specification
from tests.support.examples import examples
from tests.support.histories import commands, logs
from tests.support.replica import Replica, contents, frozen_bytes, instance, register, renew_keys, through_bytes

Log = list[tuple[int, Entry]]
small_limits = st.builds(
    StateLimits,
    changes_max=st.integers(0, 8),
    change_bytes_max=st.integers(0, 1_000),
    requests_max=st.integers(0, 2),
    request_window_ms=st.integers(0, 3_000),
    evictions_max=st.integers(1, 3),
)


def applied(log: Log, limits: StateLimits | None = None) -> Registry:
    registry = Registry(limits)
    for index, entry in log:
        registry.apply(index, entry)
    return registry


def listed(registry: Registry) -> dict[InstanceKey, Instance]:
    return {key_of(record.instance): record.instance for view in registry.services() for record in view.records}


def rare_situations() -> Log:
    """A log in which three services lose their only instance.

    That triggers protection for the whole registry, but not for any single service. Then a removal is refused, and
    protection is switched off.
    """
    instances = [instance(service_id) for service_id in ("a", "b", "c")]
    commands: list[list[Command]] = [
        [SetProtection(ProtectionSettings(leases_min=2, share_percent=20)), register(*instances)],
        [],
        [Unregister((key_of(instances[0]),), (Condition(0, revision=99),))],
        [SetProtection(ProtectionSettings(enabled=False))],
    ]
    log, seq = [], 0
    for index, together in enumerate(commands):
        proposals = [Proposal("n1", 1, seq + number, None, 10**9, each) for number, each in enumerate(together, 1)]
        seq += len(together)
        log.append((index + 1, through_bytes(index * 10**6, *proposals, log_format=2)))
    return log


@pytest.mark.tools
def test_random_logs_reach_every_situation_that_matters() -> None:
    seen: set[str] = set()

    @settings(max_examples=200, deadline=None, derandomize=True)
    @given(logs())
    @example(rare_situations())
    def look(log: Log) -> None:
        registry = Registry()
        for index, entry in log:
            before, held = registry.instance_count, registry.held(None)
            for outcome, proposal in zip(registry.apply(index, entry), entry.proposals, strict=True):
                match outcome:
                    case None:
                        seen.add("skipped")
                    case Refused(reason=reason):
                        seen.add(reason)
                    case Renewed(missing_leases=(), missing_keys=()) if proposal.command != Renew():
                        seen.add("renewed")
                    case Registered(created=created, refused=()) if False in created:
                        seen.add("replaced")
                    case Unregistered(existed=existed, refused=()) if True in existed:
                        seen.add("removed")
                if isinstance(outcome, Registered | Renewed | Unregistered) and outcome.refused:
                    seen.add(f"conflict in {type(outcome).__name__}")
                if isinstance(proposal.command, Register | Unregister) and proposal.command.conditions:
                    met = isinstance(outcome, Registered | Unregistered) and not outcome.refused
                    seen.update({"condition met"} if met else ())
            if not entry.proposals and registry.instance_count < before:
                seen.add("evicted")
            if registry.held(None) > held:
                seen.add("held for a service" if registry.protection.services else "held for all")
            if registry.held(None) < held:
                seen.add("still protected" if registry.protecting else "protected no more")

    look()
    everything = {"skipped", "expired", "request-id-reused", "superseded", "renewed", "replaced", "removed", "evicted"}
    everything |= {"held for a service", "held for all", "still protected", "protected no more"}
    everything |= {"quota", "instance-size"}
    conflicts = {f"conflict in {outcome}" for outcome in ("Registered", "Renewed", "Unregistered")}
    assert seen == everything | conflicts | {"condition met"}


@pytest.mark.parametrize("seed", range(5))
def test_the_specification_knows_the_revisions_of_dismissals(seed: int) -> None:
    random, real, spec = Random(seed), Registry(), Specification()
    clock_ms = 0
    for index in range(1, 400):
        clock_ms += random.choice([0, 6_000, 6_000, 6_000, 2_000_000])
        proposals = []
        for number in range(random.choice([0, 1, 1, 3])):
            one = instance("orders", random.choice("ab"), status=random.choice(["up", "down"]))
            command = random.choice([register(one, ttl_ms=5_000), Unregister((key_of(one),))])
            proposals.append(Proposal("n1", 1, 3 * index + number, None, clock_ms, command))
        entry = through_bytes(clock_ms, *proposals, log_format=12 if index < 20 else LOG_FORMAT)
        assert (real.apply(index, entry), real.revision) == (spec.apply(entry), spec.revision)
    assert spec.revision > len(spec.changes)


@settings(max_examples=examples(100), deadline=None)
@given(logs(), st.sampled_from([5_000, 5_000, 1, 2]), st.sampled_from([(100_000, 600_000), (3, 2_000)]))
def test_the_registry_does_what_the_specification_says(
    log: Log, evictions_max: int, remembered: tuple[int, int]
) -> None:
    spec = Specification(*remembered, evictions_max)
    limits = StateLimits(requests_max=remembered[0], request_window_ms=remembered[1], evictions_max=evictions_max)
    real = Registry(limits)
    for index, entry in log:
        assert real.apply(index, entry) == spec.apply(entry)
        assert (real.revision, real.clock_ms) == (spec.revision, spec.clock_ms)
        assert real.changes_since(0) == spec.changes or not spec.changes
        assert real.members == spec.members
        rows = spec.rows()
        assert real.instance_count == real.lease_count == len(rows)
        assert real.held(None) == sum(row.held_until_ms is not None for row in rows)
        protection = real.protection
        assert (protection.since_ms, protection.settings) == (spec.protected.get(None, (None,))[0], spec.settings)
        since_ms = {service: since for service, (since, _) in spec.protected.items() if service is not None}
        assert {each.service_id: each.since_ms for each in protection.services} == since_ms
        for row in rows:
            record = real.find(row.key)
            assert record is not None
            assert (record.instance, record.lease_id, record.revision) == (row.instance, row.lease_id, row.revision)
            assert record.deadline_ms == min(row.ends_at_ms, 2**63 - 1)
        for view in real.services():
            service_id = view.service_id.lower()
            of_service = [row for row in rows if row.key.service_id == service_id]
            assert [record.lease_id for record in view.records] == [row.lease_id for row in of_service]
            assert {record.instance.instance_id for record in view.records} == spec.instance_ids(view.service_id)
            changed = [change.revision for change in spec.changes if change.instance.service_id.lower() == service_id]
            assert view.revision == max(changed)
        assert real.service_count == len({row.key.service_id for row in rows})
        ends = {change.instance.key: change.because for change in spec.changes if change.type == "delete"}
        gone = {key: because for key, because in ends.items() if because is not None and spec.find(key) is None}
        assert {key: row.because for key, row in real.tombstones.by_key.items()} == gone


@pytest.mark.slow
@settings(max_examples=examples(100), deadline=None)
@given(logs(), small_limits, st.integers(0, 13))
def test_two_replicas_of_one_log_are_byte_equal_also_when_one_was_restored(
    log: Log, limits: StateLimits, restart_after: int
) -> None:
    steady, restarted = Registry(limits), Registry(limits)
    for count, (index, entry) in enumerate(log):
        if count == restart_after:
            restarted = snapshot.decode(frozen_bytes(restarted))
        assert steady.apply(index, entry) == restarted.apply(index, entry)
        assert steady.digest == restarted.digest
        assert steady.state_digest() == restarted.state_digest()
    assert frozen_bytes(steady) == frozen_bytes(restarted)
    assert steady == restarted


@pytest.mark.slow
@settings(max_examples=examples(100), deadline=None)
@given(logs(), small_limits)
def test_reading_a_snapshot_gives_the_state_and_writing_it_the_bytes(log: Log, limits: StateLimits) -> None:
    registry = applied(log, limits)
    data = frozen_bytes(registry)
    again = snapshot.decode(data)
    assert again == registry
    assert again.digest == registry.digest
    assert frozen_bytes(again) == data


@pytest.mark.slow
@settings(max_examples=examples(100), deadline=None)
@given(logs(), commands, st.sampled_from(["expired", "request-id-reused", "superseded"]))
def test_a_refused_command_leaves_the_state_equal(log: Log, command: object, reason: str) -> None:
    replica = Replica()
    replica.registry = applied(log)
    replica.clock_ms = replica.registry.clock_ms
    taken = RequestId("taken", b"12345678")
    replica.propose(register(instance()), origin="n9", incarnation=5, seq=1, request=taken)
    before, revision = contents(replica.registry, "sessions"), replica.registry.revision
    origin, incarnation, request, expires_at_ms = "n9", 5, None, 2**62
    match reason:
        case "expired":
            expires_at_ms = replica.clock_ms - 1
        case "request-id-reused":
            request = RequestId("taken", b"other fp")
        case "superseded":
            incarnation = 4
    proposal = Proposal(origin, incarnation, 2, request, expires_at_ms, command)  # type: ignore[arg-type]
    assert replica.entry(proposal) == [Refused(revision, reason)]  # type: ignore[arg-type]
    # Only the proposal's sequence number and the applied index advance.
    assert contents(replica.registry, "sessions") == before


@settings(max_examples=examples(100), deadline=None)
@given(logs(), st.integers(0, 13))
def test_a_reader_that_follows_the_changes_has_what_the_services_list(log: Log, from_entry: int) -> None:
    registry = Registry()
    known: dict[InstanceKey, Instance] = {}
    revision = 0
    for count, (index, entry) in enumerate(log):
        registry.apply(index, entry)
        if count < from_entry:
            continue
        found = registry.changes_since(revision)
        for change in found:
            assert isinstance(change, Change)
            assert change.revision == revision + 1
            revision = change.revision
            key = key_of(change.instance)
            assert (key in known) == (change.type != "new")
            if change.type == "delete":
                del known[key]
            else:
                known[key] = change.instance
        assert known == listed(registry)


@pytest.mark.slow
@settings(max_examples=examples(100), deadline=None)
@given(logs(), small_limits)
def test_a_bounded_ring_answers_as_the_unbounded_one_or_compacted(log: Log, limits: StateLimits) -> None:
    ample = StateLimits(
        requests_max=limits.requests_max,
        request_window_ms=limits.request_window_ms,
        evictions_max=limits.evictions_max,
    )
    bounded, unbounded = applied(log, limits), applied(log, ample)
    for revision in range(bounded.revision + 2):
        found = bounded.changes_since(revision)
        if isinstance(found, Compacted):
            assert revision < found.oldest <= bounded.revision
            assert not isinstance(bounded.changes_since(found.oldest), Compacted)
        else:
            assert list(found) == list(unbounded.changes_since(revision))


@settings(max_examples=examples(100), deadline=None)
@given(
    ttl_ms=st.integers(1, 5_000),
    steps_ms=st.lists(st.tuples(st.integers(1, 700), st.booleans()), max_size=25),
)
@example(ttl_ms=300, steps_ms=[(499, False), (1, False)])
@example(ttl_ms=300, steps_ms=[(500, True), (499, False), (1, False)])
def test_a_lease_is_never_ended_early_and_always_exactly_at_its_deadline(
    ttl_ms: int, steps_ms: list[tuple[int, bool]]
) -> None:
    replica = Replica()
    replica.register(instance(), ttl_ms=ttl_ms)
    deadline_ms = ttl_ms + LEASE_STAMP_ERROR_MS
    for step_ms, renews in steps_ms:
        replica.clock_ms += step_ms
        if renews:
            replica.propose(renew_keys(key_of(instance())))
            deadline_ms = replica.clock_ms + ttl_ms + LEASE_STAMP_ERROR_MS
        else:
            replica.step(replica.clock_ms)
        present = replica.registry.find(key_of(instance())) is not None
        assert present == (replica.clock_ms < deadline_ms)
        if not present:
            return


_HASHED = """
import hashlib, sys
from tests.support.replica import Replica, frozen_bytes, instance, register
replica = Replica()
for number in range(200):
    replica.step(number * 100)
    metadata = {str(each): "v" for each in range(number % 7)}
    replica.register(instance(f"s{number % 13}", str(number % 31), metadata=metadata), ttl_ms=4_000)
    replica.propose(register(instance()), origin=f"n{number % 5}")
print(hashlib.sha256(frozen_bytes(replica.registry)).hexdigest())
"""


@pytest.mark.slow
def test_bytes_do_not_depend_on_the_hash_seed() -> None:
    root = Path(__file__).resolve().parents[2]
    found = {
        subprocess.run(
            [sys.executable, "-c", _HASHED],
            env={"PYTHONHASHSEED": seed, "PYTHONPATH": str(root)},
            capture_output=True,
            check=True,
            cwd=root,
            timeout=60,
        ).stdout
        for seed in ("0", "1", "2")
    }
    assert len(found) == 1


@settings(max_examples=examples(100), deadline=None)
@given(logs())
def test_an_entry_that_comes_again_under_a_later_index_repeats_nothing(log: Log) -> None:
    registry = applied(log)
    while registry.unfinished:  # a lease that was held long after its deadline expires with the next entry
        registry.apply(registry.applied_index + 1, log[-1][1])
    last = registry.applied_index
    before, revision = contents(registry), registry.revision
    for offset, (_, entry) in enumerate(log, start=1):
        outcomes = registry.apply(last + offset, entry)
        assert all(outcome is None or outcome == Refused(revision, "superseded") for outcome in outcomes)
    assert contents(registry) == before
