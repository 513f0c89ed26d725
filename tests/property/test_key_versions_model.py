"""Versions of keys, compared with a record of the whole store at every revision."""

import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis import snapshot
from artemis.access.actor import Actor
from artemis.cluster import backup
from artemis.common.sorted_names import SortedNames
from artemis.coordination.commands import CloseSession, OpenSession, SetCoordinationQuota
from artemis.coordination.model import CoordinationQuota
from artemis.keys import gaps, version_table
from artemis.keys import versions as key_versions
from artemis.keys.model import ApplyVerbs, DeleteKey, DeletePrefix, KeyVerb, PutKey, WriteKeys
from artemis.keys.versions import KeyVersionSettings, PurgeKey, SetKeyVersions, UndoKeys
from artemis.outcomes import KeysReverted, Refused
from artemis.transactions import Transaction
from tests.support.backups import saved
from tests.support.http import NOW_MS
from tests.support.replica import Replica, frozen_bytes

KEYS = ["pay", "pay/a", "pay/b", "payroll/a", "shop/a", "shop/b", "shop/ü", "z"]
PREFIXES = ["", "pay", "pay/", "shop/"]
DAY_MS = 86_400_000
AMPLE = 1 << 20
QUOTA = 7


def write(*operations):
    return Transaction((), (WriteKeys(operations),))


def budget(size):
    return SetKeyVersions(KeyVersionSettings(key_versions_bytes=size))


def content(store):
    return {key: (entry.value, entry.flags, entry.session_id) for key, entry in store.items()}


