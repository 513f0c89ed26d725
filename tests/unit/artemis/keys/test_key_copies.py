"""Consul's verbs skip a write that changes nothing, except on a key that the bridge has copied."""

import pytest

from artemis import snapshot
from artemis.keys.model import ApplyVerbs, DeletePrefix, KeyVerb, PutKey, WriteKeys
from artemis.transactions import Transaction
from tests.support.replica import Replica, frozen_bytes


def with_a_copy(log_format=8):
    replica = Replica(log_format=log_format)
    replica.propose(Transaction((), (WriteKeys((PutKey("a", b"1"), PutKey("_bridge/consul/1", b"{}"))),)))
    return replica


def same_write_has_effect(replica):
    before = replica.registry.keys.by_name["a"].revision
    replica.propose(Transaction((), (ApplyVerbs((KeyVerb("set", "a", b"1"),)),)))
    return replica.registry.keys.by_name["a"].revision != before


@pytest.mark.parametrize(("log_format", "effects"), [(7, [False, False]), (8, [True, False])])
def test_only_the_first_write_has_an_effect_and_only_since_format_8(log_format, effects):
    replica = with_a_copy(log_format)
    assert [same_write_has_effect(replica) for _ in effects] == effects


def test_a_key_is_a_copy_after_a_snapshot_and_none_without_its_receipt():
    replica = with_a_copy()
    replica.registry = snapshot.decode(frozen_bytes(replica.registry))
    assert same_write_has_effect(replica)
    replica = with_a_copy()
    replica.propose(Transaction((), (WriteKeys((DeletePrefix("_bridge/"),)),)))
    assert not same_write_has_effect(replica)
