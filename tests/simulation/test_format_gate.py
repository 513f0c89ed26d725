"""A log of an older release is served only after a quorum has raised its format, and older members are refused."""

from random import Random

import pytest
from msgspec.structs import replace

from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT
from artemis.commands import LOG_FORMAT, decode_entry
from artemis.consensus.format_gate import CLOSED, FormatGate
from artemis.consensus.storage.formats import REGULAR
from tests.simulation.harness.clients import FOREVER_MS, register
from tests.simulation.harness.directed import (
    SERVICE,
    converge,
    engine_of,
    followers_of,
    leader_of,
    names_on,
    new_cluster,
    settle,
    write,
)

OLD = 8


class NoGate(FormatGate):
    """What the releases before the gate do: they serve any format, and raise it when all members read a newer one."""

    is_open = True

    def on_report(self, peer, report):
        pass

    def entry_format(self):
        return max(self.state.registry.log_format, self.digests.common_format)


class Members:
    """A cluster whose members run this version, or imitate the release with the format in ``releases``."""

    def __init__(self, seed, size=3, release=OLD, holds=None):
        self.cluster = cluster = new_cluster(seed, size)
        self.releases = dict.fromkeys(cluster.members, release)
        self.holds = holds or {}
        cluster.on_booted.append(self._imitate)
        cluster.start_all()
        settle(cluster)
        assert write(cluster, "n1", "old")
        settle(cluster)

    def _imitate(self, machine):
        name, engine = machine.name, machine.engine
        if name not in self.releases:
            return
        engine.gate.__class__ = NoGate
        digests, own_digest = engine.digests, engine.digests._own_digest
        digests.hold = self.holds.get(name, self.releases[name])

        def report():
            own = own_digest()
            hold = replace(own.hold, readable_format=self.releases[name]) if name in self.holds else None
            return replace(own, hold=hold)

        digests._own_digest = report

    def upgrade(self, *names):
        for name in names:
            self.cluster.kill(name)
            del self.releases[name]
        for name in names:
            self.cluster.start(name)

    def status(self, name):
        return engine_of(self.cluster, name).readiness.status()

    def stored_formats(self):
        """The newest format in the state or the log of each running member."""
        found = {}
        for engine in self.cluster.engines():
            log = [data[1:] for data, _, _ in engine.journal[: len(engine.journal)] if data[:1] == REGULAR]
            in_log = [decode_entry(payload).format for payload in log if payload]
            found[engine.node_id] = max([engine.state.registry.log_format, *in_log])
        return found

    def wait_until_ready(self, *names):
        is_ready = self.cluster.world.run_until_true(lambda: all(self.status(each).ready for each in names), within=15)
        assert is_ready, [self.status(name).reasons for name in names]


