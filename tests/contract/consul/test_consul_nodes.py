"""Consul's nodes: one verdict in every view, the reach of tokens, bounded work, and the migration from format 6."""

import asyncio

import pytest

from artemis import snapshot
from artemis.api.config.settings import HttpSettings
from artemis.catalog.commands import Register, Registration
from artemis.checks.commands import CheckResult, Report
from artemis.cluster import backup
from artemis.commands import LOG_FORMAT
from artemis.consensus.digests import MemoryScrub
from artemis.consul.model import SetMemberMeta
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from jepsen_lite.waiting import until_async
from tests.support import old_logs
from tests.support.access import Site, bearer
from tests.support.consul_agent import (
    CRITICAL,
    DB,
    SETTINGS,
    A,
    B,
    C,
    Host,
    addresses,
    listed,
    populated,
    put,
    trusting,
    view_of,
)
from tests.support.http import Api, snake_instance
from tests.support.linked_regions import World
from tests.support.loopback import LoopbackCluster
from tests.support.name_server import name_server
from tests.support.replica import instance


@pytest.fixture
def cluster():
    return LoopbackCluster("n1", "n2")


@pytest.fixture
def a(cluster):
    return Host(Api(cluster["n1"], SETTINGS), A)


def commit(cluster, command):
    return asyncio.run(cluster["n1"].propose(command, timeout_ms=1_000))


# One verdict


FAULTS = {
    "catalog": ("catalog/register", {"Node": A, "Address": A, "Check": CRITICAL}),
    "report": ("agent/check/fail/disk", None),
    "maintenance": ("agent/maintenance?enable=true", None),
}
REPAIRS = {
    "catalog": ("catalog/deregister", {"Node": A, "CheckID": "c"}),
    "report": ("agent/check/pass/disk", None),
    "maintenance": ("agent/maintenance?enable=false", None),
}


async def in_dns(node, service):
    async with name_server(node) as server:
        return [each.address for each in (await server.ask(f"{service}.service.artemis.", "A")).answer[0]]


@pytest.mark.parametrize("fault", FAULTS)
def test_a_node_that_fails_hides_its_instances_of_every_protocol(a, fault):
    api = a.api
    a.register()
    a.put("check/register", {"Name": "disk", "TTL": "1m", "Status": "passing"})
    others = [snake_instance("web", name, ip=ip, machine_name=None) for name, ip in (("here", A), ("there", B))]
    api.post("/api/registry/register", {"instances": others})
    revision = api.app.state.deps.node.registry.revision
    assert put(a, *FAULTS[fault]).status_code == 200
    a.register(ID="later")
    assert addresses(api) == [B]
    assert len(api.get("/api/discovery/prometheus").json()) == 1
    changes = api.app.state.deps.node.registry.changes_since(revision)
    assert [(each.type, each.because) for each in changes] == [("delete", "check-failed")] * 2
    assert f"node '{A}'" in api.get("/api/why?service=web&instance=here").text
    assert "Consul node: failing" in api.get("/api/history?service=web").text
    assert asyncio.run(in_dns(api.app.state.deps.node, "web")) == [B]
    assert put(a, *REPAIRS[fault]).status_code == 200
    assert addresses(api) == [A, A, B, A]


@pytest.mark.slow
def test_exports_and_failover_follow_the_verdict_of_a_node():
    with World() as world:
        eu, us = world.region("eu", consul=True), world.region("us", consul=True)

        def register(region, status):
            body = {**DB, "Check": {**CRITICAL, "Status": status}}
            assert region.send("PUT", "/v1/catalog/register", body).json() is True

        register(eu, "passing")
        register(us, "passing")
        world.link(eu, us)
        us.failover("db", "eu")
        register(us, "critical")
        world.until(lambda: us.ids("db") == ["db@eu"])
        register(eu, "warning")
        world.until(lambda: us.get("/v1/health/service/db?passing").json() == [])
        assert us.ids("db") == ["db@eu"]
        register(eu, "critical")
        world.until(lambda: us.ids("db") == us.ids("db@eu") == [])
        register(us, "passing")
        assert us.ids("db") == ["db"]


