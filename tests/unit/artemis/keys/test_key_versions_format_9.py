"""Until an upgrade ends, versions of keys follow the rules of 0.6.0, whose members compare digests and snapshots."""

import random
from hashlib import blake2b

import pytest

from artemis.coordination.commands import OpenSession
from artemis.keys import gaps
from artemis.keys.model import DeletePrefix, PutKey, WriteKeys
from artemis.keys.versions import KeyVersionSettings, PurgeKey, SetKeyVersions, UndoKeys
from artemis.transactions import Transaction
from tests.support.replica import Replica, frozen_bytes

RECORDED = {1 << 20: "2b2b8efa25e67f83", 30_000: "9d90a2ad6b318ee9"}
"""By budget, what ``replay`` returns with release 0.6.0."""


def replay(budget):
    """Apply a log that is full of identical puts, sessions and undos. Returns a hash of all outcomes and snapshots."""
    rng, replica, result = random.Random(9), Replica(log_format=9), blake2b(digest_size=8)
    replica.propose(SetKeyVersions(KeyVersionSettings(key_versions_bytes=budget)))
    replica.propose(OpenSession("s", 1_000_000))
    for _ in range(400):
        keys, kind = rng.sample(["a/1", "a/2", "a/3", "b/1", "b/2", "b/3", "c", "d"], 2), rng.random()
        if kind < 0.3:
            command = UndoKeys(replica.registry.revision - rng.randrange(4), partial=kind < 0.1)
        elif kind < 0.32:
            command = PurgeKey(keys[0])
        else:
            puts = [PutKey(key, bytes(rng.choice([1, 900])), 0, "s" if kind > 0.95 else None) for key in keys]
            command = Transaction((), (WriteKeys((DeletePrefix(keys[0][0]),) if kind < 0.4 else tuple(puts)),))
        result.update(repr((replica.propose(command), replica.registry.state_digest())).encode())
        result.update(frozen_bytes(replica.registry) if kind > 0.9 else b"")
    return result.hexdigest()


@pytest.mark.parametrize("budget", RECORDED)
def test_a_log_of_format_9_gives_the_outcomes_digests_and_snapshots_of_its_release(budget, monkeypatch):
    monkeypatch.setattr(gaps, "GAPS_MAX", 6)
    monkeypatch.setattr(gaps, "_GROUP_SIZE", 2)
    assert replay(budget) == RECORDED[budget]