@pytest.mark.slow
@pytest.mark.ci_sample(6)
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("size", [3, 5])
def test_a_quorum_of_stopped_members_serves_all_acknowledged_writes(size, seed):
    rng = Random(f"{size} {seed}")
    members = Members(f"stopped {size} {seed}", size, release=rng.choice([2, 5, 6, 8, 11]))
    cluster, answers = members.cluster, {}
    # The members stop one after the other while they accept writes, so their logs end differently.
    for name in rng.sample(cluster.members, size):
        if rng.random() < 0.3:
            cluster.take_snapshot(name)
        for running in cluster.running:
            element = f"{running}-before-{name}"
            command = register(SERVICE, (element,), FOREVER_MS)
            answers[element] = []
            engine_of(cluster, running).proposals.propose(command, None, 60_000, answers[element].append)
        cluster.world.run_for(rng.choice([0.002, 0.02, 0.3]))
        cluster.power_cut(name)
    acknowledged = {"old", *(name for name, found in answers.items() if found and not isinstance(found[0], Exception))}

    quorum = rng.sample(cluster.members, size // 2 + 1)
    members.upgrade(*quorum)
    members.wait_until_ready(*quorum)
    assert set(members.stored_formats().values()) == {PREVIOUS_FORMAT}, "the newest format needs all members"
    assert write(cluster, quorum[0], "new")
    served = names_on(cluster, quorum[0])
    assert served > acknowledged

    members.upgrade(*list(members.releases))
    cluster.world.run_for(5)
    converge(cluster, *served)
    assert set(members.stored_formats().values()) == {LOG_FORMAT}


@pytest.mark.slow
def test_one_upgraded_member_serves_nothing_and_names_the_others():
    members = Members("alone")
    cluster = members.cluster
    upgraded = followers_of(cluster)[0]
    members.upgrade(upgraded)
    cluster.world.run_for(8)

    status = members.status(upgraded)
    assert not status.ready
    for name in members.releases:
        assert any(each.startswith(f"{name} is refused, because it runs a release before") for each in status.reasons)
    assert CLOSED in status.reasons
    assert not write(cluster, upgraded, "refused")
    assert write(cluster, leader_of(cluster), "later")
    cluster.world.run_for(1)
    assert "later" not in names_on(cluster, upgraded)
    assert set(members.stored_formats().values()) == {OLD}


def test_a_follower_serves_nothing_in_an_old_format():
    """The previous release keeps an old format while a member is down. Its leader confirms reads and accepts writes."""
    members = Members("follower")
    cluster = members.cluster
    leader, (upgraded, down) = leader_of(cluster), followers_of(cluster)
    cluster.kill(down)
    members.releases[leader] = PREVIOUS_FORMAT
    engine_of(cluster, leader).set_upgrade_hold(PREVIOUS_FORMAT)
    members.upgrade(upgraded)
    engine_of(cluster, upgraded).core._may_campaign = lambda: False
    assert cluster.world.run_until_true(lambda: members.status(upgraded).known_leader, within=10)
    assert write(cluster, leader_of(cluster), "later")

    assert not write(cluster, upgraded, "refused")
    assert names_on(cluster, upgraded) == {"old", "later"}
    assert not members.status(upgraded).ready


def test_a_leader_raises_the_format_only_with_a_quorum_that_reads_it():
    """It can win an election before the announcements of its voters arrive."""
    members = Members("early")
    cluster = members.cluster
    for name in cluster.members:
        cluster.kill(name)
    members.upgrade("n1")
    for name in ("n2", "n3"):
        cluster.start(name)
        engine = engine_of(cluster, name)
        engine.digests.send = lambda peer, message: None
        engine.core._may_campaign = lambda: False
    assert cluster.world.run_until_true(lambda: engine_of(cluster, "n1").core.leader_ready, within=10)
    cluster.world.run_for(3)
    assert set(members.stored_formats().values()) == {OLD}


@pytest.mark.slow
def test_an_old_member_gets_no_entry_that_it_cannot_read_until_it_is_upgraded():
    members = Members("straggler")
    cluster = members.cluster
    members.upgrade("n1", "n2")
    members.wait_until_ready("n1", "n2")
    assert write(cluster, "n1", "new")
    cluster.world.run_for(5)
    assert members.stored_formats() == {"n1": PREVIOUS_FORMAT, "n2": PREVIOUS_FORMAT, "n3": OLD}
    (warning,) = members.status("n1").warnings
    assert warning.startswith("n3 is refused")
    assert warning.endswith("upgrade that member")

    members.upgrade("n3")
    cluster.world.run_for(5)
    converge(cluster, "old", "new")
    assert set(members.stored_formats().values()) == {LOG_FORMAT}
    assert not members.status("n1").warnings


@pytest.mark.slow
def test_an_older_hold_keeps_the_format_until_it_is_removed():
    members = Members("held", release=PREVIOUS_FORMAT, holds={"n3": OLD})
    cluster = members.cluster
    members.upgrade("n1")
    cluster.world.run_for(3)
    # Now n1 and n2 are a quorum that reads the newer format, and only n1 may lead it.
    cluster.kill("n3")
    engine_of(cluster, "n2").core._may_campaign = lambda: False
    cluster.resign("n2")
    cluster.world.run_for(10)
    cluster.start("n3")
    cluster.world.run_for(5)
    assert set(members.stored_formats().values()) == {OLD}
    assert any(
        f"n3 is refused, because its upgrade_hold keeps log format {OLD}" in each
        for each in members.status("n1").reasons
    )

    del members.holds["n3"]
    engine_of(cluster, "n3").set_upgrade_hold(PREVIOUS_FORMAT)
    members.wait_until_ready("n1")
    assert write(cluster, "n1", "new")
    assert set(members.stored_formats().values()) == {PREVIOUS_FORMAT}


def test_a_new_cluster_serves_although_a_founder_stops_at_once():
    cluster = new_cluster("founder")
    cluster.start_all()
    assert cluster.world.run_until_true(lambda: all(each.bootstrap.done for each in cluster.engines()), within=10)
    cluster.kill("n3")
    assert write(cluster, "n1", "first")
    assert engine_of(cluster, "n1").state.registry.log_format == PREVIOUS_FORMAT
