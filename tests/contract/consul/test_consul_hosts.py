"""Declared hosts: a host's agent registrations belong to the node that an operator has named."""

import asyncio
import json
import shlex
from itertools import permutations

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from artemis import formats, snapshot
from artemis.api.programs.cli import api_client, tools
from artemis.api.protocols.admin import hosts as routes
from artemis.api.protocols.dns.consul_names import ConsulNames
from artemis.api.service.consul import declarations
from artemis.client.testing import registry
from artemis.cluster import backup
from tests.support.access import Site, bearer
from tests.support.consul_agent import PROXY, SETTINGS, WEB, A, B, Host, addresses, put
from tests.support.examples import examples
from tests.support.http import Api, pull_out, snake_instance
from tests.support.loopback import LoopbackCluster
from tests.support.name_server import name_server

NAME, RACK = "db-host-1", {"rack": "r7", "powerFeed": "a"}
DISK = {"Name": "disk", "TTL": "1m", "Status": "passing"}


@pytest.fixture
def cluster():
    return LoopbackCluster("n1", "n2", url="http://10.0.9.1:808{0[1]}")


@pytest.fixture
def a(cluster):
    return Host(Api(cluster["n1"], SETTINGS), A)


def declare(host, status=200, **fields):
    response = host.api.post("/api/hosts/declare", {"name": NAME, "address": A, "metadata": RACK, **fields})
    assert response.status_code == status, response.text
    return response.json()


def undeclare(host, name=NAME):
    assert host.api.post("/api/hosts/undeclare", {"name": name}).status_code == 200


def nodes_of(host, query=""):
    return {row["Service"]["ID"]: row["Node"]["Node"] for row in host.get(f"health/service/web{query}")}


def node_names(host):
    return {node["Node"] for node in host.get("catalog/nodes")} - {"n1", "n2"}


def session(host, **fields):
    response = put(host, "session/create", fields)
    assert response.status_code == 200, response.text
    return response.json()["ID"]


def test_the_services_of_a_declared_host_have_its_name_and_metadata_in_filters_and_dns(a, cluster):
    assert declare(a)["host"] == {"name": NAME, "address": A, "metadata": RACK, "unmoved": 0}
    a.register()
    Host(a.api, B).register(ID="other")
    assert nodes_of(a) == {"web-1": NAME, "other": B}
    assert nodes_of(a, "?node-meta=rack:r7") == nodes_of(a, '?filter=Node.Meta.rack=="r7"') == {"web-1": NAME}
    assert list(a.get(f"catalog/node/{NAME}")["Services"]) == ["web-1"]
    assert [check["CheckID"] for check in a.get(f"health/node/{NAME}")] == ["serfHealth", "service:web-1"]
    assert node_names(a) == {NAME, B}
    described = Host(Api(cluster["n2"], SETTINGS), A).get("agent/self")
    assert (described["Config"]["NodeName"], described["Member"]["Addr"], described["Meta"]["rack"]) == (NAME, A, "r7")
    assert described["Config"]["NodeID"] == a.get(f"catalog/node/{NAME}")["Node"]["ID"] != ""

    async def resolve():
        async with name_server(cluster["n1"], consul=ConsulNames(cluster["n1"], lambda: False)) as server:
            return await server.records(f"{NAME}.node.artemis.")

    assert asyncio.run(resolve()) == [A]


def test_a_catalog_node_captures_nothing_until_it_is_declared(a):
    written = {"Node": NAME, "Address": A, "NodeMeta": {"rack": "r1"}, "TaggedAddresses": {"wan": "10.1.0.1"}}
    put(a, "catalog/register", written)
    a.register()
    assert nodes_of(a) == {"web-1": A}
    declare(a, address=None, metadata=None)
    a.register()
    (row,) = a.get("health/service/web")
    assert [row["Node"][name] for name in ("Node", "Meta", "TaggedAddresses")] == [
        NAME,
        {"rack": "r1", "consul-network-segment": ""},
        {"wan": "10.1.0.1"},
    ]


