"""Restoring a backup of an old format gives the same state as upgrading the cluster, saving it, and restoring that."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from artemis import snapshot
from artemis.cluster import backup
from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT
from artemis.commands import LOG_FORMAT, Entry
from artemis.coordination.commands import OpenSession
from artemis.keys.model import PutKey, WriteKeys
from artemis.leases.overload import ReportOverload
from artemis.traffic.edits import Begin, Manage
from artemis.traffic.model import Author, Target
from artemis.transactions import Transaction
from tests.support import old_logs
from tests.support.backups import LABEL, saved
from tests.support.checks import TTL, CheckedReplica
from tests.support.examples import examples
from tests.support.replica import frozen_bytes, instance, register, unregister


def restored(registry, hold=None):
    state = backup.initial_state(backup.decode(saved(registry)), hold).state
    return snapshot.decode(b"".join(snapshot.encode(state)))


def assert_restore_equals_upgrade(registry, hold=None):
    direct = restored(registry, hold)
    # As after a restart, which is the only way to run a new version.
    upgraded = snapshot.decode(frozen_bytes(registry))
    entry = Entry(upgraded.clock_ms, (), hold or LOG_FORMAT, LABEL.at_ms)
    while upgraded.log_format < entry.format or upgraded.unfinished:
        upgraded.apply(upgraded.applied_index + 1, entry)
    expected = restored(upgraded, hold)
    direct.applied_index = expected.applied_index
    assert frozen_bytes(direct) == frozen_bytes(expected)
    assert direct.state_digest() == expected.state_digest()
    return direct


def act(replica, action, name):
    own = instance(name)
    commands = {
        "register": register(own, ttl_ms=600_000),
        "register briefly": register(own, ttl_ms=1_000),
        "unregister": unregister(own),
        "drain": Manage((Begin(Target("server", "", name="10.0.0.1"), name, 60_000),), Author()),
        "put": Transaction((), (WriteKeys((PutKey(name, b"v"),)),)),
        "session": OpenSession(name, 10_000, "", None),
        "overload": ReportOverload(name),
    }
    if action == "wait":
        replica.step(replica.clock_ms + 3_000)
    elif action == "check":
        if replica.log_format >= 6:
            replica.add(instance(name, "checked"), replace(TTL, initial="passing", ttl_ms=1_000))
    elif commands[action].required_format() <= replica.log_format:
        replica.propose(commands[action])


ACTIONS = ["register", "register briefly", "unregister", "drain", "put", "session", "overload", "check", "wait", "wait"]


@pytest.mark.slow
@settings(max_examples=examples(300))
@given(
    st.integers(5, PREVIOUS_FORMAT - 1),
    st.sampled_from([None, PREVIOUS_FORMAT]),
    st.lists(st.tuples(st.sampled_from(ACTIONS), st.sampled_from("abc")), max_size=15),
)
@example(8, None, [("register briefly", "a"), ("check", "b"), ("put", "c"), ("wait", "a")])
def test_a_restore_equals_an_upgrade(log_format, hold, actions):
    replica = CheckedReplica(log_format=log_format)
    replica.step(1_000)
    for action, name in actions:
        act(replica, action, name)
    assert_restore_equals_upgrade(replica.registry, hold)


@pytest.mark.parametrize("name", old_logs.NAMES)
def test_a_recorded_log_replays_as_in_its_release_and_its_restore_equals_an_upgrade(name):
    registry = old_logs.replayed(name)["n1"].registry
    assert frozen_bytes(registry) == old_logs.recording(name)["snapshot"]
    assert_restore_equals_upgrade(registry)


@pytest.mark.parametrize("log_format", range(5, LOG_FORMAT + 1))
def test_a_backup_keeps_its_lost_services(log_format):
    replica = CheckedReplica(log_format=log_format)
    replica.epoch_ms = LABEL.at_ms
    act(replica, "register briefly", "orders")
    act(replica, "wait", "")
    registry = restored(replica.registry)
    assert [loss.key.service_id for loss in registry.losses.current(LABEL.at_ms, registry)] == ["orders"]


def test_the_upgrade_of_a_backup_expires_no_lease_that_a_grace_period_has_kept():
    replica = CheckedReplica(log_format=9)
    act(replica, "register briefly", "orders")
    replica.grace_ms = 5_000
    act(replica, "wait", "")
    assert restored(replica.registry).instance_count == replica.registry.instance_count == 1
