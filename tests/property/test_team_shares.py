"""The accounts of teams equal a recount, and a write is refused exactly if it would exceed a share.

The recount here matches prefixes one by one, and visits every record. Whether a refusal was necessary is decided by
applying the same command to a copy of the state without shares.
"""

from __future__ import annotations

from collections import Counter
from fractions import Fraction
from random import Random

import pytest
from msgspec.structs import replace

from artemis import snapshot
from artemis.catalog.commands import Condition, Quota, Register, Registration, SetQuota, Unregister
from artemis.checks import part as health
from artemis.checks.commands import CheckedRegistration, RegisterChecked, SetChecks
from artemis.checks.definitions import CheckDefinition
from artemis.commands import LOG_FORMAT
from artemis.consul import part as nodes
from artemis.consul import registrations as consul
from artemis.consul.model import DeleteNode, Description, EditNode, NodeCheck
from artemis.coordination.commands import CloseSession, OpenSession, SetCoordinationQuota, SetElection
from artemis.coordination.model import CoordinationQuota
from artemis.deduplication import RequestId
from artemis.keys.model import ApplyVerbs, DeleteKey, DeletePrefix, KeyVerb, PutKey, WriteKeys
from artemis.keys.versions import RestoreKeys, UndoKeys
from artemis.model import ForeignRegistration
from artemis.outcomes import FullShare, Overlap, Refused
from artemis.regions.commands import SetFailover
from artemis.teams import accounts
from artemis.teams.model import NO_TEAM, WHOLE, Owners, Team, first_overlap
from artemis.teams.part import EditTeams
from artemis.traffic.model import Author
from artemis.transactions import Transaction
from tests.support.regions import ImportingReplica, delete, put
from tests.support.replica import Replica, frozen_bytes, instance

SERVICES = ("shop-a", "Shop-B", "shop", "cart", "cart2", "pay", "zebra")
KEYS = ("shop/a", "shop/b", "shop/c/d", "shop0", "pay/a", "pay/b", "x", "y")
CHECKS = (
    CheckDefinition(type="ttl", ttl_ms=3_000, remove_after_ms=1_000),
    CheckDefinition(type="tcp", interval_ms=1_000),
    CheckDefinition(type="tcp", interval_ms=4_000),
)
CHECKS_MAX, PROBES_MAX = 24, 8
QUOTAS = (Quota(instances=40, bytes=3_000), Quota(instances=12, bytes=10_000), Quota(instances=100, bytes=2_000))
KEY_QUOTAS = (CoordinationQuota(keys=8, key_bytes=400), CoordinationQuota(keys=20, key_bytes=150))
SHARES = (None, 0, 100_000, 250_000, 250_000, 333_333, 500_000, WHOLE)


@pytest.fixture(autouse=True)
def small_bounds(monkeypatch):
    monkeypatch.setattr(health, "CLUSTER_CHECKS_MAX", CHECKS_MAX)
    monkeypatch.setattr(health, "CLUSTER_PROBES_PER_SECOND_MAX", PROBES_MAX)
    monkeypatch.setattr(accounts, "CACHED_SERVICES_MAX", 5)


def owners_of(teams, name, *, is_key=False):
    def owns(team):
        return name.startswith(team.keys) if is_key else name.startswith(team.services) or name in team.exact_services

    return [team.name for team in teams if owns(team)]


