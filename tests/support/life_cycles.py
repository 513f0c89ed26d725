"""The life of every kind of object in the state machine, from its creation to its end.

Each life cycle is a generator that yields commands and receives their outcomes. ``name`` is new for every run of it.
"""

from artemis.access.issuers import DeleteIssuer, Issuer, PutIssuer, SetIssuerKeys, SigningKey
from artemis.access.tokens import (
    DeleteToken,
    ExtendedToken,
    PrefixToken,
    PutExtendedToken,
    PutPrefixToken,
    PutToken,
    Token,
    UseTokens,
)
from artemis.apply.ownership import ObjectRef, SetEntry, SetOwner, UpdateSet
from artemis.catalog.commands import Quota, Renew, RenewGroups, SetQuota, UnregisterCrashed
from artemis.checks.commands import (
    CheckedRegistration,
    CheckResult,
    RegisterChecked,
    Report,
    ReportTtl,
    SetChecks,
    TtlResult,
)
from artemis.checks.definitions import CheckDefinition
from artemis.cluster.members import Announce
from artemis.consul.model import (
    CheckReport,
    DeclareHost,
    DeleteNode,
    Description,
    EditNode,
    NodeCheck,
    RenewService,
    ReportChecks,
    SetMemberMeta,
)
from artemis.consul.registrations import CatalogNode, Check, Registration, Service
from artemis.coordination.commands import (
    Acquire,
    CloseSession,
    Detach,
    HoldLock,
    MovePrimary,
    OpenSession,
    Release,
    Revoke,
    SetCoordinationQuota,
    SetElection,
)
from artemis.coordination.model import CheckTie, CoordinationQuota, SessionTerms
from artemis.keys.model import ApplyVerbs, DeleteKey, DeletePrefix, KeyVerb, PutKey, WriteKeys
from artemis.keys.part import ForceRelease
from artemis.keys.versions import (
    KeyVersionSettings,
    PurgeKey,
    RestoreKeys,
    RestoreUnchangedKeys,
    SetKeyVersions,
    UndoKeys,
    WriteUndoableKeys,
)
from artemis.leases.overload import ReportMissed, ReportOverload
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.model import Member, key_of
from artemis.outages.losses import DismissLosses
from artemis.regions import commands as regions
from artemis.teams.model import Team
from artemis.teams.part import EditTeams
from artemis.traffic import edits
from artemis.traffic.edits import Manage, ManageWithMinimum, SetRetention
from artemis.traffic.model import Author, GroupKey, LogBounds, RuleMemory, Target
from artemis.traffic.routes import ACTIVE, WEIGHTED
from artemis.transactions import Transaction
from tests.support.replica import instance, register, unregister

ARTEMIS = Author(operator_id="ann")
JAVA = Author(operator_id="ann", token="t")
TTL = CheckDefinition(type="ttl", name="alive", ttl_ms=60_000)


def together(*steps):
    return Transaction((), steps)


def manage(*each, by=ARTEMIS):
    return Manage(each, by)


def weigh(group, weight, rule="canary"):
    """The edits with which the commands of Artemis give a group a weight."""
    return (
        edits.PutRule(group.service_id, rule, None, ACTIVE, WEIGHTED, create_only=True),
        edits.PutGroup(group, "", None, ACTIVE, create_only=True),
        edits.PutLink(rule, group, weight),
        edits.ReleaseLink(rule, group),
    )


def settings(name, registry):
    """Every member stores these again when it starts or leads. Members keep their names."""
    yield SetRetention(LogBounds(rows=100))
    yield SetKeyVersions(KeyVersionSettings(key_versions_bytes=65_536))
    yield SetProtection(ProtectionSettings())
    yield SetQuota(Quota())
    yield SetCoordinationQuota(CoordinationQuota())
    yield Announce(Member(node_id="n1", url=f"http://{name}", region_id="lab", zone_id=name))
    yield SetMemberMeta("n1", ((name, name),))


def leases(name, registry):
    leaving, expiring = instance(name, name, zone_id=name, group_id=name), instance(f"{name}-lost", name, ip=name)
    lease_ids = (yield register(leaving, expiring)).lease_ids
    yield Renew(lease_ids)
    yield RenewGroups(lease_ids, (1, 1))
    yield ReportMissed("n1", "cpu", (("lease", lease_ids[1]),))
    yield ReportOverload("n1")
    yield unregister(leaving)
    yield DismissLosses((name,))
    crashing = instance(f"{name}-crashed", name)
    yield register(crashing)
    yield UnregisterCrashed((crashing.key,), crash="SIGABRT")


