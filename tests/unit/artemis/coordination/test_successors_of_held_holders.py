"""A held holder yields only to a waiter that passes the test which it failed."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from artemis import snapshot
from artemis.checks.commands import CheckResult, Report
from artemis.checks.definitions import CheckDefinition
from artemis.consul.model import CheckReport, EditNode, NodeCheck, ReportChecks
from artemis.consul.registrations import Check
from artemis.coordination.commands import Acquire, MovePrimary, OpenSession, Release, SetElection
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.outcomes import Refused
from artemis.transactions import Transaction
from tests.support.checks import CheckedReplica
from tests.support.replica import frozen_bytes, instance, renew_keys

CHECKS = ["http", "ttl", "node-http", "node-ttl"]
KINDS = ["lease", *CHECKS]
PRIMARY = "primary/orders"
TTL_MS = 1_000
HOLD_MS = 10_000

waiters = st.tuples(st.sampled_from(KINDS), st.sampled_from(["passing", "pending", "held", "unregistered"]))


def key(name):
    return instance("orders", name).key


class Service(CheckedReplica):
    """Instances with at most one check each. Protection holds every silent one."""

    def __init__(self, **arguments):
        super().__init__(**arguments)
        self.check_ids = {}
        self.renewing = []
        self.responding = []
        self.propose(SetProtection(ProtectionSettings(leases_min=1, share_percent=1, hold_ms=HOLD_MS)))

    def start(self, name, kind, condition, ttl_ms=TTL_MS, status="up"):
        """Register an instance that is in ``condition`` after the next ``run``."""
        if condition == "unregistered":
            return
        who = instance("orders", name, machine_name=name, status=status)
        if (kind, condition) != ("lease", "held"):
            self.renewing.append(name)
        if kind == "lease":
            self.add(who, ttl_ms=ttl_ms)
            return
        definition = CheckDefinition(type=kind.removeprefix("node-"), name="alive", ttl_ms=TTL_MS)
        if kind.startswith("node-"):
            self.add(who, ttl_ms=ttl_ms)
            self.propose(Transaction((), (EditNode(name, checks=(NodeCheck(Check("alive"), definition=definition),)),)))
        else:
            self.add(who, definition, ttl_ms=ttl_ms)
        self.check_ids[name] = max(self.registry.checks.table.by_id)
        if condition != "pending":
            self._observe(name, responds=True)
        if condition == "passing":
            self.responding.append(name)

    def _observe(self, name, *, responds):
        check = self.registry.checks.table.by_id[self.check_ids[name]]
        if check.definition.is_probed:
            found = ("pass",) if responds else ("fail", "timeout")
            self.propose(Report("n1", (CheckResult(check.id, check.step, *found),), alone=True))
        elif responds:
            self.propose(ReportChecks((CheckReport(check.id, "passing", ""),)))

    def run(self, seconds=2):
        for _ in range(seconds):
            self.clock_ms += 1_000
            self.propose(renew_keys(*map(key, self.renewing)))
            for name in self.check_ids:
                self._observe(name, responds=name in self.responding)

    def silence(self, name):
        (self.responding if name in self.check_ids else self.renewing).remove(name)

    def claim(self, name, lock=PRIMARY, ttl_ms=600_000, **fields):
        self.together(OpenSession(name, ttl_ms), Acquire(lock, name, **{"instance": key(name), **fields}))

    def holders(self, lock=PRIMARY, state="held"):
        return [name for name, claim in self.registry.locks.by_name[lock].holders.items() if claim.state == state]

    def primary(self):
        primary = self.registry.primaries.elections["orders"].primary
        return primary and primary.instance_id


def with_standby(kind, session_ttl_ms=600_000, **arguments):
    """Two copies of ``artemis run --primary`` whose checks get no response."""
    service = Service(**arguments)
    service.start("a", kind, "held")
    service.start("b", kind, "pending", status="starting")
    service.claim("a", standby=True, ttl_ms=session_ttl_ms)
    service.claim("b", standby=True)
    service.run()
    return service


@pytest.mark.parametrize("kind", CHECKS)
def test_a_primary_stays_until_its_standby_passes(kind):
    service = with_standby(kind)
    assert (service.primary(), service.listed()) == ("a", ["a"])
    service.responding.append("b")
    service.run(1)
    assert service.holders(state="revoked") == ["a"]


@pytest.mark.parametrize("event", ["session expires", "lease is held", "hold ends", "move"])
@pytest.mark.parametrize("kind", CHECKS)
def test_a_standby_that_does_not_pass_still_succeeds_a_dead_or_moved_primary(kind, event):
    service = with_standby(kind, 3_000 if event == "session expires" else 600_000)
    if event == "lease is held":
        service.renewing.remove("a")
    elif event == "move":
        service.propose(MovePrimary("orders", None))
    service.run(HOLD_MS // 1_000 if event == "hold ends" else 2)
    assert "a" not in service.holders()
    service.propose(Release(PRIMARY, "a"))
    assert service.holders() == ["b"]


@pytest.mark.parametrize("kind", CHECKS)
def test_format_9_deposes_a_primary_for_any_standby(kind):
    assert with_standby(kind, log_format=9).holders(state="revoked") == ["a"]


@pytest.mark.parametrize("kind", KINDS)
def test_a_waiter_without_an_instance_passes_no_check(kind):
    service = Service()
    service.start("a", kind, "held")
    service.claim("a", "cron")
    service.claim("b", "cron", instance=None)
    service.run()
    assert service.holders("cron") == ([] if kind == "lease" else ["a"])


def passes(failed, kind, condition, *, despite):
    """Whether a waiter can succeed. ``despite``: the conditions of its check in which its lease counts."""
    if failed != "lease":
        return (kind, condition) == (failed, "passing")
    return condition in (("passing", "pending") if kind == "lease" else ("passing", *despite))


@given(st.sampled_from(KINDS), st.integers(1, 3), st.lists(waiters, max_size=6), st.booleans())
@example("http", 3, [("http", "pending"), ("http", "passing"), ("lease", "passing"), ("http", "passing")], True)
def test_places_go_only_to_waiters_that_pass_the_failed_test(failed, limit, queue, standby):
    service = Service()
    holders = [f"h{number}" for number in range(limit)]
    named = {f"w{number}": waiter for number, waiter in enumerate(queue)}
    for name, (kind, condition) in (dict.fromkeys(holders, (failed, "passing")) | named).items():
        service.start(name, kind, condition, status="starting" if standby and name in named else "up")
        service.claim(name, "pool", limit=limit, standby=standby)
    service.run()
    for name in holders:
        service.silence(name)
    service.run()

    service.registry = snapshot.decode(frozen_bytes(service.registry))
    for name in service.holders("pool", "revoked"):
        service.propose(Release("pool", name))
    despite = ("pending", "held") if standby else ()
    successors = [name for name, waiter in named.items() if passes(failed, *waiter, despite=despite)][:limit]
    assert service.holders("pool") == holders[len(successors) :] + successors


@given(st.sampled_from(KINDS), st.lists(waiters, max_size=5))
@example("http", [("lease", "passing"), ("http", "passing")])
@example("lease", [("lease", "held"), ("http", "held")])
def test_a_chosen_primary_yields_only_to_an_instance_that_passes_the_failed_test(failed, others):
    service = Service()
    service.start("a", failed, "passing")
    service.propose(SetElection("orders", True))
    named = {f"w{number}": other for number, other in enumerate(others)}
    for name, other in named.items():
        service.start(name, *other)
    service.run()
    service.silence("a")
    service.run()

    successors = [name for name, other in named.items() if passes(failed, *other, despite=["held"])]
    assert service.primary() == min(successors, key=lambda name: named[name][1] == "held", default="a")
    assert isinstance(service.propose(MovePrimary("orders", "a")), Refused) == bool(successors)


def test_a_chosen_primary_without_a_lease_is_replaced_after_the_ttl_of_its_check():
    service = Service()
    service.start("a", "ttl", "held", ttl_ms=0)
    service.start("b", "lease", "passing")
    service.propose(SetElection("orders", True))
    service.run()
    assert (service.primary(), service.listed()) == ("b", ["a", "b"])


def test_format_9_keeps_a_dead_chosen_primary_while_probes_are_blocked():
    service = Service(log_format=9)
    service.start("a", "lease", "passing")
    service.start("b", "http", "held")
    service.propose(SetElection("orders", True))
    service.run()
    service.silence("a")
    service.run()
    assert service.primary() == "a"
    service.log_format = 10
    service.entry()
    assert service.primary() == "b"


def test_a_successor_whose_probe_had_not_failed_yet_stays_listed_as_the_primary():
    service = Service()
    for name in "a", "b":
        service.start(name, "http", "held")
        service.claim(name)
    service.run()
    service.together(Release(PRIMARY, "a"), Acquire(PRIMARY, "a", instance=key("a")))
    service.run()
    assert (service.primary(), service.listed()) == ("b", ["a", "b"])