class Run:
    """Two members that apply the same random log. The second keeps restarting from its snapshot."""

    def __init__(self, seed, budgets):
        self.random = random.Random(seed)
        self.budgets = budgets
        self.members = [Replica(), Replica()]
        self.stores = {0: {}}
        self.writes = {}
        """By revision: the store before it, the keys that it changed, and its time."""
        self.purged = set()
        self.follower, self.cursor = {}, 0
        self.session = "s"
        self.seen = Counter()
        self.propose(SetCoordinationQuota(CoordinationQuota(keys=QUOTA)))
        self.propose(budget(budgets[0]))

    @property
    def registry(self):
        return self.members[0].registry

    def propose(self, command):
        before = dict(self.registry.keys.by_name)
        actor = self.random.choice([None, Actor("ann"), Actor("ci", "main")])
        for member in self.members:
            member.actor, member.epoch_ms = actor, NOW_MS
        outcome, other = (member.propose(command) for member in self.members)
        assert outcome == other
        assert self.registry.state_digest() == self.members[1].registry.state_digest()

        keys, part = self.registry.keys, self.registry.key_versions
        after = self.stores[self.registry.revision] = dict(keys.by_name)
        if changed := {key for key in KEYS if before.get(key) != after.get(key)}:
            self.writes[keys.changes.newest] = before, changed, self.registry.at_ms
        for change in keys.changes.since(max(self.cursor, keys.restored_revision)):
            for each in change.writes:
                if isinstance(each, str):
                    del self.follower[each]
                else:
                    self.follower[each.key] = each
        self.cursor = self.registry.revision
        assert self.follower == after
        assert keys.names.with_prefix("") == sorted(after)
        assert part.table.size_bytes <= part.settings.key_versions_bytes
        return outcome

    def value(self):
        """Values never recur, so every put is a change. ``test_key_restore_model`` has identical puts."""
        return self.random.randbytes(self.random.choice([8, 12, 12, 900]))

    def operation(self):
        key, kind = self.random.choice(KEYS), self.random.random()
        if kind < 0.7:
            return PutKey(key, self.value(), self.random.randrange(3), self.session if kind < 0.04 else None)
        return DeleteKey(key) if kind < 0.9 else DeletePrefix(self.random.choice(PREFIXES))

    def later_writes(self, key, revision):
        return [each for each, (_, changed, _) in self.writes.items() if each > revision and key in changed]

    def is_promised(self, key, revision):
        """Whether the manual promises that what a write replaced in a key is retained."""
        before, _, at_ms = self.writes[revision]
        if key in before and (before[key].session_id or (key, before[key].revision) in self.purged):
            return False
        is_recent = self.registry.at_ms - at_ms < 7 * DAY_MS and len(self.later_writes(key, revision)) < 10
        return is_recent and self.budgets == [AMPLE]

    def transact(self):
        self.propose(write(*(self.operation() for _ in range(self.random.choice([1, 1, 2, 6])))))

    def consul(self):
        verb = self.random.choice(["set", "set", "delete", "delete-tree"])
        self.propose(Transaction((), (ApplyVerbs((KeyVerb(verb, self.random.choice(KEYS), self.value()),)),)))

    def undo(self):
        revision = self.random.choice([1, *self.writes][-self.random.choice([1, 3, 1_000]) :])
        prefix, partial = self.random.choice(["", "", *PREFIXES]), self.random.random() < 0.2
        former, changed, _ = self.writes.get(revision, ({}, set(), 0))
        selected = {key for key in changed if key.startswith(prefix)}
        now = dict(self.registry.keys.by_name)
        written = content(self.stores.get(revision, {}))
        blocked = {key for key in selected if content(now).get(key) != written.get(key)}
        blocked |= {key for key in selected if key in now and now[key].session_id}
        # A key that was written again is compared with the version of that next write.
        needed = [(key, each) for key in changed for each in [revision, *self.later_writes(key, revision)[:1]]]
        must_work = selected and not blocked and all(self.is_promised(*each) for each in needed)

        def reverting(keys):
            return content({key: it for key in KEYS if (it := (former if key in keys else now).get(key))})

        outcome = self.propose(UndoKeys(revision, prefix, partial))
        after = self.registry.keys.by_name
        if isinstance(outcome, Refused):
            self.seen[outcome.reason] += 1
            assert after == now
            assert not must_work or (outcome.reason == "key-quota" and len(reverting(selected)) > QUOTA)
            return
        self.seen["undone"] += 1
        reverted = self.writes[outcome.revision][1]
        assert reverted <= selected if partial else reverted == selected
        assert content(after) == reverting(reverted)
        assert outcome.restored + outcome.deleted == len(reverted)
        assert len(after) <= QUOTA
        assert not reverted & blocked, "a later write was overwritten"

    def read(self):
        revision = self.random.choice(list(self.stores)[-self.random.choice([10, 1_000]) :])
        for key in KEYS:
            found = self.registry.key_versions.entry_at(key, revision)
            if isinstance(found, str):
                later = self.later_writes(key, revision)
                assert self.budgets != [AMPLE] or not self.is_promised(key, later[0])
            else:
                self.seen["read"] += 1
                assert found == self.stores[revision].get(key)
                assert found is None or (key, found.revision) not in self.purged

    def purge(self):
        name, is_prefix = self.random.choice(KEYS), self.random.random() < 0.5
        self.propose(PurgeKey(name, is_prefix))
        file = saved(self.registry)
        for key in [each for each in KEYS if each.startswith(name)] if is_prefix else [name]:
            current = self.registry.keys.by_name.get(key)
            for entry in {store[key] for store in self.stores.values() if key in store} - {current}:
                self.purged.add((key, entry.revision))
                assert entry.value in (b"", current and current.value) or entry.value not in file

    def replace_session(self):
        self.propose(CloseSession(self.session))
        self.session += "s"
        self.propose(OpenSession(self.session, 1_000 * DAY_MS))

    def restart(self):
        stored = frozen_bytes(self.members[1].registry)
        assert stored == frozen_bytes(self.registry)
        self.members[1].registry = snapshot.decode(stored)

    def restore(self):
        file, revision = saved(self.registry), self.registry.revision
        for member in self.members:
            state = backup.initial_state(backup.decode(file)).state
            member.registry = snapshot.decode(b"".join(snapshot.encode(state)))
        self.configure()
        assert self.registry.key_versions.entry_at("z", revision + 1) == "restored"

    def configure(self):
        self.propose(budget(self.random.choice(self.budgets)))

    def wait(self):
        for member in self.members:
            member.clock_ms += 3 * DAY_MS
        self.configure()

    def play(self, count):
        weights = {self.transact: 30, self.consul: 8, self.undo: 25, self.read: 15, self.restart: 4, self.purge: 2}
        weights |= {self.replace_session: 3, self.restore: 1, self.configure: 2, self.wait: 2}
        for action in self.random.choices(list(weights), list(weights.values()), k=count):
            action()
        assert min(self.seen["undone"], self.seen["conflict"], self.seen["read"]) > 0


@pytest.mark.ci_sample(4)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_all_that_is_promised_can_be_read_and_undone(seed):
    Run(seed, [AMPLE]).play(400)


