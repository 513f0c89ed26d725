"""No wrong wall clock deletes data, or blocks its expiry."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from artemis import formats, snapshot
from artemis.cluster import backup
from artemis.commands import LOG_FORMAT
from artemis.keys.model import PutKey, WriteKeys
from artemis.outages import losses
from artemis.traffic.edits import Begin, Manage
from artemis.traffic.model import Author, Target
from artemis.transactions import Transaction
from tests.support.checks import TTL, CheckedReplica
from tests.support.http import NOW_MS
from tests.support.replica import frozen_bytes, instance, unregister

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
MONTH_MS = 30 * DAY_MS
TRANSITIONS = ["upgrade", "restore of 9", "restore of 10"]


class Member(CheckedReplica):
    def __init__(self, **arguments):
        super().__init__(**arguments)
        self.epoch_ms = NOW_MS
        self.entry()

    def wait(self, ms):
        self.step(self.clock_ms + ms)

    def write(self, name):
        self.propose(Transaction((), (WriteKeys((PutKey(name, b"v"),)),)))

    def lose(self, name):
        self.register(instance(name), ttl_ms=1_000)
        self.wait(2_000)

    def expire_check(self, name):
        self.add(instance(name, f"i{self.clock_ms}"), replace(TTL, initial="passing", ttl_ms=1_000))
        self.wait(2_000)

    def start(self, name):
        self.add(instance(name, "healthy"))

    def stop(self, name):
        self.propose(unregister(instance(name, "healthy")))

    def pull_out(self, name):
        begin = Begin(Target("instance", "lab", name, name="i1"), "pull-out", HOUR_MS)
        self.propose(Manage((begin,), Author(at_ms=self.epoch_ms + self.clock_ms)))

    def restart(self):
        self.registry = snapshot.decode(frozen_bytes(self.registry))

    def undergo(self, transition):
        if transition != "upgrade":
            self.restart()
            saved = backup.Backup(backup.Label("lab", "n1", "0.6.0", NOW_MS), self.registry, b"")
            backup.initial_state(saved)
            self.restart()
        self.log_format = LOG_FORMAT
        self.entry()

    def lost(self):
        found = self.registry.losses.current(self.epoch_ms + self.clock_ms, self.registry)
        return [loss.key for loss in found]

    def has_dropped(self):
        return self.registry.losses.has_dropped(self.epoch_ms + self.clock_ms, self.registry)

    def versions(self):
        return self.registry.key_versions.table.version_count

    def retained(self):
        rows = {name: len(list(rows)) for name, rows in self.registry.freeze().sections.items()}
        return rows, list(self.registry.key_versions.table.writes), self.lost(), self.has_dropped()


actions = st.one_of(
    st.tuples(st.sampled_from(["write", "lose", "expire_check", "start", "stop", "pull_out"]), st.sampled_from("abcd")),
    st.tuples(st.just("wait"), st.sampled_from([1, HOUR_MS // 2, HOUR_MS, 4 * DAY_MS, 7 * DAY_MS])),
)
errors_ms = st.sampled_from([0, -MONTH_MS, MONTH_MS]) | st.integers(1 - NOW_MS, NOW_MS)


@pytest.mark.slow
@given(st.lists(st.tuples(actions, errors_ms), min_size=4, max_size=25))
@example([(("write", "a"), 0), (("lose", "a"), 0), (("wait", 1), MONTH_MS), (("wait", 7 * DAY_MS), -MONTH_MS)])
@example([(("lose", "a"), MONTH_MS), (("lose", "b"), 0), (("lose", "c"), -MONTH_MS), (("wait", HOUR_MS), 0)])
def test_the_same_log_retains_the_same_data_under_any_wall_clocks(steps):
    right, wrong = Member(), Member()
    # Later formats retain losses for longer.
    by_lease_clock, by_wall_clock = Member(log_format=formats.SERVICE_AGES - 1), Member(log_format=9)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(losses, "ROWS_MAX", 2)
        for (action, argument), error_ms in steps:
            wrong.epoch_ms = NOW_MS + error_ms
            wrong.restart()
            for member in right, wrong, by_lease_clock, by_wall_clock:
                getattr(member, action)(argument)
            assert wrong.retained() == right.retained()
            assert by_lease_clock.retained()[1:] == by_wall_clock.retained()[1:], "with a right clock, they must agree"


def before(transition):
    member = Member(log_format=10 if transition == "restore of 10" else 9)
    member.wait(MONTH_MS)
    member.lose("a")
    member.write("a")
    return member


@pytest.mark.parametrize("error_ms", [-MONTH_MS, 0, MONTH_MS])
@pytest.mark.parametrize("transition", TRANSITIONS)
def test_data_outlasts_a_transition_under_a_wrong_clock_and_then_expires(transition, error_ms):
    member, restarted = before(transition), before(transition)
    restarted.restart()
    for each in member, restarted:
        each.epoch_ms += error_ms
        each.undergo(transition)
    assert frozen_bytes(restarted.registry) == frozen_bytes(member.registry)
    assert restarted.registry.state_digest() == member.registry.state_digest()

    member.epoch_ms = NOW_MS
    began_ms = member.clock_ms
    for age_ms, expected in (HOUR_MS - 1, (1, 1)), (HOUR_MS, (0, 1)), (7 * DAY_MS - 1, (0, 1)), (7 * DAY_MS, (0, 0)):
        member.step(began_ms + age_ms)
        assert (len(member.lost()), member.versions()) == expected


@pytest.mark.parametrize("transition", TRANSITIONS)
def test_a_transition_does_not_report_old_losses_anew(monkeypatch, transition):
    monkeypatch.setattr(losses, "ROWS_MAX", 2)
    member = before(transition)
    member.lose("b")
    member.lose("c")
    member.start("d")
    member.expire_check("d")
    assert (len(member.lost()), member.has_dropped()) == (1, True)
    member.epoch_ms += HOUR_MS  # the lease clock of a backup or of an idle cluster does not run
    member.undergo(transition)
    member.wait(1_000)
    member.stop("d")
    assert (member.lost(), member.has_dropped()) == ([], False)


def test_a_loss_keeps_the_lease_clock_running_until_it_expires():
    member = Member()
    member.lose("a")
    assert member.registry.clock_needed
    member.wait(HOUR_MS + 1)  # the service's age is kept for a whole hour
    assert not member.registry.clock_needed