def test_a_node_that_warns_keeps_its_instances_listed(a, cluster):
    a.register()
    a.put("check/register", {"Name": "disk", "TTL": "1m", "Status": "warning"})
    assert (len(listed(a.api)), a.get("health/service/web?passing")) == (1, [])
    (record,) = cluster["n1"].registry.service("web")
    assert record.health.verdict == "warning"


def test_the_metadata_of_a_member_selects_its_node_and_services(cluster):
    api = Api(cluster["n2"], SETTINGS)
    api.post("/api/registry/register", {"instances": [snake_instance("db", machine_name="n1")]})
    paths = [
        f"/v1/{path}?node-meta=rack:7" for path in ("catalog/nodes", "health/service/db", "catalog/service/consul")
    ]
    for meta in (), (("rack", "7"),), ():
        commit(cluster, SetMemberMeta("n1", meta))
        cluster["n2"].install_snapshot(cluster["n1"])
        assert [len(api.get(path).json()) for path in paths] == [len(meta)] * 3


def test_members_run_the_checks_of_a_node(a, cluster):
    a.register(Check=None)
    a.put("check/register", {"Name": "ssh", "TCP": f"{A}:22", "Interval": "1s", "Status": "passing"})
    registry = cluster["n1"].registry
    (check,) = registry.checks.table.by_id.values()
    assert registry.subject_of(check).ip == A
    assert [each["name"] for each in a.api.get("/api/checks").json()["checks"]] == ["ssh"]
    commit(cluster, Report("n1", (CheckResult(check.id, check.step, "fail", "refused"),), alone=True))
    assert addresses(a.api) == []


@pytest.mark.slow
def test_protection_holds_nodes_that_fall_silent_together(a, cluster):
    commit(cluster, SetProtection(ProtectionSettings(leases_min=5)))
    hosts = [Host(a.api, f"10.0.1.{number}") for number in range(20)]
    for host in hosts:
        host.register(Check=None)
        host.put("check/register", {"Name": "alive", "TTL": "15s"})
        host.put("check/pass/alive")
    cluster.advance(16_000)
    assert 10 < len(addresses(a.api)) < 20


@pytest.mark.parametrize(
    ("path", "node"), [("health/service/db", "ext"), ("catalog/node/ext", "ext"), ("catalog/nodes", "empty")]
)
def test_a_query_returns_when_only_a_node_changes(path, node):
    _, host = populated()

    async def run():
        index = (await host.sending("GET", path)).headers["x-consul-index"]
        waiting = asyncio.ensure_future(host.sending("GET", f"{path}?index={index}"))
        await until_async(lambda: host.api.app.state.deps.layer.feed.subscriptions == 1)
        await host.sending("PUT", "catalog/register", {"Node": node, "Address": C, "NodeMeta": {"rack": "r7"}})
        response = await asyncio.wait_for(waiting, 10)
        assert int(response.headers["x-consul-index"]) > int(index)
        assert "r7" in response.text

    asyncio.run(run())


# Tokens


class Shared:
    """A node with the services ``shop`` and ``billing``, and a token for ``shop``."""

    def __init__(self, old_log=None):
        self.site = Site(http=HttpSettings(consul=True), cluster=old_log and old_logs.upgraded(old_log))
        self.admin, self.shop = self.site.token("admin"), self.site.token("register", "shop", "_consul-nodes")

    def put(self, token, path, body=None):
        return self.site.ask(f"/v1/{path}", body, method="PUT", address=A, **bearer(token)).status_code

    def get(self, path):
        return self.site.ask(f"/v1/{path}", method="GET", **bearer(self.admin)).json()

    def seen(self, service):
        """The address and metadata of the node of each passing instance, which other protocols must agree on."""
        rows = self.get(f"health/service/{service}?passing")
        view = self.site.node.registry.service(service)
        assert [each.instance.ip for each in (view.records if view else ())] == [row["Node"]["Address"] for row in rows]
        return [(row["Node"]["Address"], row["Node"]["Meta"].get("by")) for row in rows]