def checks(name, registry):
    checked = instance(name, name, ip="10.0.0.1")
    key = key_of(checked)
    yield RegisterChecked((CheckedRegistration(checked, 0, (CheckDefinition(type="tcp", name=name), TTL)),))
    probe = registry.checks.checks_of(registry.find(key))[0]
    yield Report("n1", (CheckResult(probe.id, 0, "fail", "status", 503),), alone=True)
    yield ReportTtl((TtlResult(key, "alive", "passing", name),))
    yield together(RenewService(key))
    yield SetChecks(key, registry.find(key).revision, (TTL,), None)
    yield unregister(checked)


def consul_nodes(name, registry):
    address = f"fd00::1{name[-3:]}:1{name[-6:-3]}"
    node, check = CatalogNode(name, address, meta={name: name}), NodeCheck(Check("alive"), definition=TTL)
    yield together(EditNode(name, description=Description(node, None), checks=(check,)), DeclareHost(name, address))
    native = Registration(node, Service(name, name), agent=address).encode()
    yield RegisterChecked((CheckedRegistration(instance(name, name, machine_name=name, ip=address), 0, (), native),))
    running_id = registry.consul_nodes.get(name).checks[0].status.id
    yield ReportChecks((CheckReport(running_id, "passing"),))
    terms = SessionTerms(node=name, ties=(CheckTie("alive", name),), releases_keys=True, lock_delay_ns=10**9)
    yield OpenSession(name, 0, terms=terms)
    yield together(ApplyVerbs((KeyVerb("lock", name, session_id=name),)))
    yield ReportChecks((CheckReport(running_id, "failing", name),))
    yield together(EditNode(name, sets_maintenance=True, maintenance=name))
    yield together(DeleteNode(name))
    yield together(ApplyVerbs((KeyVerb("delete", name),)))


def pull_outs(name, registry):
    group = GroupKey(name, "lab", name, name)
    targets = Target("instance", "lab", name, name=name), Target("zone", name, name, name), group.target
    yield manage(
        edits.PutGroup(group, "", None, ACTIVE, create_only=True), *(edits.Begin(each, name) for each in targets)
    )
    yield manage(*map(edits.End, targets))
    yield manage(
        edits.PutGroup(group, "", None, ACTIVE), edits.Begin(group.target, name), edits.Widen(group.target, name)
    )
    yield manage(edits.End(group.target.in_all_zones))
    machine, expiring = Target("server", "lab", name=name), GroupKey(name, "lab", name, "expiring")
    yield ManageWithMinimum(manage(edits.Begin(machine, name, for_ms=1_000)), machine, 1)
    yield manage(edits.PutGroup(expiring, "", None, ACTIVE), edits.Begin(expiring.target, name, for_ms=1_000))


def rules(name, registry):
    release = GroupKey("lasting", "lab", "z1", name)
    yield manage(*weigh(GroupKey(name, "lab", name, name), 1), *weigh(release, 1))
    yield manage(edits.PutMemory(name, "canary", RuleMemory(by_name=True, withdrawn=(name,))))
    yield manage(edits.DeleteRule(name, "canary"), edits.DeleteLink("canary", release))
    yield manage(edits.PutLogical(instance(f"{name}-static", name), name))
    yield manage(edits.DeleteLogical(f"{name}-static", name))


def rows_of_java(name, registry):
    group = GroupKey(name, "lab", name, name)
    yield manage(
        edits.PutGroup(group, name, name, ACTIVE),
        edits.PutTags(group, {name: name, "other": name}),
        edits.PutMembers(group, (name, "other")),
        edits.PutRule(name, name, name, ACTIVE, WEIGHTED),
        edits.PutLink(name, group, 5),
        by=JAVA,
    )
    yield manage(edits.DeleteTags(group, (name,)), edits.DeleteMembers(group, (name,)), by=JAVA)
    yield manage(edits.DeleteGroup(group), edits.DeleteRule(name, name), by=JAVA)


