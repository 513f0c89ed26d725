"""A cluster does not wear out: objects come and go under ever new names, and the state and its work level off."""

import gc
import sys
from random import Random
from statistics import fmean
from types import FunctionType, ModuleType
from typing import get_args

import pytest

from artemis import formats, snapshot
from artemis.access import tokens
from artemis.apply import ownership
from artemis.catalog import tombstones
from artemis.catalog.commands import Register
from artemis.checks import table as checks
from artemis.commands import COMMANDS
from artemis.consul import index
from artemis.deduplication import RequestId
from artemis.keys import gaps
from artemis.keys import tombstones as key_tombstones
from artemis.leases import queues
from artemis.outages import dismissals, interruptions, lifetimes, losses
from artemis.outcomes import Aborted, Refused, Shortfall
from artemis.part import StateLimits
from artemis.teams import accounts
from artemis.traffic import part as management
from artemis.traffic import retention
from artemis.traffic.edits import Edit, Manage
from artemis.transactions import STEPS, Transaction
from tests.support import life_cycles
from tests.support.replica import Replica, frozen_bytes
from tests.support.work import bytecodes

NAME_LENGTH = 100
WARM_UP, MEASURED = 100, 150
"""Numbers of cycles. Every bounded history is full after the first."""
LOWERED = (
    (management, "SIZE_BYTES_MAX", 32_000),
    (retention, "EXPENDABLE_BYTES_MAX", 8_000),
    (tombstones, "ROWS_MAX", 20),
    (tokens, "REVOKED_MAX", 20),
    (key_tombstones, "TOMBSTONES_MAX", 20),
    (gaps, "GAPS_MAX", 64),
    (queues, "_STALE_ITEMS_MAX", 8),
    (index, "DEPARTURES_MAX", 20),
    (losses, "ROWS_MAX", 20),
    (interruptions, "BYTES_MAX", 20 * interruptions.ROW_BYTES_MIN),
    (lifetimes, "BYTES_MAX", 20 * lifetimes.ROW_BYTES_MIN),
    (dismissals, "BYTES_MAX", 20 * dismissals.ROW_BYTES_MIN),
    (checks, "JOURNAL_MAX", 20),
    (ownership, "_RECENT_SETS_MAX", 20),
    (accounts, "CACHED_SERVICES_MAX", 20),
)


@pytest.fixture(autouse=True)
def lowered_bounds(monkeypatch):
    for module, name, value in LOWERED:
        monkeypatch.setattr(module, name, value)


class Cluster:
    def __init__(self, seed, kinds=life_cycles.LIFE_CYCLES, **options):
        self.rng, self.kinds = Random(seed), kinds
        self.replica = Replica(StateLimits(changes_max=50, requests_max=50), **options)
        self.used = set()

    def name(self):
        return "n" + self.rng.randbytes(NAME_LENGTH // 2).hex()[1:]

    def cycle(self):
        """Run every life cycle once, interleaved, and let what is left expire."""
        replica = self.replica
        running = {kind(self.name(), replica.registry): None for kind in self.kinds}
        while running:
            life = self.rng.choice(list(running))
            try:
                command = life.send(running[life])
            except StopIteration:
                del running[life]
                continue
            self.note(command)
            # The versions of keys are evicted by writer. With one writer the oldest go, so the latest can be undone.
            replica.address = self.name() if isinstance(command, Register) else "writer"
            running[life] = replica.propose(command, request=RequestId(self.name(), b"12345678"))
            assert not isinstance(running[life], Refused | Aborted | Shortfall), command
        for _ in range(4):
            replica.step(replica.clock_ms + 60_000)

    def note(self, command):
        self.used.add(type(command))
        if isinstance(command, Transaction | Manage):
            for each in command.steps if isinstance(command, Transaction) else command.edits:
                self.note(each)

    def run(self, cycles):
        for _ in range(cycles):
            self.cycle()

    def measure(self):
        """The work of a cycle, the bytes of the snapshot, and the objects in memory. Histories shrink in steps, so
        these are means."""
        registry = self.replica.registry
        samples = [(bytecodes(self.cycle), len(frozen_bytes(registry)), objects(registry)) for _ in range(8)]
        return map(fmean, zip(*samples, strict=True))


def objects(registry):
    """Count the references within the state, including its indexes, which a snapshot omits."""
    seen, pending, count = set(), [registry], 0
    while pending:
        each = pending.pop()
        count += 1
        if id(each) not in seen and not isinstance(each, type | ModuleType | FunctionType):
            seen.add(id(each))
            pending += gc.get_referents(each)
    return count


def test_every_command_is_in_a_life_cycle():
    cluster = Cluster(0)
    cluster.cycle()
    missing = {*COMMANDS, *STEPS, *get_args(Edit)} - cluster.used
    assert not missing, "add these to tests/support/life_cycles.py"


@pytest.mark.slow
@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("seed", range(5))
def test_the_snapshot_the_memory_and_the_work_level_off(seed):
    cluster = Cluster(seed)
    cluster.run(WARM_UP)
    work, size, count = cluster.measure()
    cluster.run(MEASURED)
    later_work, later_size, later_count = cluster.measure()
    # One name or one object that every cycle leaves behind would exceed these. Larger numbers take a few more bytes.
    assert later_size - size < MEASURED * NAME_LENGTH / 2
    assert later_count - count < MEASURED
    assert later_work < work * 1.05

    registry = cluster.replica.registry
    assert snapshot.decode(frozen_bytes(registry)).state_digest() == registry.state_digest()


@pytest.mark.slow
@pytest.mark.parametrize("kind", [life_cycles.rules, life_cycles.pull_outs])
def test_the_measurements_show_the_wear_of_earlier_formats(kind, monkeypatch):
    monkeypatch.setattr(management, "SIZE_BYTES_MAX", sys.maxsize)
    cluster = Cluster(0, (life_cycles.settings, kind), log_format=formats.FORGETTING - 1)
    cluster.run(WARM_UP)
    _, size, count = cluster.measure()
    cluster.run(MEASURED)
    _, later_size, later_count = cluster.measure()
    assert later_size - size > MEASURED * NAME_LENGTH
    assert later_count - count > MEASURED