@pytest.mark.slow
def test_a_service_moves_at_its_next_registration_with_its_id_checks_maintenance_and_sessions(a):
    Host(a.api, B).register()  # takes the plain instance id
    a.register()
    a.put("check/register", {"Name": "more", "ServiceID": "web-1", "TTL": "1m", "Status": "warning"})
    earlier = session(a, ServiceChecks=[{"ID": "service:web-1"}])
    put(a, f"kv/lock?acquire={earlier}")
    assert declare(a)["host"]["unmoved"] == 1
    # The client has its new name from agent/self, or remembers its former one.
    sessions = [earlier, *(session(a, Node=name, Checks=["serfHealth", "more"]) for name in (NAME, A, "n1"))]
    assert a.put("check/pass/service:web-1").status_code == 200
    assert a.get(f"catalog/node/{NAME}")["Services"] == {}

    def instance_ids():
        return [each["instance_id"] for each in a.api.get("/api/instances?service=web").json()["instances"]]

    before = instance_ids()
    a.put("service/maintenance/web-1?enable=true")
    assert "warning" not in a.register(Check={"TTL": "15s"}).headers
    statuses = {check["CheckID"]: check["Status"] for check in a.get(f"health/node/{NAME}")}
    assert statuses == {
        **dict.fromkeys(("serfHealth", "service:web-1"), "passing"),
        "more": "warning",
        "_service_maintenance:web-1": "critical",
    }
    assert instance_ids() == before == ["web-1", f"web-1@{A}"]
    assert all(a.get(f"session/info/{each}") for each in sessions)
    assert a.get("kv/lock")[0]["Session"] == earlier
    assert a.api.get("/api/hosts").json()["hosts"][0]["unmoved"] == 0
    assert node_names(a) == {NAME, B}
    session(a, Node=A, Checks=["more"])

    a.put("check/fail/service:web-1")
    assert a.get(f"session/info/{earlier}") == []


@pytest.mark.parametrize(("before", "after"), list(permutations([A, NAME, "renamed"], 2)))
def test_a_pull_out_outlasts_a_restart_across_a_change_of_the_declaration(a, before, after):
    Host(a.api, B).register()
    if before != A:
        declare(a, name=before)
    a.register()
    pull_out(a.api, "web", f"web-1@{before}")
    a.put("service/deregister/web-1")
    if before != A:
        undeclare(a, before)
    if after != A:
        declare(a, name=after)
    a.register()
    assert nodes_of(a)["web-1"] in (B, after)
    assert addresses(a.api) == [B]


def test_a_session_keeps_the_node_check_on_which_it_depends(a, cluster):
    a.register()
    a.put("check/register", DISK)
    holder = session(a, NodeChecks=["disk"])
    declare(a)
    a.register(Check=None)
    a.put("check/register", DISK)
    for _ in range(4):
        cluster.advance(50_000)
        a.put("check/pass/disk")
    assert a.get(f"session/info/{holder}")
    a.put("check/fail/disk")
    assert a.get(f"session/info/{holder}") == []
    a.register()
    assert node_names(a) == {NAME}


@pytest.mark.parametrize("order", list(permutations(["native", "declare", "register", "maintenance"])))
def test_maintenance_mode_still_covers_the_instances_of_other_protocols_at_the_address(a, order):
    native = {"instances": [snake_instance("web", "native", ip=A, machine_name=None)]}
    steps = {
        "native": lambda: a.api.post("/api/registry/register", native),
        "declare": lambda: declare(a),
        "register": a.register,
        "maintenance": lambda: a.put("maintenance?enable=true"),
    }
    for name in order:
        steps[name]()
    assert addresses(a.api) == []
    a.put("maintenance?enable=false")
    assert addresses(a.api) == [A, A]


REMOVALS = {
    "agent": lambda _node: ("agent/check/deregister/disk", None),
    "catalog": lambda node: ("catalog/deregister", {"Node": node, "CheckID": "disk"}),
    "at the address": lambda _node: ("catalog/deregister", {"Node": A, "CheckID": "disk"}),
    "transaction": lambda node: ("txn", [{"Check": {"Verb": "delete", "Check": {"Node": node, "CheckID": "disk"}}}]),
}
CALLS = st.one_of(
    st.tuples(st.just("declare"), st.sampled_from(["one", "two"])),
    st.tuples(st.sampled_from(["register", "register", "deregister"]), st.sampled_from("xy")),
    st.tuples(st.just("maintenance"), st.booleans()),
    st.tuples(st.just("report"), st.sampled_from(["pass", "fail"])),
    st.tuples(st.just("drop-check"), st.sampled_from(list(REMOVALS))),
    st.tuples(st.sampled_from(["undeclare", "add-check", "native", "end-maintenance", "remove-node"]), st.none()),
)
HIDDEN_ON_A_FORMER_NODE = [("register", "x"), ("add-check", None), ("declare", "one"), ("report", "fail")]