BILLING = {
    "agent": ("v1/agent/service/register", {"Name": "billing"}),
    "catalog": ("v1/catalog/register", {"Node": A, "Address": A, "Service": {"Service": "billing"}}),
    "catalog, without an update": (
        "v1/catalog/register",
        {"Node": A, "Address": A, "SkipNodeUpdate": True, "Service": {"Service": "billing"}},
    ),
    "artemis": ("api/registry/register", {"instances": [snake_instance("billing", "b", ip=A, machine_name=A)]}),
}
SHOP_WRITES = {
    "address": ("catalog/register", {"Node": A, "Address": C, "NodeMeta": {"by": "shop"}}, [(C, "shop")]),
    "catalog check": ("catalog/register", {"Node": A, "Address": A, "SkipNodeUpdate": True, "Check": CRITICAL}, []),
    "agent check": ("agent/check/register", {"Name": "disk", "TTL": "1m"}, []),
}


@pytest.mark.parametrize("billing_first", [True, False])
@pytest.mark.parametrize("billing", BILLING)
@pytest.mark.parametrize("write", SHOP_WRITES)
def test_what_a_token_writes_to_a_node_affects_only_its_services(write, billing, billing_first):
    shared, (path, body, shop_sees) = Shared(), SHOP_WRITES[write]

    def register_billing():
        path, body = BILLING[billing]
        method = "PUT" if path.startswith("v1") else "POST"
        assert shared.site.ask(f"/{path}", body, method=method, address=A, **bearer(shared.admin)).status_code == 200

    assert shared.put(shared.shop, "agent/service/register", {"Name": "shop"}) == 200
    if billing_first:
        register_billing()
    assert shared.put(shared.shop, path, body) == 200
    if not billing_first:
        register_billing()
        if (write, billing) == ("address", "catalog"):  # the later description is for all services
            shop_sees = [(A, None)]
    assert (shared.seen("shop"), shared.seen("billing")) == (shop_sees, [(A, None)])


def test_a_token_cannot_change_or_remove_what_applies_to_others():
    shared = Shared()
    shared.put(shared.admin, "agent/service/register", {"Name": "billing"})
    shared.put(shared.admin, "agent/check/register", {"Name": "disk", "TTL": "1m", "Status": "passing"})
    for path, body in (
        ("agent/check/fail/disk", None),
        ("agent/check/deregister/disk", None),
        ("catalog/deregister", {"Node": A, "CheckID": "disk"}),
        ("catalog/deregister", {"Node": A}),
    ):
        assert shared.put(shared.shop, path, body) == 403
    check = {**CRITICAL, "CheckID": "disk"}
    assert shared.put(shared.shop, "catalog/register", {"Node": A, "Address": A, "Check": check}) == 200
    assert shared.seen("billing") == [(A, None)]


def test_a_token_cannot_take_the_check_id_of_another_service():
    shared = Shared()
    assert shared.put(shared.shop, "agent/check/register", {"Name": "service:billing", "TTL": "1m"}) == 200
    assert shared.put(shared.admin, "agent/service/register", {"Name": "billing", "Check": {"TTL": "1m"}}) == 200
    assert shared.put(shared.admin, "agent/check/pass/service:billing") == 200
    assert shared.seen("billing") == [(A, None)]


def test_a_token_without_the_name_for_nodes_registers_only_on_unchanged_nodes():
    shared = Shared()
    plain, body = shared.site.token("register", "db", token_id="db"), DB
    assert shared.put(plain, "catalog/register", body) == 403
    assert shared.put(shared.shop, "catalog/register", {"Node": "ext", "Address": C}) == 200
    assert shared.put(plain, "catalog/register", body) == 200
    assert shared.put(shared.shop, "catalog/register", {"Node": "ext", "Address": B}) == 200
    assert shared.seen("db") == [(C, None)]


def test_a_check_from_format_6_keeps_its_scope_when_a_token_reports_to_it():
    shared = Shared("6-check-of-a-token")
    assert shared.put(shared.shop, "agent/check/fail/disk") == 200
    assert (shared.seen("shop"), shared.seen("billing")) == ([], [])