@pytest.mark.ci_sample(4)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_with_a_full_budget_an_undo_is_exact_or_changes_nothing_and_no_read_is_wrong(seed, monkeypatch):
    monkeypatch.setattr(key_versions, "UNDO_KEYS_MAX", 5)
    monkeypatch.setattr(gaps, "GAPS_MAX", 6)
    monkeypatch.setattr(gaps, "_GROUP_SIZE", 2)
    Run(seed, [12_000, 12_000, 30_000, 4_000, 0]).play(400)


@pytest.mark.parametrize(("noisy", "quiet"), [(Actor("batch"), Actor("pay")), (None, None)], ids=["tokens", "open"])
def test_a_writer_that_never_stops_displaces_only_its_own_versions_and_the_state_stays_flat(noisy, quiet):
    replica = Replica()
    replica.propose(budget(200_000))
    replica.actor = quiet
    replica.propose(write(PutKey("config/pay", b"1")))
    deletion = replica.propose(write(DeleteKey("config/pay"))).revision
    replica.actor = noisy
    table = replica.registry.key_versions.table
    for batch in range(60):
        replica.propose(write(*(PutKey(f"jobs/{batch}/{number}", bytes(500)) for number in range(50))))
        replica.propose(write(DeletePrefix("jobs/")))
        assert len(table.by_key) < 500
        assert len(table.gaps.by_prefix) <= gaps.GAPS_MAX
    assert table.gaps.of_prefix("config/").revision == 0 < table.gaps.of_prefix("jobs/").revision
    assert isinstance(replica.propose(UndoKeys(deletion)), KeysReverted)


def test_versions_expire_without_writes_and_turning_them_off_takes_bounded_steps(monkeypatch):
    monkeypatch.setattr(version_table, "DROPS_MAX", 2)
    replica = Replica()
    replica.epoch_ms = NOW_MS
    registry = replica.registry
    for day in range(7):
        replica.clock_ms = day * DAY_MS
        replica.propose(write(PutKey("a", b"")))
    assert registry.clock_needed
    for clock_ms, count in (7 * DAY_MS - 1, 7), (7 * DAY_MS, 6):
        replica.step(clock_ms)
        assert registry.key_versions.table.version_count == count
    replica.propose(budget(0))
    for _ in range(5):
        assert registry.unfinished
        replica.entry()
    assert (registry.key_versions.table.size_bytes, registry.unfinished, registry.clock_needed) == (0, False, False)


def test_one_entry_retains_a_bounded_number_of_large_deletions_and_all_small_writes(monkeypatch):
    monkeypatch.setattr(key_versions, "ENTRY_VERSIONS_MAX", 400)
    replica = Replica()
    for folder, count in {"a": 200, "b": 200, "c": 200, "d": 1}.items():
        replica.propose(write(*(PutKey(f"{folder}/{number}", b"") for number in range(count))))
    deletions = replica.together(*(write(DeletePrefix(folder)) for folder in "abcd"))
    undone = [isinstance(replica.propose(UndoKeys(each.revision)), KeysReverted) for each in deletions]
    assert undone == [True, True, False, True]


@pytest.mark.slow
@pytest.mark.parametrize(("count", "value_bytes"), [(20_000, 1_000), (2_000, 10_000), (50, 400_000)])
def test_a_wrong_import_of_20_mb_is_undone_newest_first_within_the_default_budget(count, value_bytes):
    replica, names = Replica(), [f"config/{number:05}" for number in range(count)]
    step = min(128, 1_000_000 // value_bytes)

    def import_all(value):
        batches = [names[start : start + step] for start in range(0, count, step)]
        return [replica.propose(write(*(PutKey(name, value) for name in batch))).revision for batch in batches]

    import_all(b"g" * value_bytes)
    for revision in reversed(import_all(b"w" * value_bytes)):
        assert isinstance(replica.propose(UndoKeys(revision)), KeysReverted)
    assert {entry.value[:1] for entry in replica.registry.keys.by_name.values()} == {b"g"}


NAMES = st.sets(st.text("ab/", min_size=1, max_size=3))


@given(NAMES, NAMES)
def test_names_are_added_and_removed_in_bulk(present, toggled):
    names = SortedNames(present)
    names.update(list(toggled - present), list(toggled & present))
    assert names.with_prefix("") == sorted(present ^ toggled)
