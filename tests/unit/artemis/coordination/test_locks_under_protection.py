"""A holder that dies while its instance is held loses its lock at the same time as one that dies alone."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from artemis import snapshot
from artemis.checks.commands import CheckResult, Report
from artemis.checks.definitions import CheckDefinition
from artemis.consul.model import CheckReport, EditNode, NodeCheck, ReportChecks
from artemis.consul.registrations import CatalogNode, Check, Registration, Service
from artemis.coordination.commands import Acquire, MovePrimary, OpenSession, Release, SetElection
from artemis.coordination.model import CheckTie, SessionTerms
from artemis.leases.overload import ReportOverload
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.outcomes import Refused
from artemis.transactions import Transaction
from tests.support.checks import CheckedReplica
from tests.support.replica import frozen_bytes, instance, renew_keys

KINDS = ["lease", "http", "tcp", "grpc", "ttl", "node-http", "node-ttl"]
FLEET = [instance("orders", f"i{number}", machine_name=f"m{number}") for number in range(5)]
HOLDER, SUCCESSOR, *OTHERS = FLEET
EVERYTHING = {"session", "lock", "primary"}


class Fleet(CheckedReplica):
    """``HOLDER`` has a Consul session, a lock and the role of primary. All depend on its lease or on one check."""

    def __init__(self, kind, election="cluster", ttl_ms=2_000, **arguments):
        super().__init__(**arguments)
        self.kind = kind
        self.check_ids = {}
        self.propose(SetProtection(ProtectionSettings(leases_min=2)))
        for who in FLEET:
            self._register(who, ttl_ms)
        tie = CheckTie("alive", "m0", None if kind.startswith("node-") else HOLDER.key)
        self.propose(OpenSession("consul", 0, terms=SessionTerms(node="m0", ties=(tie,))))
        self.lock = "cron" if election == "cluster" else "primary/orders"
        self.propose(SetElection("orders", election == "cluster"))
        for who in HOLDER, SUCCESSOR:
            self.together(OpenSession(who.instance_id, 600_000), Acquire(self.lock, who.instance_id, instance=who.key))
        self.run(1, [])

    def _register(self, who, ttl_ms):
        definition = CheckDefinition(
            type=self.kind.removeprefix("node-"), name="alive", initial="passing", ttl_ms=ttl_ms
        )
        service = Service(who.instance_id, "orders")
        foreign = Registration(CatalogNode(who.machine_name, ""), service, (Check("alive", status="passing"),)).encode()
        if self.kind == "lease":
            self.add(who, ttl_ms=ttl_ms, foreign=foreign)
        elif self.kind.startswith("node-"):
            self.add(who)
            check = NodeCheck(Check("alive"), definition=definition, initial="passing")
            self.propose(Transaction((), (EditNode(who.machine_name, checks=(check,)),)))
        else:
            self.add(who, definition, foreign=foreign)
        self.check_ids[who.key] = max(self.registry.checks.table.by_id, default=0)

    def run(self, seconds, dead, *, is_overloaded=False, blind_member=None):
        for _ in range(seconds):
            self.step(self.clock_ms + 1_000)
            if is_overloaded:
                self.propose(ReportOverload("n2"))
            for who in FLEET:
                check_id = self.check_ids[who.key]
                if not self.kind.endswith(("lease", "ttl")):
                    for member in "n1", "n2":
                        found = ("fail", "timeout") if who in dead or member == blind_member else ("pass",)
                        step = self.registry.checks.table.by_id[check_id].step
                        self.propose(Report(member, (CheckResult(check_id, step, *found),)))
                elif who in dead:
                    continue
                elif self.kind == "lease":
                    self.propose(renew_keys(who.key))
                else:
                    self.propose(ReportChecks((CheckReport(check_id, "passing", ""),)))

    def owned(self):
        """What ``HOLDER`` still has."""
        has = {
            "session": "consul" in self.registry.sessions.by_id,
            "lock": self.registry.locks.find(self.lock, "i0").state == "held",
            "primary": self.registry.primaries.elections["orders"].primary == HOLDER.key,
        }
        return {name for name in has if has[name]}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@settings(max_examples=8)
@given(
    election=st.sampled_from(["cluster", "lock"]),
    ttl_ms=st.integers(1_000, 3_000),
    others=st.integers(0, 3),
    is_overloaded=st.booleans(),
    grace_ms=st.integers(0, 1_500),
)
@example(election="cluster", ttl_ms=2_000, others=3, is_overloaded=False, grace_ms=0)
@example(election="lock", ttl_ms=2_000, others=0, is_overloaded=True, grace_ms=0)
def test_a_holder_loses_everything_as_when_it_dies_alone(kind, election, ttl_ms, others, is_overloaded, grace_ms):
    alone, crowd, restarted = (Fleet(kind, election, ttl_ms) for _ in range(3))
    alone.grace_ms = crowd.grace_ms = restarted.grace_ms = grace_ms
    for second in range(7):
        dead = [HOLDER] if second else []  # the others die first, and use up the allowance of protection
        restarted.registry = snapshot.decode(frozen_bytes(restarted.registry))
        alone.run(1, dead)
        for each in crowd, restarted:
            each.run(1, dead + OTHERS[:others], is_overloaded=is_overloaded)
        assert crowd.owned() == alone.owned()
    assert restarted.registry == crowd.registry
    assert not crowd.owned()
    assert "i0" not in alone.listed()
    if others:
        assert "i0" in crowd.listed()


@pytest.mark.parametrize("kind", KINDS)
def test_a_living_holder_keeps_everything_although_one_prober_reaches_nobody(kind):
    fleet = Fleet(kind)
    fleet.run(6, FLEET[1:], is_overloaded=True, blind_member="n1")
    assert fleet.registry.protected_scope is not None
    assert fleet.owned() == EVERYTHING


@pytest.mark.sample(7)
@pytest.mark.parametrize("successor", ["returns", "arrives"])
@pytest.mark.parametrize("election", ["cluster", "lock"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_held_holder_keeps_its_lock_and_role_until_a_waiter_can_take_over(kind, election, successor):
    fleet = Fleet(kind, election)
    if successor == "arrives":
        fleet.propose(Release(fleet.lock, "i1"))
    fleet.run(1, OTHERS)
    fleet.run(1, FLEET[1:])
    fleet.run(4, FLEET)
    assert fleet.owned() == {"lock", "primary"}
    fleet.run(1, [HOLDER, *OTHERS])
    if successor == "arrives":
        assert "lock" in fleet.owned()
        fleet.propose(Acquire(fleet.lock, "i1", instance=SUCCESSOR.key))
    assert not fleet.owned()


@pytest.mark.parametrize("kind", KINDS)
def test_a_held_waiter_comes_last(kind):
    fleet = Fleet(kind, "lock")
    alive = OTHERS[-1]
    fleet.together(OpenSession("i4", 600_000), Acquire(fleet.lock, "i4", instance=alive.key))
    fleet.run(1, OTHERS[:-1])
    fleet.run(4, FLEET[1:-1])
    assert isinstance(fleet.propose(MovePrimary("orders", "i1")), Refused)
    fleet.propose(Release(fleet.lock, "i0"))
    assert fleet.registry.primaries.elections["orders"].primary == alive.key
    fleet.propose(Release(fleet.lock, "i4"))
    assert fleet.registry.primaries.elections["orders"].primary == SUCCESSOR.key


@pytest.mark.sample(3)
@pytest.mark.parametrize("first", [[HOLDER], [SUCCESSOR], [HOLDER, SUCCESSOR]], ids=["holder", "waiter", "both"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_service_whose_instances_are_all_held_has_a_primary(kind, first):
    fleet = Fleet(kind, "lock")
    fleet.run(1, OTHERS)
    fleet.run(1, first + OTHERS)
    fleet.run(4, FLEET)
    if "lock" not in fleet.owned():  # as a campaign does when it is revoked
        fleet.together(Release(fleet.lock, "i0"), Acquire(fleet.lock, "i0", instance=HOLDER.key))
    assert fleet.registry.primaries.elections["orders"].primary is not None


@pytest.mark.parametrize(("kind", "log_format"), [("lease", 10), ("http", 9)])
def test_each_live_waiter_revokes_one_held_holder_of_a_semaphore(kind, log_format):
    fleet = Fleet(kind, log_format=log_format)
    for who in HOLDER, SUCCESSOR:
        fleet.propose(Acquire("pool", who.instance_id, limit=2, instance=who.key))
    fleet.run(1, OTHERS)
    fleet.run(4, FLEET)
    for waiters in range(4):
        fleet.run(1, FLEET)
        holders = fleet.registry.locks.by_name["pool"].holders.values()
        assert [claim.state for claim in holders].count("held") == max(0, 2 - waiters)
        fleet.together(OpenSession(f"w{waiters}", 600_000), Acquire("pool", f"w{waiters}", limit=2))


@pytest.mark.parametrize(
    ("kind", "kept"),
    [("lease", {"session", "lock"}), ("http", {"session", "lock"}), ("ttl", {"lock"}), ("node-http", EVERYTHING)],
)
def test_format_8_holds_locks_until_the_upgrade_is_complete(kind, kept):
    fleet = Fleet(kind, log_format=8)
    fleet.run(1, OTHERS)
    fleet.run(4, [HOLDER, *OTHERS])
    assert fleet.owned() == kept
    fleet.log_format = 9
    fleet.entry()
    assert not fleet.owned()