@pytest.mark.slow
@settings(max_examples=examples(150))
@given(st.lists(CALLS, min_size=6, max_size=16))
@example([*HIDDEN_ON_A_FORMER_NODE, ("drop-check", "catalog")])
@example([*HIDDEN_ON_A_FORMER_NODE, ("drop-check", "transaction")])
@example([*HIDDEN_ON_A_FORMER_NODE, ("register", "x"), ("native", None), ("drop-check", "at the address")])
@example([*HIDDEN_ON_A_FORMER_NODE, ("register", "x"), ("undeclare", None), ("remove-node", None)])
@example([("register", "x"), ("declare", "one"), ("maintenance", True), ("end-maintenance", None)])
def test_whatever_node_an_instance_is_on_it_follows_the_checks_and_maintenance_mode_of_its_host(calls):
    cluster = LoopbackCluster("n1", "n2")
    a = Host(Api(cluster["n1"], SETTINGS), A)
    current, services, check, in_maintenance = A, {}, None, False
    for call, value in calls:
        if call in ("declare", "undeclare") and current != A:
            undeclare(a, current)
            current = A
        if call == "declare":
            current = declare(a, name=value)["host"]["name"]
        elif call == "register":
            a.register(ID=value).raise_for_status()
            services[value] = current
        elif call == "native":
            register_native(a)
            services["native"] = A
        elif call == "deregister":
            assert a.put(f"service/deregister/{value}").is_success == bool(services.pop(value, None))
        elif call == "maintenance":
            a.put(f"maintenance?enable={value}").raise_for_status()
            in_maintenance = value
        elif call == "end-maintenance":
            assert a.api.post("/api/hosts/end-maintenance", {"name": A}).is_success == in_maintenance
            in_maintenance = False
        elif call == "add-check":
            a.put("check/register", DISK).raise_for_status()
            check = check or "pass"
        elif call == "drop-check":
            assert put(a, *REMOVALS[value](current)).is_success == bool(check or value != "agent")
            check = None
        elif call == "report":
            assert a.put(f"check/{value}/disk").is_success == bool(check)
            check = check and value
        elif call == "remove-node":
            is_removed = current == A and not in_maintenance
            assert put(a, "catalog/deregister", {"Node": current}).is_success == is_removed
            if is_removed:
                services, check = {name: node for name, node in services.items() if node != A}, None

        assert nodes_of(a) == services
        assert len(addresses(a.api)) == (0 if in_maintenance or check == "fail" else len(services))
        own = {"disk": check, "_node_maintenance": in_maintenance}
        assert a.get("agent/checks").keys() & own.keys() == {name for name in own if own[name]}

    if services.pop("native", None):
        put(a, "catalog/deregister", {"Node": A, "ServiceID": "native"}).raise_for_status()
    # Once every service has moved, nothing is left on the former nodes.
    a.put("maintenance?enable=false")
    for name in (*services, "z"):
        a.register(ID=name)
    assert {row["Node"] for row in a.get("health/state/any") if row["CheckID"] != "serfHealth"} == {current}
    assert cluster["n1"].registry.state_digest() == cluster["n2"].registry.state_digest()


@pytest.mark.parametrize("taken", [{"Service": "db", "ID": "web-1"}, {"Service": "db", "ID": "db"}])
def test_a_service_whose_id_is_taken_on_the_declared_node_stays_where_it_is(a, taken):
    a.register()
    declare(a)
    check = {"CheckID": "service:web-1" if taken["ID"] == "db" else "c", "ServiceID": taken["ID"]}
    put(a, "catalog/register", {"Node": NAME, "SkipNodeUpdate": True, "Service": taken, "Check": check})
    assert "stays on its former node" in a.register(Port=81).headers["warning"]
    assert (nodes_of(a), len(a.get("health/service/db"))) == ({"web-1": A}, 1)
    put(a, "catalog/deregister", {"Node": NAME, "ServiceID": taken["ID"]})
    assert "warning" not in a.register().headers
    assert nodes_of(a) == {"web-1": NAME}


