"""Nodes under generated commands: what holds after the sweep, and that a snapshot at any entry changes nothing."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from artemis import snapshot
from artemis.api.common.foreign.consul import instance_of
from artemis.catalog.commands import Quota, SetQuota, Unregister
from artemis.checks.commands import CheckedRegistration, RegisterChecked
from artemis.checks.definitions import CheckDefinition
from artemis.consul import part
from artemis.consul.model import CheckReport, DeclareHost, DeleteNode, Description, EditNode, NodeCheck, ReportChecks
from artemis.consul.registrations import CatalogNode, Check, Registration, Service
from artemis.model import Instance, identity
from artemis.outcomes import Refused
from artemis.transactions import Transaction
from tests.support.replica import Replica, contents, frozen_bytes, instance, register

NAMES = st.sampled_from(["n1", "N1", "n2"])
SERVICES = st.sampled_from(["shop", "billing"])
IDS = st.sampled_from("abc")
SCOPES = st.sampled_from([(), ("shop",)])
STATUSES = st.sampled_from(["passing", "warning", "critical"])
TTL = CheckDefinition(type="ttl", name="ttl", ttl_ms=5_000)
CHECKS = st.one_of(
    STATUSES.map(lambda status: NodeCheck(Check("written", status=status))),
    STATUSES.map(lambda status: NodeCheck(Check("ttl"), definition=TTL, initial=status)),
)


def consul_service(node, service, instance_id, agent):
    registration = Registration(
        CatalogNode(node, "10.0.0.1", meta={"copy": "1"}), Service(instance_id, service), agent=agent
    )
    item = CheckedRegistration(instance_of(registration, instance_id, "lab"), 0, (TTL,), registration.encode())
    return RegisterChecked((item,))


def node_of_format_6(name, region, status, maintenance):
    checks = Check("written", status=status), Check("ttl")
    native = Registration(CatalogNode(name, "10.0.0.2"), None, checks, None, maintenance).encode()
    stand_in = Instance(region_id=region, service_id="_consul-nodes", instance_id=name, machine_name=name)
    return RegisterChecked((CheckedRegistration(stand_in, 0, (TTL,), native),))


INSTANCES = st.one_of(
    st.builds(consul_service, NAMES, SERVICES, IDS, st.sampled_from([None, "10.0.0.1"])),
    st.builds(lambda node, service, name: register(instance(service, name, machine_name=node)), NAMES, SERVICES, IDS),
    st.builds(lambda node, service, name: register(instance(service, name, ip=node)), NAMES, SERVICES, IDS),
    st.builds(lambda service, name: Unregister((identity("lab", service, name),)), SERVICES, IDS),
)
OLDER = st.builds(node_of_format_6, NAMES, st.sampled_from(["lab", "eu"]), STATUSES, st.sampled_from([None, ""]))
EDITS = st.builds(
    EditNode,
    NAMES,
    SCOPES,
    st.sampled_from([None, *(Description(CatalogNode("n", each), each) for each in ("10.0.0.3", "10.0.0.44"))]),
    checks=st.lists(CHECKS, max_size=2).map(tuple),
    dropped=st.sampled_from([(), ("ttl",), ("written",)]),
    sets_maintenance=st.booleans(),
    maintenance=st.sampled_from([None, ""]),
)
REPORTS = st.builds(CheckReport, st.integers(1, 6), st.sampled_from(["passing", "warning", "failing"]))
STEPS = st.one_of(INSTANCES, EDITS, st.builds(DeleteNode, NAMES, SCOPES), REPORTS.map(lambda one: ReportChecks((one,))))
COMMANDS = st.one_of(
    st.lists(STEPS, min_size=1, max_size=3).map(lambda steps: Transaction((), tuple(steps))),
    OLDER,  # proposed in format 6, and applied later
    st.sampled_from([300, 10**6]).map(lambda size: SetQuota(Quota(bytes=size))),
    st.just(3_000),  # milliseconds that pass
)


ON_N1 = [register(instance("shop", name, machine_name="n1")) for name in "abc"]
PASSING = EditNode("n1", checks=(NodeCheck(Check("ttl"), definition=TTL, initial="passing"),))


@pytest.mark.slow
@example(ON_N1, [Transaction((), (PASSING,)), 3_000, 3_000], 16)
@example(ON_N1, [Transaction((), (DeleteNode("n1"),))], 16)
@example([*ON_N1, node_of_format_6("n1", "lab", "critical", None)], [], 16)
@given(st.lists(INSTANCES | OLDER, max_size=6), st.lists(COMMANDS, max_size=10), st.sampled_from([16, 2_000]))
def test_instances_follow_their_nodes_on_every_member(older, commands, room):
    replica, restarting = Replica(log_format=6), Replica(log_format=6)

    def apply(command):
        restarting.registry = snapshot.decode(frozen_bytes(restarting.registry))
        for each in (replica, restarting):
            each.step(each.clock_ms + command) if isinstance(command, int) else each.propose(command)
        assert replica.registry.state_digest() == restarting.registry.state_digest()

    usual, part.WORK_PER_ENTRY = part.WORK_PER_ENTRY, room
    try:
        for command in (0, *older):
            apply(command)
        replica.log_format = restarting.log_format = 7
        for command in (*commands, 0):
            apply(command)
        while replica.registry.unfinished:
            apply(0)
    finally:
        part.WORK_PER_ENTRY = usual

    registry = replica.registry
    assert frozen_bytes(registry) == frozen_bytes(restarting.registry)
    assert registry.whole_service("_consul-nodes") is None
    records = [(view, record) for view in registry.frozen_services() for record in view]
    for view, record in records:
        node = registry.consul_nodes.get(record.instance.machine_name or record.instance.ip)
        checks = [] if node is None else node.checks
        statuses = {each.current for each in checks if not each.scope or record.service_id in each.scope}
        is_out = "critical" in statuses or (node is not None and node.maintenance is not None)
        expected = "failing" if is_out else "warning" if "warning" in statuses else None
        assert (record.health and record.health.node) == expected
        assert (record.lease_id in view.hidden) == (is_out or record.failing)

    nodes = registry.consul_nodes.frozen()
    run = [each.status for node in nodes for each in node.checks if each.definition]
    run += [status for _, record in records if record.health for status in record.health.checks]
    assert {each.id: each for each in run} == {each.id: each.status for each in registry.checks.table.by_id.values()}
    assert registry.size_bytes == sum(record.size for _, record in records) + sum(node.size for node in nodes)
    assert registry.checks.census.count(None) == restarting.registry.checks.census.count(None)


@given(st.lists(INSTANCES | EDITS, max_size=6), st.lists(STEPS, min_size=1, max_size=3), st.integers(1, 600))
def test_no_transaction_grows_past_the_quota_and_a_refused_one_changes_nothing(earlier, steps, quota):
    replica = Replica()
    replica.propose(Transaction((), tuple(earlier)))
    replica.propose(SetQuota(Quota(bytes=quota)))
    before, size = contents(replica.registry, "sessions"), replica.registry.size_bytes
    if isinstance(replica.propose(Transaction((), tuple(steps))), Refused):
        assert contents(replica.registry, "sessions") == before
    # The sweep may lengthen the address of a service that this very transaction has stored with an outdated one.
    assert replica.registry.size_bytes <= max(size, quota) + 3 * len(steps)


@given(st.lists(INSTANCES | EDITS, max_size=6), st.lists(EDITS | st.builds(DeleteNode, NAMES), max_size=3))
def test_steps_with_a_scope_change_nothing_outside_it(earlier, steps):
    def billing():
        view = registry.whole_service("billing")
        nodes = [registry.consul_nodes.get(name) for name in ("n1", "n2")]
        applying = [node and (node.description_for("billing"), node.checks_for("billing")) for node in nodes]
        return [(each.encoded, each.health) for each in view or ()], [each or (None, []) for each in applying]

    replica = Replica()
    registry = replica.registry
    replica.propose(Transaction((), tuple(step for step in earlier if not isinstance(step, EditNode))))
    replica.propose(Transaction((), tuple(step for step in earlier if isinstance(step, EditNode))))
    before = billing()
    replica.propose(Transaction((), tuple(replace(step, scope=("shop",)) for step in steps)))
    assert billing() == before


@example("n1", "shop", "a")
@given(NAMES, SERVICES, IDS)
def test_a_removal_takes_exactly_what_was_on_the_node_before_it(node, service, name):
    replica = Replica()
    later = instance(service, name, machine_name=node)
    replica.propose(Transaction((), (*ON_N1, DeleteNode("n1"), register(later))))
    assert [record.instance for view in replica.registry.frozen_services() for record in view] == [later]


HOST_ADDRESSES = st.sampled_from(["10.0.0.3", "10.0.0.44"])
DECLARATIONS = st.builds(DeclareHost, NAMES, HOST_ADDRESSES | st.none())
DESCRIPTIONS = st.builds(
    lambda name, address: EditNode(name, description=Description(CatalogNode(name, address), address)),
    NAMES,
    HOST_ADDRESSES,
)


@pytest.mark.slow
@given(st.lists(st.lists(DECLARATIONS | DESCRIPTIONS | STEPS, min_size=1, max_size=3), min_size=4, max_size=12))
def test_a_declared_node_always_has_its_address_to_itself(transactions):
    replica, restarting = Replica(), Replica()
    described = [EditNode(f"n{n}", description=Description(CatalogNode("n", "10.0.0.3"), None)) for n in (1, 2)]
    for steps in ([*described, DeclareHost("n1", "10.0.0.3")], *transactions):
        restarting.registry = snapshot.decode(frozen_bytes(restarting.registry))
        for each in (replica, restarting):
            each.propose(Transaction((), tuple(steps)))
        assert frozen_bytes(replica.registry) == frozen_bytes(restarting.registry)
        assert replica.registry.state_digest() == restarting.registry.state_digest()

        nodes = replica.registry.consul_nodes
        declared = nodes.hosts.address_by_name
        assert sorted(declared.values()) == sorted(nodes.hosts.name_by_address)
        for name, address in declared.items():
            assert nodes.get(name).listed.address == nodes.get(name).agent.address == address
            assert nodes.hosts.ever_declared(address) == restarting.registry.consul_nodes.hosts.ever_declared(address)
            assert name in nodes.hosts.ever_declared(address)