def test_a_check_from_format_6_keeps_its_scope_when_a_token_updates_it():
    shared = Shared("6-check-of-an-admin")
    disk = {"Node": A, "CheckID": "disk"}
    for path, body, status in (
        ("agent/check/register", {"Name": "disk", "TTL": "1m"}, "critical"),
        ("agent/check/register", {"Name": "DISK", "TTL": "2m"}, "critical"),
        ("agent/check/pass/disk", None, "passing"),
        ("catalog/register", {"Node": A, "Address": C, "Checks": [{**disk, "Status": "warning"}, CRITICAL]}, "warning"),
        ("txn", [{"Check": {"Verb": "set", "Check": {**disk, "Status": "passing"}}}], "passing"),
    ):
        assert shared.put(shared.shop, path, body) == 200
        (row,) = shared.get("health/service/billing")
        assert [each["Status"] for each in row["Checks"] if each["CheckID"] != "serfHealth"] == [status]
    assert (shared.seen("shop"), shared.seen("billing")) == ([], [(A, None)])
    assert shared.put(shared.admin, "agent/check/register", {"Name": "disk", "TTL": "1m"}) == 200
    assert shared.put(shared.shop, "agent/check/pass/disk") == 403


SHOP_DISK = {"Node": A, "CheckID": "disk", "ServiceID": "shop"}


@pytest.mark.parametrize("is_updated", [False, True])
@pytest.mark.parametrize(
    ("path", "body", "status"),
    [
        ("agent/check/deregister/disk", None, 403),
        ("catalog/deregister", {"Node": A, "CheckID": "disk"}, 403),
        ("catalog/deregister", {"Node": A}, 403),
        ("catalog/register", {"Node": A, "SkipNodeUpdate": True, "Check": SHOP_DISK}, 200),
        ("txn", [{"Check": {"Verb": "set", "Check": SHOP_DISK}}], 403),
        ("txn", [{"Check": {"Verb": "delete", "Check": {"Node": A, "CheckID": "disk"}}}], 403),
        ("txn", [{"Node": {"Verb": "delete", "Node": {"Node": A}}}], 403),
    ],
)
def test_a_token_removes_a_check_from_format_6_only_if_it_covers_the_node(path, body, status, is_updated):
    shared = Shared("6-check-of-an-admin")
    if is_updated:
        assert shared.put(shared.shop, "agent/check/register", {"Name": "disk", "TTL": "2m"}) == 200
    assert shared.put(shared.shop, path, body) == status
    assert shared.seen("billing") == []
    shared.put(shared.admin, "agent/service/deregister/billing")
    assert shared.put(shared.shop, path, body) == 200
    assert shared.site.node.registry.consul_nodes.get(A) is None


@pytest.mark.parametrize(("path", "expected"), [("register", [B]), ("deregister", [])])
def test_a_token_still_changes_and_removes_the_node_that_it_wrote_in_format_6(path, expected):
    shared = Shared("6-node-of-a-token")
    assert shared.put(shared.shop, f"catalog/{path}", {"Node": "ext", "Address": B}) == 200
    assert [each["Address"] for each in shared.get("catalog/nodes") if each["Node"] == "ext"] == expected


def test_a_shared_node_from_format_6_keeps_its_description_for_other_services():
    shared = Shared("6-shared-node")
    assert shared.put(shared.shop, "catalog/register", {"Node": "ext", "Address": B}) == 200
    assert shared.put(shared.shop, "catalog/deregister", {"Node": "ext"}) == 403
    assert (shared.seen("shop"), shared.seen("billing")) == ([(B, None)], [(C, "old")])


@pytest.mark.parametrize("path", ["node", "node-services"])
def test_the_address_of_a_token_is_not_shown_with_other_services_of_the_node(path):
    shared = Shared()
    shared.put(shared.shop, "agent/service/register", {"Name": "shop"})
    shared.put(shared.shop, "catalog/register", {"Node": A, "Address": C})
    assert shared.get(f"catalog/{path}/{A}")["Node"]["Address"] == C
    shared.put(shared.admin, "agent/service/register", {"Name": "billing"})
    assert shared.get(f"catalog/{path}/{A}")["Node"]["Address"] == A


def test_a_token_cannot_move_or_fail_the_service_of_the_members():
    shared = Shared()
    (before,) = shared.get("health/service/consul?passing")
    body = {"Node": before["Node"]["Node"], "Address": C, "Check": CRITICAL}
    assert shared.put(shared.shop, "catalog/register", body) == 200
    (after,) = shared.get("health/service/consul?passing")
    assert after["Node"]["Address"] == before["Node"]["Address"]