@pytest.mark.parametrize(
    ("fields", "status", "cause"),
    [
        ({"name": "second"}, 409, "already the host 'db-host-1'"),
        ({"name": "second", "address": f"::ffff:{A}"}, 409, "already the host"),
        ({"name": "x", "address": "10.0.9.1"}, 409, "belongs to the member n1"),
        ({"name": "N2", "address": B}, 409, "is a member"),
        ({"name": "x", "address": PROXY}, 400, "consul_trusted_proxies"),
        ({"name": "x", "address": "127.0.0.1"}, 400, "every member"),
        ({"name": "x", "address": "db.example"}, 400, "must be the IP address"),
        ({"name": "x", "address": "0.0.0.0"}, 400, "must be the IP address"),
        ({"name": "x", "address": "255.255.255.255"}, 400, "must be the IP address"),
        ({"name": "x ", "address": B}, 400, "white space"),
        ({"name": "x", "address": B, "metadata": {"": "x"}}, 400, "must not be blank"),
        ({"name": "x", "address": None}, 400, "address: is required"),
        ({"name": "10.0.0.77", "address": B}, 400, "is the name of the host with that address"),
        ({"name": " ", "address": B}, 400, "must not be blank"),
        ({"name": "x", "address": B, "metadata": {"large": "x" * 70_000}}, 400, "quota_instance_bytes"),
    ],
)
def test_a_declaration_that_would_be_ambiguous_is_refused_and_changes_nothing(a, cluster, fields, status, cause):
    declare(a)
    revision = cluster["n1"].registry.revision
    assert cause in declare(a, status, **fields)["message"]
    assert cluster["n1"].registry.revision == revision


def test_only_a_declaration_changes_the_address_of_a_declared_node(a):
    declare(a)
    a.register()
    as_verb = [{"Node": {"Verb": "set", "Node": {"Node": NAME, "Address": B}}}]
    for path, body in ("catalog/register", {"Node": NAME.upper(), "Address": B}), ("txn", as_verb):
        response = put(a, path, body)
        assert (response.is_success, "declared host" in response.text) == (False, True)
    declare(a, metadata={"rack": "r8"})
    assert nodes_of(a, "?node-meta=rack:r8") == {"web-1": NAME}

    assert "former_address" not in declare(a, metadata=None)
    assert declare(a, address=B, metadata=None)["former_address"] == A
    Host(a.api, B).register()
    a.register(ID="left")
    assert (nodes_of(a, "?node-meta=rack:r8"), addresses(a.api)) == ({"web-1": NAME}, [B, A])


@pytest.mark.parametrize("meta", [None, {"rack": "mine"}])
@pytest.mark.parametrize("way", ["node", "node with a service", "transaction"])
@pytest.mark.parametrize("is_declared", [True, False])
def test_declared_metadata_changes_only_by_declaration(a, is_declared, way, meta):
    declare(a)
    a.register()
    before = a.get(f"catalog/node/{NAME}")["Node"]
    if not is_declared:
        undeclare(a)
    if way == "transaction":
        response = put(a, "txn", [{"Node": {"Verb": "set", "Node": {"Node": NAME, "Address": A, "Meta": meta}}}])
        assert response.json()["Results"][0]["Node"]["Meta"] == (RACK if is_declared else meta or {})
    else:
        service = {"Service": "tooz"} if way == "node with a service" else None
        response = put(a, "catalog/register", {"Node": NAME, "Address": A, "NodeMeta": meta, "Service": service})
        assert response.is_success
        assert ("host declare" in response.headers.get("warning", "")) == (is_declared and meta is not None)
    assert (a.get(f"catalog/node/{NAME}")["Node"] == before) == is_declared
    assert nodes_of(a, "?node-meta=rack:r7") == ({"web-1": NAME} if is_declared else {})


@pytest.mark.parametrize("was_declared", [False, True])
@pytest.mark.parametrize("path", ["catalog/register", "catalog/deregister"])
def test_a_catalog_write_does_not_undo_a_declaration_that_overtakes_it(a, cluster, monkeypatch, path, was_declared):
    put(a, "catalog/register", {"Node": NAME, "Address": A})
    if was_declared:
        declare(a, metadata={"rack": "earlier"})
    node, other = cluster["n1"], Api(cluster["n2"], SETTINGS)
    declaration = json.dumps({"name": NAME, "address": A, "metadata": RACK}).encode()

    async def propose_after_a_declaration(command, **options):
        monkeypatch.undo()
        headers = {"content-type": "application/json"}
        (await other.sending("POST", "/api/hosts/declare", content=declaration, headers=headers)).raise_for_status()
        return await node.propose(command, **options)

    monkeypatch.setattr(node, "propose", propose_after_a_declaration)
    tagged = {"TaggedAddresses": {"wan": B}} if path == "catalog/register" else {}
    response = put(a, path, {"Node": NAME, "Address": A, **tagged})
    assert response.status_code == (200 if tagged else 409)
    (host,) = a.api.get("/api/hosts").json()["hosts"]
    assert host["metadata"] == ({"rack": "earlier"} if was_declared and not tagged else RACK)