def tokens(name, registry):
    ids = [f"{name}-{number}" for number in range(3)]
    yield PutIssuer(Issuer(name, f"urn:{name}", (name,), "sub", None, ()))
    yield SetIssuerKeys(name, registry.issuers.by_name[name].version, (SigningKey(name, ("RS256",), "{}"),))
    yield PutToken(Token(ids[0], ids[0].encode(), "read", (name,)))
    yield PutPrefixToken(PrefixToken(ids[1], ids[1].encode(), "read", locks=(name,)))
    yield PutExtendedToken(ExtendedToken(ids[2], ids[2].encode(), "read", issuer=name, claims=(("sub", name),)))
    yield UseTokens(tuple(ids), 1)
    for each in ids:
        yield DeleteToken(each)
    yield DeleteIssuer(name)


def imports(name, registry):
    region, remote = name[-40:], instance(name, name)
    step = (yield regions.PutImport(region, regions.LinkSettings((f"http://{name}",), name))).step
    yield regions.SetFailover(name, (region,), None, ARTEMIS)
    confirmed = regions.Confirmation(registry.clock_ms, 1)
    step = (yield regions.ImportBatch(region, step, "n1", (regions.RemotePut(remote),), name, 1, confirmed)).step
    yield regions.MarkImported(region, step, (regions.RemoteMark(key_of(remote), "held"),))
    yield regions.SetFailover(name, (), None, ARTEMIS)
    yield regions.DeleteImport(region)


def locks(name, registry):
    holder, waiter = instance(name, name), f"{name}-expiring"
    yield register(holder)
    yield OpenSession(name, 10_000, name)
    yield OpenSession(waiter, 10_000, name)
    yield Acquire(name, name, instance=key_of(holder))
    yield Acquire(name, waiter, queue=True)
    yield together(WriteKeys((PutKey(name, b"", session_id=waiter),)))
    yield Detach(name, name)
    yield Release(name, name)
    yield Revoke(name)
    yield CloseSession(name)
    yield ForceRelease(name)
    for finished in (f"{name}-revoked", f"{name}-on-hold"):
        yield OpenSession(finished, 10_000, name)
        yield Acquire(finished, finished)
        yield HoldLock(finished, finished, 20_000)
    yield Revoke(f"{name}-revoked")
    yield unregister(holder)


def elections(name, registry):
    candidates = instance(name, name), instance(name, "other")
    yield register(*candidates)
    yield SetElection(name, True)
    yield MovePrimary(name)
    yield SetElection(name, False)
    yield unregister(*candidates)


def keys(name, registry):
    prefix = f"{name}/"
    first = (yield together(WriteKeys((PutKey(f"{prefix}a", b"1"), PutKey(f"{prefix}b", b"1"))))).revision
    yield together(WriteKeys((DeleteKey(f"{prefix}b"),)))
    yield RestoreKeys(prefix, first)
    second = (yield together(WriteKeys((PutKey(f"{prefix}a", b"2"),)))).revision
    yield RestoreUnchangedKeys(prefix, second, second)
    yield UndoKeys(second, prefix)
    yield PurgeKey(f"{prefix}a")
    yield together(WriteUndoableKeys((DeletePrefix(f"{prefix}a"),)))
    yield together(WriteKeys((DeletePrefix(prefix),)))


def teams_and_sets(name, registry):
    team, refs = name[-40:], (ObjectRef("key", name=name), ObjectRef("team", name=name[-40:]))
    put = EditTeams((Team(team, services=(name,), keys=(name,), share=1_000),))
    yield together(put)
    yield together(WriteKeys((PutKey(name, b""),)), SetOwner(name, refs))
    yield together(UpdateSet(f"{name}-2", (SetEntry(refs[0], "own", (("value", name),)),)))
    yield together(EditTeams(deletions=(team,)))
    yield together(
        WriteKeys((DeleteKey(name),)),
        *(UpdateSet(each, tuple(SetEntry(ref, "leave") for ref in refs)) for each in (name, f"{name}-2")),
    )


LIFE_CYCLES = (
    settings,
    leases,
    checks,
    consul_nodes,
    pull_outs,
    rules,
    rows_of_java,
    tokens,
    imports,
    locks,
    elections,
    keys,
    teams_and_sets,
)