def views_of_the_member(shared):
    """The id, addresses and metadata of the node ``n1`` in every response that has them."""
    read = [{"Node": {"Verb": "get", "Node": {"Node": "n1"}}}]
    rows = [
        *shared.site.ask("/v1/txn", read, method="PUT", **bearer(shared.admin)).json()["Results"],
        *shared.get("health/service/consul"),
        *shared.get("health/service/shop"),
        shared.get("catalog/node/n1"),
        shared.get("catalog/node-services/n1"),
    ]
    nodes = [*shared.get("catalog/nodes"), *shared.get("catalog/service/consul"), *(row["Node"] for row in rows)]
    return {str([node[name] for name in ("ID", "Node", "Address", "TaggedAddresses", "Meta")]) for node in nodes}


@pytest.mark.parametrize("path", ["catalog/register", "txn"])
def test_a_token_that_writes_the_node_of_a_member_moves_only_its_own_service(path):
    shared = Shared()
    token = shared.site.token("register", "shop", "consul", "_consul-nodes", token_id="wide")
    before = views_of_the_member(shared)
    bodies = {
        "catalog/register": {"Node": "N1", "Address": C, "NodeMeta": {"by": "shop"}, "Service": {"Service": "shop"}},
        "txn": [
            {"Node": {"Verb": "set", "Node": {"Node": "N1", "Address": C, "Meta": {"by": "shop"}}}},
            {"Service": {"Verb": "set", "Node": "N1", "Service": {"Service": "shop"}}},
        ],
    }
    assert shared.put(token, path, bodies[path]) == 200
    assert views_of_the_member(shared) == before
    assert [row["Service"]["Address"] for row in shared.get("health/service/shop")] == [C]
    assert [record.instance.ip for record in shared.site.node.registry.service("shop")] == [C]


@pytest.mark.parametrize(("old_log", "removal"), [("6-node-of-a-member", 403), (None, 200)])
def test_a_member_keeps_the_description_that_an_admin_wrote(old_log, removal):
    shared = Shared(old_log)
    if old_log is None:
        shared.put(shared.admin, "catalog/register", {"Node": "n1", "Address": B})
    (before,) = views_of_the_member(shared)
    assert B in before
    assert shared.put(shared.shop, "catalog/register", {"Node": "n1", "Address": C}) == 200
    assert shared.put(shared.shop, "catalog/deregister", {"Node": "n1"}) == removal
    assert views_of_the_member(shared) == {before}


# Large nodes


def changes_per_entry(cluster):
    """A list that receives the number of revisions of each later entry."""
    node, counts = cluster["n1"], []
    node.on_applied(lambda _: counts.append(node.registry.revision - node.registry.revision_before_entry))
    return counts


@pytest.mark.slow
def test_a_large_node_is_removed_by_one_command_over_several_entries(a, cluster):
    commit(
        cluster, Register(tuple(Registration(instance("web", str(n), machine_name="big"), 9_000) for n in range(5_000)))
    )
    counts, proposed = changes_per_entry(cluster), len(cluster["n1"].proposed)
    assert put(a, "catalog/deregister", {"Node": "big"}).json() is True
    assert (cluster["n1"].registry.instance_count, len(cluster["n1"].proposed) - proposed) == (0, 1)
    assert max(counts) <= 300


@pytest.mark.slow
def test_a_removal_that_is_not_finished_is_not_reported_as_not_applied(a, cluster):
    commit(
        cluster, Register(tuple(Registration(instance("web", str(n), machine_name="big"), 9_000) for n in range(600)))
    )
    cluster.sweeps = False
    response = put(Host(a.api, A, x_artemis_timeout_ms="100"), "catalog/deregister", {"Node": "big"})
    assert (response.status_code, response.headers["x-artemis-outcome"]) == (503, "unknown")
    put(a, "catalog/deregister", {"Node": "big", "ServiceID": "599"})
    commit(cluster, Register((Registration(instance("web", "599", machine_name="big"), 9_000),)))
    cluster["n1"].install_snapshot(cluster["n2"])
    while cluster["n1"].registry.unfinished:
        cluster.advance(0)
    assert [each["instance_id"] for each in listed(a.api)] == ["599"]