@pytest.mark.parametrize("way", ["deregister", "transaction"])
@pytest.mark.parametrize("in_maintenance", [True, False])
@pytest.mark.parametrize("is_declared", [True, False])
def test_a_node_that_is_declared_or_in_maintenance_is_removed_only_after_that_has_ended(
    a, is_declared, in_maintenance, way
):
    if is_declared:
        declare(a)
    a.register()
    a.put(f"maintenance?enable={in_maintenance}")
    name, script = NAME if is_declared else A, Host(a.api, B)

    def remove():
        if way == "transaction":
            return put(script, "txn", [{"Node": {"Verb": "delete", "Node": {"Node": name}}}])
        return put(script, "catalog/deregister", {"Node": name, "ServiceID": ""})

    if is_declared or in_maintenance:
        response = remove()
        assert response.status_code == 409
        assert all(f"artemis host {verb} {name}" in response.text for verb in ("undeclare", "end-maintenance"))
        by_check = put(script, "catalog/deregister", {"Node": name, "CheckID": "_node_maintenance"})
        assert by_check.status_code == (409 if in_maintenance else 200)
        assert (nodes_of(a), addresses(a.api)) == ({"web-1": name}, [] if in_maintenance else [A])
    ended = a.api.post("/api/hosts/end-maintenance", {"name": name})
    assert (ended.status_code, addresses(a.api)) == (200 if in_maintenance else 404, [A])
    if is_declared:
        undeclare(a)
    assert remove().status_code == 200
    assert nodes_of(a) == {}


def register_native(host, name="native"):
    instance = snake_instance("web", name, ip=A, machine_name=None)
    return host.api.post("/api/registry/register", {"instances": [instance]}).raise_for_status()


@pytest.mark.slow
@pytest.mark.parametrize("writer", ["agent", "catalog"])
def test_a_failing_check_of_a_declared_host_hides_an_instance_of_another_protocol_that_registers_later(
    a, cluster, writer
):
    def report(status):
        if writer == "agent":
            a.put("check/update/disk", {"Status": status}).raise_for_status()
        else:
            body = {"Node": NAME, "SkipNodeUpdate": True, "Check": {"Name": "disk", "Status": status}}
            put(a, "catalog/register", body).raise_for_status()

    declare(a)
    if writer == "agent":
        a.put("check/register", DISK)
    report("critical")
    assert "hidden" in register_native(a).headers["warning"]
    assert addresses(a.api) == []
    (row,) = a.get("health/service/web")
    assert [check["CheckID"] for check in row["Checks"] if check["Status"] == "critical"] == ["disk"]
    findings = a.api.get("/api/status/report").json()["findings"]
    (message,) = [each["message"] for each in findings if each["code"] == "node-hides-instances"]
    assert f"'{NAME}' has the critical check 'disk', which hides 1 instance" in message

    cluster["n1"].install_snapshot(cluster["n2"])
    register_native(a, "after-a-restart")
    assert addresses(a.api) == []
    report("passing")
    assert addresses(a.api) == [A, A]
    report("critical")
    assert addresses(a.api) == []
    assert cluster["n1"].registry.state_digest() == cluster["n2"].registry.state_digest()
    declare(a, address=B)
    assert addresses(a.api) == [A, A]


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_check_that_failed_before_the_upgrade_covers_the_address_once_that_is_finalized(is_restarted):
    cluster = LoopbackCluster("n1", "n2", log_format=formats.HOST_COVERS_ADDRESS - 1)
    a = Host(Api(cluster["n1"], SETTINGS), A)
    declare(a)
    a.put("check/register", DISK | {"Status": "critical"})
    register_native(a)
    if is_restarted:
        cluster["n1"].install_snapshot(cluster["n2"])
    index = asyncio.run(a.sending("GET", "health/service/web")).headers["x-consul-index"]
    assert addresses(a.api) == [A]
    cluster.log_format += 1
    cluster.advance(1)
    assert addresses(a.api) == []
    assert asyncio.run(a.sending("GET", "health/service/web")).headers["x-consul-index"] != index
    assert cluster["n1"].registry.state_digest() == cluster["n2"].registry.state_digest()