def recount(registry, teams=None):
    """The usage by team and quota."""
    teams = list(registry.teams.by_name.values()) if teams is None else teams
    used = Counter()

    def add(name, is_key=False, **amounts):
        (team,) = owners_of(teams, name, is_key=is_key) or [NO_TEAM]
        used.update({(team, quota): amount for quota, amount in amounts.items()})

    def add_checks(name, definitions):
        for each in filter(None, definitions):
            add(name, checks=1, probes=10**9 // each.interval_ms if each.is_probed else 0)

    for view in registry.stored_services():
        for record in view:
            if record.source == "own":
                add(record.service_id, instances=1, bytes=record.size)
                add_checks(record.service_id, registry.checks.definitions_of(record))
    for node in registry.consul_nodes.frozen():
        add("", nodes=1, bytes=node.size)
        add_checks("", [each.definition for each in node.checks])
    for entry in registry.keys.by_name.values():
        add(entry.key, is_key=True, keys=1, key_bytes=len(entry.key) + len(entry.value))
    return used


def limit_of(registry, teams, team, quota):
    share = next((each.share for each in teams if each.name == team), None)
    whole = {
        "instances": registry.quota.instances,
        "nodes": registry.quota.instances,
        "bytes": registry.quota.bytes,
        "checks": CHECKS_MAX,
        "probes": PROBES_MAX * 10**6,
        "keys": registry.sessions.quota.keys,
        "key_bytes": registry.sessions.quota.key_bytes,
    }[quota]
    return float("inf") if share is None else int(whole * Fraction(share, WHOLE))


def exceeded(registry, teams, before, after):
    """The totals that have grown, and are above their limit."""
    return [place for place in after if after[place] > max(before[place], limit_of(registry, teams, *place))]


def assert_counters(registry):
    if not registry.teams.by_name:
        assert registry.accounts is None
        return
    counted = {
        (team, quota): amount
        for team, account in registry.accounts.by_team.items()
        for quota, amount in account.used.items()
    }
    assert {place: amount for place, amount in counted.items() if amount} == +recount(registry)


def copy_of(replica):
    twin = Replica()
    twin.registry = snapshot.decode(frozen_bytes(replica.registry))
    twin.clock_ms, twin._seq = replica.clock_ms, replica._seq
    return twin


class Writer:
    """Draws commands from small pools, so that they often replace each other's data and reach the limits."""

    def __init__(self, seed):
        self.rng = Random(seed)
        self.replica = replica = ImportingReplica()
        replica.link("eu")
        replica.together(SetQuota(QUOTAS[0]), SetCoordinationQuota(KEY_QUOTAS[0]))

    def some(self, draw, most=3):
        return tuple(draw() for _ in range(self.rng.randint(1, most)))

    def instance(self):
        rng = self.rng
        return instance(rng.choice(SERVICES), rng.choice("123"), metadata={"a": "x" * rng.choice((0, 0, 7, 90, 250))})

    def checks(self):
        return tuple(self.rng.sample(CHECKS, self.rng.randint(0, 3)))

    def foreign(self):
        return self.rng.choice((None, ForeignRegistration("eureka", b"x" * self.rng.choice((1, 60)))))

    def conditions(self):
        return self.rng.choice(((), (), (Condition(0, epoch=0),), (Condition(1, epoch=0),)))

    def register(self):
        return Register(self.some(lambda: Registration(self.instance(), self.rng.choice((900, 60_000)))))

    def register_checked(self):
        return RegisterChecked(
            self.some(lambda: CheckedRegistration(self.instance(), 0, self.checks(), self.foreign()))
        )

    def unregister(self):
        return Unregister(self.some(lambda: self.instance().key))

    def set_checks(self):
        records = [record for view in self.replica.registry.stored_services() for record in view]
        if not records:
            return self.register_checked()
        record = self.rng.choice(records)
        return SetChecks(record.key, record.revision, self.checks(), self.foreign())

    def on_node(self):
        """A Consul service that has the address of its node."""
        name, node = self.rng.choice(SERVICES), consul.CatalogNode("n1", "a")
        foreign = consul.Registration(node, consul.Service("c", name, port=80)).encode()
        sent = instance(name, "c", machine_name="n1", ip="a", url="http://a:80/", port=80)
        return RegisterChecked((CheckedRegistration(sent, 0, (), foreign),))

    def node(self):
        rng = self.rng
        name, address = rng.choice(("n1", "n1", "n2", "n3", "n4")), "a" * rng.choice((1, 1, 30))
        if rng.random() < 0.2:
            return DeleteNode(name)
        checks = tuple(NodeCheck(consul.Check(rng.choice("ab")), definition=each) for each in self.checks()[:1])
        description = Description(consul.CatalogNode(name, address), address)
        return EditNode(
            name, description=description, checks=checks, dropped=tuple(rng.sample("ab", rng.randint(0, 1)))
        )

    def write_keys(self):
        rng = self.rng

        def operation():
            session = "s" if "s" in self.replica.registry.sessions.by_id and rng.random() < 0.2 else None
            stored = PutKey(rng.choice(KEYS), b"v" * rng.choice((0, 5, 40)), 0, session)
            return rng.choice((stored,) * 5 + (DeleteKey(stored.key), DeletePrefix(rng.choice(("shop", "pay/", "")))))

        return WriteKeys(self.some(operation))

    def verbs(self):
        rng = self.rng
        return ApplyVerbs(
            self.some(
                lambda: KeyVerb(rng.choice(("set", "set", "delete")), rng.choice(KEYS), b"v" * rng.randint(0, 40))
            )
        )

    def reversal(self):
        revisions = [change.revision for change in self.replica.registry.keys.changes.copy()][-4:] or [1]
        revision = self.rng.choice(revisions)
        return self.rng.choice((UndoKeys(revision, partial=True), RestoreKeys("", revision)))

    def edit_teams(self):
        rng = self.rng

        def team():
            name = rng.choice(("a", "b", "c", NO_TEAM))
            if name == NO_TEAM:
                return Team(name, share=rng.choice(SHARES))
            if name in self.replica.registry.teams.by_name and rng.random() < 0.3:
                return replace(self.replica.registry.teams.by_name[name], share=rng.choice(SHARES))
            services = tuple(rng.sample(("shop-", "shop", "cart", "p", "z"), rng.randint(0, 2)))
            exact = tuple(rng.sample(("cart", "shop", "zebra"), rng.randint(0, 1)))
            keys = tuple(rng.sample(("shop/", "shop/c/", "pay/", "x"), rng.randint(0, 2)))
            return Team(name, services, exact, keys, rng.choice(SHARES))

        return EditTeams(self.some(team, 2), tuple(rng.sample(("a", "b", "c", NO_TEAM), rng.choice((0, 0, 0, 1, 4)))))

    def write(self):
        """A command that shares apply to."""
        rng = self.rng
        steps = (self.register, self.register_checked, self.unregister, self.write_keys, self.write_keys)
        return rng.choice(
            (
                lambda: replace(self.register(), conditions=self.conditions()),
                lambda: replace(self.register_checked(), conditions=self.conditions()),
                self.unregister,
                self.set_checks,
                self.on_node,
                self.reversal,
                lambda: Transaction((), (self.node(),)),
                lambda: Transaction((), (self.set_checks(),)),
                lambda: Transaction((), (self.verbs(),)),
                lambda: Transaction((), (self.write_keys(),)),
                lambda: Transaction((), self.some(lambda: rng.choice(steps)())),
            )
        )()

    def background(self):
        """Change the state in a way that no share refuses."""
        rng, replica = self.rng, self.replica
        remote = instance(rng.choice(SERVICES), rng.choice("12"), region_id="eu")
        command = rng.choice(
            (
                Transaction((), (self.edit_teams(),)),
                Transaction((), (self.edit_teams(),)),
                Transaction((), (self.edit_teams(),)),
                SetQuota(rng.choice(QUOTAS)),
                SetCoordinationQuota(rng.choice(KEY_QUOTAS)),
                rng.choice((OpenSession("s", 2_000), CloseSession("s"))),
                replica.batch_for("eu", rng.choice((put, put, delete))(remote)),
                SetFailover("*", rng.choice((("eu",), ("eu",), ())), None, Author()),
            )
        )
        replica.propose(command)
        replica.step(replica.clock_ms + rng.choice((0, 0, 700)))


def without_shares(command):
    if not isinstance(command, Transaction) or not isinstance(command.steps[0], EditTeams):
        return command
    edit, *others = command.steps
    return Transaction((), (replace(edit, puts=tuple(replace(team, share=None) for team in edit.puts)), *others))


def teams_after(registry, command):
    teams = dict(registry.teams.by_name)
    if isinstance(command, Transaction) and isinstance(edit := command.steps[0], EditTeams):
        teams = {name: team for name, team in teams.items() if name not in edit.deletions}
        teams |= {team.name: team for team in edit.puts}
    return list(teams.values())


@pytest.mark.slow
@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("seed", range(4))
def test_a_write_is_refused_exactly_if_it_would_exceed_a_share(seed):
    writer, refused = Writer(seed), Counter()
    replica = writer.replica
    for _ in range(500):
        if writer.rng.random() < 0.25:
            writer.background()
        command = writer.write()
        if writer.rng.random() < 0.1:
            command = Transaction((), (writer.edit_teams(), writer.register_checked(), writer.write_keys()))
        registry, unlimited = replica.registry, copy_of(replica)
        teams = teams_after(registry, command)
        unlimited.propose(
            Transaction((), (EditTeams(tuple(replace(each, share=None) for each in registry.teams.by_name.values())),))
        )
        expected = unlimited.propose(without_shares(command))
        before = None if isinstance(expected, Refused) else recount(registry, teams)

        outcome = replica.propose(command)
        assert_counters(registry)
        if before is None:
            assert isinstance(outcome, Refused)
        elif too_full := exceeded(registry, teams, before, recount(unlimited.registry, teams)):
            assert isinstance(outcome, Refused), (command, too_full)
            full = outcome.reason
            assert (full.team, full.quota) in too_full
            assert full.limit == limit_of(registry, teams, full.team, full.quota)
            assert recount(registry, teams) == before
            refused[full.quota] += 1
        else:
            assert not isinstance(outcome, Refused), command
    assert len(refused) >= 5, refused


@pytest.mark.slow
@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("seed", range(3))
def test_concurrent_writes_never_exceed_a_share_and_a_snapshot_decides_alike(seed):
    writer = Writer(seed)
    replica = writer.replica
    for _ in range(150):
        writer.background()
        restored = copy_of(replica)
        assert_counters(restored.registry)
        # All commands are drawn from the same state, as by clients that do not know of each other.
        commands = [writer.write() for _ in range(6)]
        registry, before = replica.registry, recount(replica.registry)
        assert replica.together(*commands) == restored.together(*commands)
        assert exceeded(registry, list(registry.teams.by_name.values()), before, recount(registry)) == []
        assert_counters(registry)
        assert frozen_bytes(registry) == frozen_bytes(restored.registry)


def describe(node, address):
    return EditNode(node, description=Description(consul.CatalogNode(node, address), address))


def inheriting(node, address, number, service="cart"):
    """The registration of a Consul service that has the address of its node."""
    name = f"{node}-{number}"
    foreign = consul.Registration(consul.CatalogNode(node, address), consul.Service(name, service, port=80)).encode()
    sent = instance(service, name, machine_name=node, ip=address, url=f"http://{address}:80/", port=80)
    return RegisterChecked((CheckedRegistration(sent, 0, (), foreign),))


def with_nodes(count, room_bytes, log_format=LOG_FORMAT):
    """Nodes with the address ``a`` and three services each, whose team has so many bytes left."""
    replica = Replica(log_format=log_format)
    for node in range(count):
        steps = describe(f"n{node}", "a"), *(inheriting(f"n{node}", "a", number) for number in range(3))
        replica.propose(Transaction((), steps))
    used = recount(replica.registry, [team := Team("a", ("cart",), share=WHOLE // 4)])["a", "bytes"]
    replica.together(SetQuota(Quota(bytes=4 * (used + room_bytes))), Transaction((), (EditTeams((team,)),)))
    return replica


def addresses(replica):
    records = [record for view in replica.registry.stored_services() for record in view]
    return {(record.instance.machine_name, record.instance.ip) for record in records if record.foreign is not None}


def free_bytes(replica):
    return replica.registry.accounts.by_team["a"].limits["bytes"] - recount(replica.registry)["a", "bytes"]


@pytest.mark.slow
@pytest.mark.parametrize("exact_moves_max", [0, 1_000])
@pytest.mark.parametrize("work_per_entry", [10, 2_000])
@pytest.mark.parametrize("seed", range(3))
def test_many_longer_addresses_stay_within_a_share_and_all_accepted_ones_arrive(
    monkeypatch, seed, work_per_entry, exact_moves_max
):
    rng, replica = Random(seed), with_nodes(8, 2_000)
    monkeypatch.setattr(nodes, "WORK_PER_ENTRY", work_per_entry)
    monkeypatch.setattr(nodes, "EXACT_MOVES_MAX", exact_moves_max)
    accepted, refusals = {f"n{node}": "a" for node in range(8)}, 0
    for number in range(12):
        edits = [(rng.choice(list(accepted)), "b" * rng.choice((1, 20, 40, 90))) for _ in range(4)]
        commands = [Transaction((), (describe(*edit),)) for edit in edits]
        commands.append(Register((Registration(instance("cart", f"plain{number}"), 60_000),)))
        # A change of the teams counts the accounts anew.
        commands.append(Transaction((), (EditTeams((Team("b", (f"z{number}",)),)),)))
        restored = copy_of(replica)
        outcomes = replica.together(*commands)
        assert outcomes == restored.together(*commands)
        assert frozen_bytes(replica.registry) == frozen_bytes(restored.registry)
        accepted |= [edit for edit, outcome in zip(edits, outcomes, strict=False) if not isinstance(outcome, Refused)]
        refusals += sum(isinstance(outcome, Refused) for outcome in outcomes[: len(edits)])
        assert free_bytes(replica) >= 0
    for _ in range(100):
        replica.entry()
    assert 0 < refusals < 40
    assert (addresses(replica), free_bytes(replica) >= 0) == (set(accepted.items()), True)
    assert replica.registry.accounts.by_team["a"].reserved_bytes == 0


@pytest.mark.parametrize(("log_format", "accepted"), [(11, 5), (LOG_FORMAT, 2)])
def test_longer_addresses_are_accepted_while_they_fit_together(log_format, accepted):
    replica = with_nodes(5, 400, log_format)  # each node takes 3 * 61 bytes
    outcomes = replica.together(*(Transaction((), (describe(f"n{node}", "a" * 21),)) for node in range(5)))
    assert [not isinstance(outcome, Refused) for outcome in outcomes] == [node < accepted for node in range(5)]


@pytest.mark.parametrize("fits", [True, False])
def test_a_service_that_registers_with_an_outdated_address_moves_only_within_its_share(fits):
    replica = with_nodes(0, 1_000 if fits else 400)
    replica.together(Transaction((), (describe("n", "a" * 200),)), inheriting("n", "a", 1))
    assert (addresses(replica), free_bytes(replica) >= 0) == ({("n", "a" * 200 if fits else "a")}, True)


@pytest.mark.parametrize("fits", [True, False])
def test_a_transaction_pays_for_the_address_that_it_gives_to_its_own_service(fits):
    replica = with_nodes(0, 1_000 if fits else 400)
    outcome = replica.propose(Transaction((), (describe("n", "a"), inheriting("n", "a", 1), describe("n", "a" * 200))))
    assert (isinstance(outcome, Refused), addresses(replica)) == (not fits, {("n", "a" * 200)} if fits else set())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_the_counters_follow_primaries_and_the_restore_of_a_backup(seed):
    writer = Writer(seed)
    replica = writer.replica
    for number in range(300):
        writer.background()
        replica.together(writer.write(), SetElection(writer.rng.choice(SERVICES).lower(), writer.rng.random() < 0.7))
        assert_counters(replica.registry)
        if number % 50 == 49:
            teams = replica.registry.teams.by_name
            replica.registry.start_new_cluster(0)
            assert_counters(replica.registry)
            replica.registry = copy_of(replica).registry
            assert replica.registry.teams.by_name == teams


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_teams_overlap_exactly_if_some_name_has_two_owners(seed):
    rng, letters = Random(seed), "ab\0\U0010ffff"
    names = [a + b + c for a in letters for b in ("", *letters) for c in ("", *letters)]
    prefixes = [name for name in names if name[0] != letters[-1]]
    overlapping = 0
    for _ in range(200):
        teams = [Team(name, tuple(rng.sample(prefixes, 2)), tuple(rng.sample(names, 1))) for name in "xyz"]
        is_shared = any(len(owners_of(teams, name)) > 1 for name in names)
        assert (first_overlap(teams, "service") is not None) == is_shared
        outcome = Replica().propose(Transaction((), (EditTeams(tuple(teams)),)))
        assert (isinstance(outcome, Refused) and isinstance(outcome.reason, Overlap)) == is_shared
        overlapping += is_shared
        if not is_shared:
            owners = Owners(teams, "service")
            assert [[owners.team_of(name)] for name in names] == [owners_of(teams, name) or [NO_TEAM] for name in names]
    assert 20 < overlapping < 180


def test_a_cached_refusal_survives_a_snapshot():
    replica, request = Replica(), RequestId("r", b"12345678")
    replica.propose(Transaction((), (EditTeams((Team("a", ("orders",), share=0),)),)))
    outcome = replica.propose(Register((Registration(instance(), 1_000),)), request=request)
    assert outcome.reason == FullShare("a", "instances", 0, 0)
    assert copy_of(replica).registry.outcome_of(request) == outcome


@pytest.mark.parametrize("count", range(1, 7))
@pytest.mark.parametrize("stored", range(5))
def test_a_batch_of_keys_needs_room_for_all_of_them(stored, count):
    replica = Replica()
    replica.together(SetCoordinationQuota(CoordinationQuota(keys=16, key_bytes=10_000)))
    replica.propose(Transaction((), (EditTeams((Team("a", keys=("a/",), share=WHOLE // 4),)),)))
    for number in range(stored):
        replica.propose(Transaction((), (WriteKeys((PutKey(f"a/old{number}", b""),)),)))
    batch = WriteKeys(tuple(PutKey(f"a/new{number}", b"") for number in range(count)))
    outcome = replica.propose(Transaction((), (batch,)))
    fits = stored + count <= 4
    assert isinstance(outcome, Refused) != fits
    assert len(replica.registry.keys.by_name) == stored + (count if fits else 0)