@pytest.mark.slow
def test_a_node_is_stored_once_and_its_address_reaches_its_services_in_bounded_steps(a, cluster):
    node = {"Node": "ext", "Address": C, "NodeMeta": {f"k{number}": "v" * 500 for number in range(60)}}

    async def register():
        for number in range(300):
            body = {**node, "SkipNodeUpdate": True, "Service": {"Service": "web", "ID": str(number), "Port": 1}}
            await a.sending("PUT", "catalog/register", {**body, "NodeMeta": None} if number else body)

    asyncio.run(register())
    assert cluster["n1"].registry.size_bytes < 31_000 + 300 * 200
    counts, proposed = changes_per_entry(cluster), len(cluster["n1"].proposed)
    checks = [{"CheckID": f"c{number}"} for number in range(400)]
    assert put(a, "catalog/register", {**node, "Address": "::2", "Checks": checks}).json() is True
    records = cluster["n1"].registry.whole_service("web")
    assert {(each.instance.url, each.failing) for each in records} == {("http://[::2]:1/", True)}
    assert (len(cluster["n1"].proposed) - proposed, max(counts) <= 250) == (1, True)


# The migration


def restored(cluster):
    saved = b"".join(backup.encode(backup.Label("lab", "n1", "0.3.0", 1), cluster["n1"].registry.freeze()))
    new = LoopbackCluster()
    state = snapshot.decode(b"".join(snapshot.encode(backup.initial_state(backup.decode(saved)).state)))
    new.restore(state, 1_800_000_000_000)
    return new


@pytest.mark.slow
@pytest.mark.parametrize("source", ["log", "snapshot", "backup"])
def test_nodes_of_format_6_are_migrated_with_their_checks_and_maintenance(source):
    cluster = old_logs.replayed("6-many-nodes")
    host = Host(Api(cluster["n1"], SETTINGS), A)

    def nodes(host):
        return sorted((each["Node"], each["Address"], each["Meta"]) for each in host.get("catalog/nodes"))

    before = view_of(host), nodes(host)
    assert len(cluster["n1"].registry.whole_service("_consul-nodes")) == 153
    if source == "snapshot":
        cluster["n1"].install_snapshot(cluster["n2"])
    if source == "backup":
        cluster = restored(cluster)
        host = Host(Api(cluster["n1"], SETTINGS), A)
    counts, cluster.log_format = changes_per_entry(cluster), LOG_FORMAT
    cluster.advance(0)
    while cluster["n1"].registry.unfinished:
        assert source == "backup" or (view_of(host), nodes(host)) == before
        cluster.advance(0)

    registry = cluster["n1"].registry
    assert len({node.registry.state_digest() for node in cluster.nodes.values()}) == 1
    assert (registry.whole_service("_consul-nodes"), registry.instance_count, max(counts) <= 200) == (None, 5, True)
    assert source == "backup" or (view_of(host), nodes(host)) == before
    assert [each.name for row in registry.traffic.out_of_traffic() for each in row.operations] == ["consul-maintenance"]
    assert "_consul-nodes" not in host.api.get("/eureka/apps/delta").text.lower()
    assert addresses(host.api) == [A]
    Host(host.api, B).put("maintenance?enable=false")
    assert host.put("check/fail/disk").status_code == 200
    assert [each["ip"] for each in listed(host.api)] == [B]


def test_the_memory_scrub_reads_the_nodes_of_format_6():
    registry = old_logs.replayed("6-many-nodes")["n1"].registry
    scrub = MemoryScrub(registry)
    assert (scrub.advance(registry.record_count), scrub.finished) == (None, True)


@pytest.mark.parametrize("source", ["log", "snapshot"])
def test_a_departure_in_format_6_is_remembered_after_the_upgrade(source):
    cluster = old_logs.replayed("6-departure")
    if source == "snapshot":
        cluster["n1"].install_snapshot(cluster["n1"])
    old_logs.upgrade(cluster)
    cluster["n1"].install_snapshot(cluster["n1"])
    api = trusting(cluster, B)  # so that a host that never had the id reaches the service of B
    assert [Host(api, each).put("service/deregister/web-1").status_code for each in (A, C)] == [404, 200]


def test_a_service_that_version_0_3_converted_is_removed_when_it_dies():
    cluster = old_logs.upgraded("6-converted-check")
    a = Host(Api(cluster["n1"], SETTINGS), A)
    assert addresses(a.api) == [A]
    for ms in (16_000, SETTINGS.consul_remove_after_ms):
        cluster.advance(ms)
    assert a.get("catalog/service/web") == []