@pytest.mark.parametrize(("spelled", "address"), [("[FD00:0::2]", "fd00::2"), (f"::ffff:{A}", A), (A, A)])
def test_a_declared_node_looks_like_that_of_an_agent_however_its_address_was_spelled(a, spelled, address):
    host = Host(a.api, address)
    host.register()
    (before,) = a.get("health/service/web")
    declare(a, address=spelled, metadata=None)
    host.register()
    (after,) = a.get("health/service/web")
    for field in "Address", "TaggedAddresses", "Meta":
        assert after["Node"][field] == before["Node"][field]


def test_an_ipv6_host_is_recognized_in_any_spelling(a):
    declare(a, address="FD00:0::2")
    Host(a.api, "fd00::2").register()
    Host(a.api, PROXY, x_forwarded_for="[fd00:0:0::2]:5").register(ID="forwarded")
    assert nodes_of(a) == {"web-1": NAME, "forwarded": NAME}


@pytest.mark.slow
def test_a_former_host_leaves_nothing_behind_when_its_node_is_removed(a, cluster):
    for number in range(20):
        declare(a, name=f"host-{number}")
        a.register()
        undeclare(a, f"host-{number}")
        put(a, "catalog/deregister", {"Node": f"host-{number}"}).raise_for_status()
    hosts = cluster["n1"].registry.consul_nodes.hosts
    assert (hosts.address_by_name, hosts.name_by_address, hosts.ever_declared(A), hosts.digest) == ({}, {}, [], 0)
    assert a.api.post("/api/hosts/undeclare", {"name": "host-0"}).status_code == 404
    a.register()
    assert nodes_of(a) == {"web-1": A}


def test_declaring_requires_operate_without_a_limit_and_a_limited_token_cannot_end_it():
    site = Site(http=SETTINGS)
    body = {"name": NAME, "address": A, "metadata": RACK}
    limited = bearer(site.token("operate", "web", "_consul-nodes", token_id="limited"))
    for token in limited, bearer(site.token("register")):
        assert site.ask("/api/hosts/declare", body, **token).status_code == 403
    assert site.ask("/api/hosts/declare", body, **bearer(site.token("operate"))).status_code == 200

    def send(path, content, token=limited):
        return site.ask(f"/v1/{path}", content, method="PUT", address=A, **token)

    assert send("catalog/deregister", {"Node": NAME}).status_code == 409
    assert send("catalog/register", {"Node": NAME, "Address": A, "NodeMeta": {"rack": "mine"}}).is_success
    assert site.ask("/api/hosts/end-maintenance", {"name": NAME}, **limited).status_code == 403
    assert send("agent/service/register", WEB, bearer(site.token("register", "web", token_id="web"))).is_success
    (row,) = site.ask("/v1/health/service/web", method="GET", **limited).json()
    assert (row["Node"]["Node"], row["Node"]["Meta"]["rack"]) == (NAME, "r7")


def test_a_restored_backup_keeps_the_declarations(a, cluster):
    declare(a)
    saved = b"".join(backup.encode(backup.Label("lab", "n1", "0.9.0", 1), cluster["n1"].registry.freeze()))
    restored = LoopbackCluster("n1")
    restored.restore(snapshot.decode(b"".join(snapshot.encode(backup.initial_state(backup.decode(saved)).state))), 1)
    host = Host(Api(restored["n1"], SETTINGS), A)
    host.register()
    assert nodes_of(host, "?node-meta=rack:r7") == {"web-1": NAME}


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "value"), [("rows", 2), ("bytes", 1)])
def test_the_commands_declare_list_and_undeclare_beyond_one_page(monkeypatch, capsys, limit, value):
    monkeypatch.setattr(*{"rows": (routes, "ROWS_MAX"), "bytes": (declarations, "PAGE_BYTES_MAX")}[limit], value)

    def run(line):
        return tools.main(["host", *shlex.split(line)]), *capsys.readouterr()

    with registry() as memory:
        monkeypatch.setattr(api_client, "_new_client", lambda *_, **__: memory.client())
        for number in range(5):
            done = run(f"declare Host-{number} --address 10.0.0.{number + 1} --meta 'rack=r {number}' --meta aB=c=d")
            assert done == (0, f"declared Host-{number} as the host 10.0.0.{number + 1}\n", "")
        assert run("undeclare host-2")[0] == 0
        rows = [line.split(maxsplit=3) for line in run("list")[1].splitlines()[1:]]
        assert rows == [[f"Host-{n}", f"10.0.0.{n + 1}", "0", f"rack=r {n},aB=c=d"] for n in (0, 1, 3, 4)]
        lines = "undeclare host-2", "end-maintenance host-1", "declare x --meta rack", "declare x"
        assert [run(line)[0] for line in lines] == [1, 1, 2, 2]
