"""Random writes of every kind, and three members that record them while they stop, lag or lose a disk."""

from collections import Counter
from hashlib import sha256
from random import Random

from artemis.access.actor import Actor
from artemis.access.tokens import DeleteToken, PutToken, Token
from artemis.catalog.commands import Register, Registration, Renew, Unregister
from artemis.checks.commands import CheckedRegistration, RegisterChecked, ReportTtl, TtlResult
from artemis.commands import Proposal
from artemis.coordination.commands import SetElection
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.part import StateLimits
from artemis.regions.commands import Confirmation, ImportBatch, PutImport, SetFailover
from artemis.traffic.edits import Begin, End, Manage
from artemis.traffic.model import Author, Target
from tests.support.checks import TTL
from tests.support.linked_node import at
from tests.support.loopback import EPOCH_MS, LoopbackCluster
from tests.support.recorded import RecordingMember
from tests.support.regions import LINK, delete, put

SERVICES = ("orders", "Users", "stock")
SHORT = StateLimits(changes_max=15)


class DisturbedMembers:
    """Call ``write`` and ``disturb`` in turn. ``steady`` and ``restarting`` miss nothing, and ``unlucky`` has gaps."""

    def __init__(self, seed, directory):
        self.random = Random(seed)
        self.cluster = LoopbackCluster("n1", limits=SHORT)
        self.steady, self.restarting, self.unlucky = (
            RecordingMember(self.cluster, directory / name, limits=SHORT) for name in ("n1", "n2", "n3")
        )
        self.seen = Counter()
        self.apply(SetProtection(ProtectionSettings(leases_min=2, share_percent=10, hold_ms=20_000)))
        self.apply(PutImport("eu", LINK))

    def apply(self, command):
        actor = self.random.choice((None, Actor("shop"), Actor("staff", "ann")))
        cluster = self.cluster
        cluster.order(Proposal("tests", 1, len(cluster.log), None, cluster.clock_ms, command, "10.9.0.1", actor))
        cluster.spread()

    def instance(self, region="lab"):
        pick = self.random.choice
        fields = {"status": pick(("up", "up", "up", "down")), "zone_id": pick("ab"), "port": pick((80, 80, 81))}
        return at(region, pick(SERVICES), pick((1, 2, 3)), **fields)

    def write(self):
        pick, who, cluster = self.random.choice, self.instance(), self.cluster
        by = Author("ann", at_ms=EPOCH_MS + cluster.clock_ms)
        targets = Target("zone", "lab", "", "a"), Target("server", "lab", name=who.ip)
        target = pick((*targets, Target("instance", "lab", who.service_id, name=who.instance_id)))
        link = cluster["n1"].registry.imports.by_name["eu"]
        remote = tuple(pick((put, put, delete))(self.instance("eu")))
        confirmed = Confirmation(cluster.clock_ms, EPOCH_MS + cluster.clock_ms)
        token = Token("shop", sha256(pick((b"a", b"b"))).digest(), pick(("read", "register")))
        commands = (
            *[Register(tuple(Registration(self.instance(), pick((9_000, 600_000))) for _ in range(pick((1, 1, 4)))))]
            * 4,
            RegisterChecked((CheckedRegistration(who, 0, (TTL,)),)),
            *[ReportTtl((TtlResult(who.key, None, pick(("passing", "passing", "warning", "failing"))),))] * 3,
            Renew(keys=tuple(self.instance().key for _ in range(9))),
            Unregister((who.key,)),
            Manage((Begin(target, "pull-out"),), by),
            *[Manage((End(target, None),), by)] * 3,
            *[ImportBatch("eu", link.step, "n1", remote, "c", 1, confirmed)] * 2,
            SetFailover("*", pick(((), ("eu",))), pick((1, 3)), by),
            pick((PutToken(token), DeleteToken("shop"))),
            SetElection("stock", pick((True, False))),
        )
        self.apply(pick(commands))
        cluster.advance(pick((0, 1, 1, 1_000, 3_000, 40_000)))

    async def disturb(self):
        roll, restarting, unlucky = self.random.random, self.restarting, self.unlucky
        self.steady.node.catch_up()
        restarting.node.catch_up()
        if roll() < 0.2:
            await self.random.choice((self.steady, restarting, unlucky)).sync()
        # A snapshot that is not ahead of the history leaves no gap.
        if roll() < 0.05 and await restarting.sync():
            restarting.save_snapshot()
        if roll() < 0.05:
            restarting.start()

        fault = self.random.choices(("none", "kill", "snapshot", "replace", "rollback"), (96, 1, 1, 0.3, 1))[0]
        if fault == "kill":
            unlucky.node.catch_up()
            unlucky.save_snapshot()
            unlucky.start()
        elif fault == "snapshot":
            unlucky.install_snapshot(self.cluster["n1"].registry)
        elif fault == "replace":
            unlucky.close()
            for path in unlucky.directory.iterdir():
                path.unlink()
            unlucky.install_snapshot(self.cluster["n1"].registry)
            unlucky.start()
        elif fault == "rollback":
            unlucky.start(records=False)
            for _ in range(30):
                self.write()
            unlucky.node.catch_up()
            unlucky.save_snapshot()
            unlucky.start()
