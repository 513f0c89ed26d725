"""Consul's agent API where a single real agent cannot be compared: many hosts, time, other protocols, upgrades.

``tests/differential/consul`` compares the rest with the real server.
"""

import asyncio
import logging

import pytest

from artemis.api.config.settings import HttpSettings
from artemis.api.service.consul import reading
from artemis.consul.model import DeleteNode
from artemis.consul.sweep import NodeSweep
from artemis.transactions import Transaction
from jepsen_lite.waiting import until_async
from tests.support import old_logs
from tests.support.access import Site
from tests.support.consul_agent import PROXY, SETTINGS, WEB, A, B, C, Host, addresses, listed, trusting
from tests.support.http import Api, pull_out, snake_instance
from tests.support.loopback import LoopbackCluster


@pytest.fixture
def cluster():
    return LoopbackCluster("n1", "n2")


@pytest.fixture
def api(cluster):
    return Api(cluster["n1"], SETTINGS)


@pytest.fixture
def a(api):
    return Host(api, A)


@pytest.fixture
def b(api):
    return Host(api, B)


def test_a_late_report_brings_the_instance_back(api, a, cluster):
    a.register()
    cluster.advance(16_000)
    assert addresses(api) == []
    (check,) = api.get("/v1/health/checks/web").json()
    assert (check["Status"], check["Output"]) == ("critical", "TTL expired")
    assert a.put("check/pass/service:web-1").status_code == 200
    assert addresses(api) == [A]


@pytest.mark.parametrize(("fields", "ms"), [({}, 72 * 3_600_000), ({"DeregisterCriticalServiceAfter": "1s"}, 60_000)])
def test_a_service_that_stays_critical_is_removed(api, a, cluster, fields, ms):
    a.register(Check={"TTL": "15s", **fields})
    a.put("check/fail/service:web-1")
    cluster.advance(ms - 1_000)
    assert len(api.get("/v1/catalog/service/web").json()) == 1
    cluster.advance(2_000)
    assert api.get("/v1/catalog/service/web").json() == []


@pytest.mark.parametrize("again", ["service", "check"])
def test_registering_again_restarts_the_time_until_removal(api, a, cluster, again):
    check = {"CheckID": "beat", "Name": "beat", "TTL": "15s", "DeregisterCriticalServiceAfter": "1m"}
    a.register(Check=check)
    a.put("check/fail/beat")
    cluster.advance(55_000)
    response = (
        a.register(Check=check) if again == "service" else a.put("check/register", check | {"ServiceID": "web-1"})
    )
    assert response.status_code == 200
    cluster.advance(59_000)
    assert len(api.get("/v1/catalog/service/web").json()) == 1
    cluster.advance(2_000)
    assert api.get("/v1/catalog/service/web").json() == []


PROBE = {"HTTP": "http://localhost:8080/", "Interval": "10ms"}


@pytest.mark.parametrize("query", ["", "?replace-existing-checks"])
@pytest.mark.parametrize("report", [None, "pass", "warn", "fail"])
@pytest.mark.parametrize(
    "checks", [[], [{"TTL": "15s", "Status": "warning"}], [{"TTL": "1ms"}], [{"TTL": "15s"}, PROBE]], ids=str
)
def test_an_identical_registration_changes_nothing_that_a_watcher_sees(api, a, cluster, checks, report, query):
    body = WEB | {"Check": None, "Checks": [each | {"CheckID": f"c{n}"} for n, each in enumerate(checks)]}
    body["Meta"] = {"a": "1", "b": "2"}
    a.put("service/register", body).raise_for_status()
    if report is not None and checks:
        a.put(f"check/{report}/c0").raise_for_status()

    def seen():
        response = api.get("/v1/health/service/web")
        return response.headers["x-consul-index"], response.json(), cluster["n2"].registry.revision

    before = seen()
    a.put(f"service/register{query}", body | {"Meta": {"b": "2", "a": "1"}}).raise_for_status()
    assert seen() == before
    a.put(f"service/register{query}", body | {"Tags": ["new"]}).raise_for_status()
    assert all(now != then for now, then in zip(seen(), before, strict=True))


def test_an_identical_registration_restarts_the_ttl(api, a, cluster):
    for _ in range(4):
        a.register()
        cluster.advance(14_000)
        assert addresses(api) == [A]
    cluster.advance(2_000)
    a.register()
    assert addresses(api) == []
    assert cluster["n1"].registry.state_digest() == cluster["n2"].registry.state_digest()


def test_an_identical_registration_outlasts_the_pending_removal_of_its_node(api, a, cluster, monkeypatch):
    a.register()
    with monkeypatch.context() as patch:
        patch.setattr(NodeSweep, "advance", lambda _sweep, room, *_: room)
        cluster.sweeps = False
        asyncio.run(cluster["n1"].propose(Transaction((), (DeleteNode(A),)), timeout_ms=1_000))
        a.register().raise_for_status()
    cluster.advance(1)
    assert (len(cluster["n1"].registry.consul_nodes.sweep), addresses(api)) == (0, [A])


def test_an_identical_registration_undoes_what_another_protocol_has_changed(api, a):
    a.register()
    assert api.send("PUT", "/eureka/apps/WEB/web-1/metadata?color=blue").status_code == 200
    assert listed(api)[0]["metadata"] == {"color": "blue"}
    a.register()
    assert not listed(api)[0].get("metadata")


TTL = {"TTL": "15s"}


@pytest.mark.parametrize("check", [TTL, PROBE], ids=["ttl", "probe"])
@pytest.mark.parametrize(
    ("fields", "of_check", "cause"),
    [
        ({"Namespace": "other"}, {}, "Namespace"),
        ({"Partition": "other"}, {}, "Partition"),
        ({"Adress": A}, {}, "Adress"),
        ({"Address": "0.0.0.0"}, {}, "Address"),
        ({"Weights": {"Passing": 0}}, {}, "Weights.Passing"),
        ({"Kind": "connect-proxy"}, {}, "Connect"),
        ({}, {"Status": "up"}, "Status"),
        ({}, {"Args": ["true"]}, "Args"),
        ({}, {"TCP": f"{A}:1"}, "exactly one"),
    ],
)
def test_an_invalid_field_is_refused_whatever_the_check(api, a, check, fields, of_check, cause):
    response = a.register(Check=check | of_check, **fields)
    assert (response.status_code, cause in response.json()["message"]) == (400, True)
    assert api.get("/v1/catalog/service/web").json() == []
    assert a.register(Check=check, Namespace="default", Adress="").status_code == 200


@pytest.mark.parametrize("weight", ["0", "2"])
@pytest.mark.parametrize("protocol", ["native", "eureka"])
def test_an_instance_with_the_weight_0_is_critical_and_no_response_has_that_weight(api, a, protocol, weight):
    if protocol == "native":
        instance = snake_instance("web", "i", ip=A, machine_name=None, metadata={"weight": weight})
        api.post("/api/registry/register", {"instances": [instance]}).raise_for_status()
    else:
        info = {"instanceId": "i", "app": "WEB", "hostName": A, "ipAddr": A, "metadata": {"weight": weight}}
        info |= {"port": {"$": 80, "@enabled": "true"}, "status": "UP"}
        info["dataCenterInfo"] = {"@class": "com.netflix.appinfo.MyDataCenterInfo", "name": "MyOwn"}
        api.post("/eureka/apps/WEB", {"instance": info}).raise_for_status()
    assert len(a.get("health/service/web?passing")) == 1  # no other instance can take its requests
    other = snake_instance("web", "other", ip=A, port=81, machine_name=None)
    api.post("/api/registry/register", {"instances": [other]}).raise_for_status()
    assert len(a.get("health/service/web?passing")) == (1 if weight == "0" else 2)
    assert len(a.get("health/state/critical")) == (weight == "0")
    weights = [
        a.get("health/service/web")[0]["Service"]["Weights"],
        a.get("catalog/service/web")[0]["ServiceWeights"],
        a.get(f"catalog/node/{A}")["Services"]["i"]["Weights"],
    ]
    assert [each["Passing"] for each in weights] == [int(weight) or 1] * 3


def test_a_warning_keeps_the_instance_in_other_views(api, a):
    a.register()
    a.put("check/warn/service:web-1")
    assert api.get("/v1/health/service/web?passing").json() == []
    assert len(listed(api)) == len(api.get("/api/discovery/prometheus").json()) == 1


@pytest.mark.parametrize(
    ("fields", "url"),
    [({}, f"http://{A}:8080/"), ({"Address": "::2", "Meta": {"secure": "true"}}, "https://[::2]:8080/")],
)
def test_other_protocols_get_a_url(api, a, fields, url):
    a.register(**fields)
    assert [(each["instance_id"], each["url"]) for each in listed(api)] == [("web-1", url)]


def test_other_protocols_get_tags_and_weight_as_metadata(api, a):
    a.register(Tags=["blue", "new", "v=2"], Meta={"team": "shop"}, Weights={"Passing": 3})
    assert listed(api)[0]["metadata"] == {"v": "2", "tags": "blue,new", "weight": "3", "team": "shop"}


def test_checks_become_definitions(a, cluster):
    http = {"HTTP": "https://localhost:8443/up", "Header": {"X": ["1", "2"]}, "TLSSkipVerify": True, "Method": "HEAD"}
    tcp = {"TCP": f"{A}:5432", "FailuresBeforeCritical": 3, "SuccessBeforePassing": 2, "Timeout": "5m"}
    grpc = {"GRPC": f"{A}:50051/orders", "GRPCUseTLS": True, "TLSServerName": "orders.test"}
    assert a.register(Check=None, Checks=[each | {"Interval": "10ms"} for each in (http, tcp, grpc)]).status_code == 200
    http, tcp, grpc = (each.definition for each in cluster["n1"].registry.checks.table.by_id.values())
    assert (http.method, http.headers, http.tls_skip_verify) == ("HEAD", (("X", "1"), ("X", "2")), True)
    assert (http.interval_ms, http.timeout_ms, http.failures, http.initial) == (1_000, 10_000, 1, "starting")
    assert (tcp.address, tcp.failures, tcp.passes, tcp.timeout_ms) == (f"{A}:5432", 3, 2, 60_000)
    assert (grpc.address, grpc.service, grpc.tls, grpc.tls_server_name) == (f"{A}:50051", "orders", True, "orders.test")


def test_options_of_later_versions_become_part_of_the_definition(a, cluster):
    check = {"HTTP": f"http://{A}/", "Interval": "1s", "TTL": "0s", "Timeout": "-1s", "FailuresBeforeCritical": 3}
    assert a.register(Check=check | {"DisableRedirects": True, "FailuresBeforeWarning": 2}).status_code == 200
    (stored,) = (each.definition for each in cluster["n1"].registry.checks.table.by_id.values())
    assert (stored.follow_redirects, stored.warning_failures, stored.timeout_ms) == (False, 2, 10_000)
    assert "must not exceed" in a.register(Check=check | {"FailuresBeforeWarning": 4}).json()["message"]


def test_the_output_of_a_report_is_cut_to_its_limit(a):
    a.register(Check={"TTL": "15s", "OutputMaxSize": 4})
    a.put("check/warn/service:web-1?note=disk+full")
    assert a.get("agent/checks")["service:web-1"]["Output"] == "disk ... (captured 4 of 9 bytes)"


def test_an_agent_names_its_datacenter_as_later_versions_of_consul_do(a):
    a.register()
    services = a.get("agent/services")["web-1"], a.get("agent/service/web-1")
    assert [each["Datacenter"] for each in services] == ["local", "local"]
    assert a.get("agent/self")["Config"]["PrimaryDatacenter"] == "local"


# Ids belong to hosts


@pytest.mark.slow
@pytest.mark.parametrize("leaves", [A, B])
def test_two_hosts_with_one_id_are_two_instances(api, a, b, cluster, leaves):
    a.register(Address=A)
    b.register(Address=B)
    assert [each["instance_id"] for each in listed(api)] == ["web-1", f"web-1@{B}"]
    assert [each["ServiceID"] for each in api.get("/v1/catalog/service/web").json()] == ["web-1", "web-1"]
    assert b.get("agent/services")["web-1"]["Address"] == B
    stays = A if leaves == B else B
    Host(api, leaves).put("check/fail/service:web-1")
    assert addresses(api) == [stays]
    assert Host(api, leaves).put("service/deregister/web-1").status_code == 200
    for member in (api, Api(cluster["n2"], SETTINGS)):
        for path in ("service/deregister/web-1", "check/fail/service:web-1"):
            assert Host(member, leaves).put(path).status_code == 404, "a repeated call must not reach the other host"
    assert addresses(api) == [stays]


def test_hosts_that_register_at_the_same_time_do_not_overwrite_each_other(api):
    async def register_all():
        return await asyncio.gather(
            *(Host(api, each).sending("PUT", "agent/service/register", WEB) for each in (A, B, C))
        )

    assert [each.status_code for each in asyncio.run(register_all())] == [200] * 3
    assert sorted(addresses(api)) == [A, B, C]


CALLS = {
    # The path, and whether the instance is listed after the call has reached it.
    "service/deregister/web-1{}": False,
    "service/maintenance/web-1{}?enable=true": False,
    "check/fail/service:web-1{}": False,
    "check/fail/web-1{}": False,
    "check/deregister/service:web-1{}": True,
}


REACHING_CALLS = [path for path, is_listed in CALLS.items() if not is_listed]


@pytest.mark.parametrize("owners", [[A], [A, B]])
@pytest.mark.parametrize("path", CALLS)
def test_a_bare_id_never_reaches_another_host_and_the_response_says_how_to_name_it(api, path, owners):
    for each in owners:
        Host(api, each).register()
    revision, operator = api.app.state.deps.node.registry.revision, Host(api, C)
    response = operator.put(path.format(""))
    assert response.status_code == 404
    assert all(part in response.json()["message"] for part in (f"web-1@{A}", *owners, C, "consul_trusted_proxies"))
    assert api.app.state.deps.node.registry.revision == revision
    assert operator.put(path.format(f"@{A}")).status_code == 200
    assert addresses(api) == (owners if CALLS[path] else owners[1:])
    assert api.app.state.deps.node.registry.revision > revision


@pytest.mark.parametrize("path", [*CALLS, "service/register{}"])
def test_no_write_ignores_a_namespace(api, a, path):
    a.register()
    path = path.format("") + ("&" if "?" in path else "?")
    assert a.put(f"{path}ns=other", WEB).status_code == 400
    assert Host(api, A, x_consul_namespace="other").put(path, WEB).status_code == 400
    assert addresses(api) == [A]
    assert a.put(f"{path}ns=default", WEB).status_code == 200


def test_a_report_from_another_host_does_not_revive_a_failed_instance(api, a):
    a.register(Check={"TTL": "15s"})
    assert Host(api, C).put("check/pass/service:WEB-1").status_code == 404
    assert addresses(api) == []
    assert a.put("check/pass/service:WEB-1").status_code == 200
    assert addresses(api) == [A]


@pytest.mark.parametrize("path", REACHING_CALLS)
@pytest.mark.parametrize(
    ("trusted", "registered_by", "called_through", "is_reached"),
    [
        (PROXY, PROXY, PROXY, True),
        (PROXY, PROXY, None, True),
        ("10.9.0.0/16", PROXY, PROXY, True),
        ("127.0.0.1", "127.0.0.1", "127.0.0.1", True),
        # A network may contain hosts, and local programs call from loopback.
        ("10.0.0.0/8", A, PROXY, False),
        ("10.0.0.0/8", A, None, False),
        ("127.0.0.1", "127.0.0.1", None, False),
    ],
)
def test_a_bare_id_reaches_what_a_proxy_registered_before_it_was_trusted(
    cluster, path, trusted, registered_by, called_through, is_reached
):
    Host(trusting(cluster), registered_by).register()
    api = trusting(cluster, trusted)
    caller = Host(api, B) if called_through is None else Host(api, called_through, x_forwarded_for=B)
    assert asyncio.run(caller.sending("GET", "agent/service/web-1")).status_code == 404
    assert caller.put(path.format("")).status_code == (200 if is_reached else 404)
    assert addresses(api) == ([] if is_reached else [registered_by])


@pytest.mark.parametrize(
    ("owner", "caller", "name", "is_dismissed"),
    [
        ({"address": A}, {"address": A}, "web-1", True),
        ({"address": A}, {"address": B}, "web-1", False),
        ({"address": A}, {"address": B}, f"web-1@{A}", True),
        ({"address": C}, {"address": A}, "web-1", True),
        ({"address": PROXY}, {"address": PROXY, "x_forwarded_for": B}, "web-1", True),
        ({"address": C, "x_forwarded_for": A}, {"address": C, "x_forwarded_for": A}, "web-1", True),
        ({"address": C, "x_forwarded_for": A}, {"address": C, "x_forwarded_for": B}, "web-1", False),
    ],
)
def test_only_who_could_deregister_an_instance_dismisses_its_loss(api, cluster, owner, caller, name, is_dismissed):
    Host(api, **owner).register(Address=A, Check=WEB["Check"] | {"DeregisterCriticalServiceAfter": "1m"})
    cluster.advance(16_000)
    cluster.advance(61_000)

    def lost():
        return "web" in api.get("/api/lost-services").text

    assert (api.get("/v1/catalog/service/web").json(), lost()) == ([], True)
    response = Host(api, **caller).put(f"service/deregister/{name}")
    assert (response.status_code, lost()) == (404, not is_dismissed)
    assert is_dismissed or f"web-1@{owner['address']}" in response.json()["message"]


def test_replicas_that_look_before_they_register_do_not_find_each_other(api):
    for address in (A, B, C):
        host = Host(api, address)
        for path in ("agent/service/web-1", "agent/health/service/id/web-1"):
            assert asyncio.run(host.sending("GET", path)).status_code == 404
        assert host.put("check/register", {"Name": "more", "ServiceID": "web-1", "TTL": "1m"}).status_code == 404
        host.register()
    assert addresses(api) == [A, B, C]
    assert Host(api, C).get(f"agent/service/web-1@{A}")["ID"] == "web-1"


@pytest.mark.parametrize("spelled", ["fd00::7", "fd00:0:0:0:0:0:0:7", "FD00:0::7"])
def test_an_ipv6_address_is_recognized_in_any_spelling(api, spelled):
    Host(api, "fd00::5").register(Address=spelled)
    assert Host(api, "fd00::8").put("check/pass/service:web-1").status_code == 404
    assert Host(api, "fd00::7").put("check/pass/service:web-1").status_code == 200
    assert Host(api, "fd00::8").put("service/deregister/web-1@FD00:0::5").status_code == 200


def test_a_bare_id_does_not_reach_a_service_on_the_machine_of_a_trusted_proxy(api):
    Host(api, PROXY).register(Address=PROXY)
    assert Host(api, PROXY, x_forwarded_for=B).put("service/deregister/web-1").status_code == 404
    assert Host(api, PROXY).put("service/deregister/web-1").status_code == 200


def test_an_instance_reaches_what_another_host_registered_for_its_address(api, a, b):
    Host(api, C).register(Address=A)
    b.register()
    assert a.put("service/deregister/web-1").status_code == 200
    assert a.put("service/deregister/web-1").status_code == 404
    assert addresses(api) == [B]


def test_only_a_trusted_proxy_names_the_host(api):
    Host(api, PROXY, x_forwarded_for=f"{C}, {A}:4711").register()
    Host(api, PROXY, x_forwarded_for=f"{B}, {PROXY}").register()
    assert addresses(api) == [A, B]
    assert Host(api, C, x_forwarded_for=A).put("service/deregister/web-1").status_code == 404
    assert Host(api, PROXY, x_forwarded_for="unknown").register().status_code == 400


def test_hosts_behind_an_unknown_proxy_are_told_instead_of_overwritten(api):
    assert Host(api, C, x_forwarded_for=A).register(Address=A).status_code == 200
    answer = Host(api, C, x_forwarded_for=B).register(Address=B)
    assert (answer.status_code, addresses(api)) == (409, [A])
    assert "consul_trusted_proxies" in answer.json()["message"]


@pytest.mark.parametrize(
    ("trusted", "address", "forwarded_for", "is_shared"),
    [
        (PROXY, C, A, True),
        (PROXY, C, f"{A}, 127.0.0.1", True),
        (PROXY, C, "unknown", True),
        (PROXY, "127.0.0.1", A, True),
        (PROXY, PROXY, None, True),
        (PROXY, f"::ffff:{PROXY}", None, True),
        (PROXY, PROXY, A, False),
        (PROXY, C, None, False),
        (PROXY, C, "127.0.0.1", False),
        (PROXY, C, "[::1]:4711", False),
        (PROXY, C, f"{C}:4711", False),
        ("10.9.0.0/16", PROXY, None, False),
        ("127.0.0.1", "127.0.0.1", None, False),
    ],
)
def test_what_would_concern_every_host_behind_a_proxy_is_refused(cluster, trusted, address, forwarded_for, is_shared):
    api = trusting(cluster, trusted)
    host = Host(api, address, **({} if forwarded_for is None else {"x_forwarded_for": forwarded_for}))
    for path, body in (
        ("service/register", WEB),
        ("check/register", {"Name": "disk", "TTL": "1m"}),
        ("maintenance?enable=true", None),
    ):
        response = host.put(path, body)
        assert response.status_code == (400 if is_shared else 200)
        assert ("consul_trusted_proxies" in response.text) == is_shared
    assert bool(cluster["n1"].registry.revision) != is_shared
    assert host.register(ID="own", Address=A).is_success
    assert host.put("check/register", {"Name": "more", "ServiceID": "own", "TTL": "1m"}).is_success
    assert host.put("check/pass/more").is_success
    assert host.put("maintenance?enable=false").is_success
    assert host.put("service/deregister/own").is_success


def test_hosts_behind_an_unknown_proxy_neither_list_nor_remove_each_others_services(api):
    a, b = (Host(api, C, x_forwarded_for=each) for each in (A, B))
    a.register(ID="of-a", Address=A)
    b.register(ID="of-b", Address=B)
    b.register(ID="named", Address="b.example")
    assert list(a.get("agent/services")) == ["of-a", "named"]
    assert list(a.get("agent/checks")) == ["service:of-a", "service:named"]
    assert [each["Service"]["ID"] for each in b.get("agent/health/service/name/web")] == ["of-b", "named"]
    for path in "service/deregister/of-b", "check/deregister/service:of-b":
        response = a.put(path)
        assert (response.status_code, f"of-b@{C}" in response.text) == (404, True)
    assert a.put("check/pass/service:of-b").is_success
    assert a.put("service/deregister/of-a").is_success
    assert addresses(api) == [B, "b.example"]
    assert a.put(f"service/deregister/of-b@{C}").is_success


def test_instances_of_other_protocols_have_no_agent(api, a):
    api.post("/api/registry/register", {"instances": [snake_instance("web", "web-1", ip=B)]})
    assert a.put("check/pass/service:web-1").status_code == 404
    a.register()
    assert addresses(api) == [B, A]


def test_instances_are_found_after_a_snapshot_is_installed(a, cluster):
    a.register()
    cluster["n1"].install_snapshot(cluster["n2"])
    assert a.put("check/pass/service:web-1").status_code == 200


# Overrides


def test_maintenance_ends_with_the_registration(api, a, cluster):
    check = {**WEB["Check"], "DeregisterCriticalServiceAfter": "1m"}

    def expire():
        cluster.advance(16_000)
        cluster.advance(61_000)

    for end in (lambda: a.put("service/deregister/web-1"), expire):
        a.register(Check=check)
        a.put("service/maintenance/web-1?enable=true")
        a.register(Check=check)
        assert addresses(api) == []
        end()
        a.register(Check=check)
        assert addresses(api) == [A]


def test_an_operators_pull_out_outlasts_the_registration(api, a, b):
    a.register()
    b.register()
    pull_out(api, "web", f"web-1@{B}")
    b.put("service/maintenance/web-1?enable=false")
    for host in (a, b):
        host.put("service/deregister/web-1")
    b.register()
    a.register()
    assert addresses(api) == [A]


def test_undoing_a_pull_out_leaves_maintenance_mode_enabled(api, a):
    a.register()
    a.put("service/maintenance/web-1?enable=true")
    pull_out(api, "web", "web-1")
    body = {"instance": {"service_id": "web", "instance_id": "web-1"}, "by": "ann", "reason": "a test"}
    for is_dry_run in (True, False):
        effect = api.post("/api/bring-back", {**body, "dry_run": is_dry_run}).json()
        assert [each["code"] for each in effect["warnings"]] == ["still-out"]
        assert effect["summary"] == "0 of 1 instances of web"
    assert addresses(api) == []
    assert api.post("/api/bring-back", body).headers["x-artemis-reason"] == "other-author"
    api.post("/api/bring-back", {**body, "all": True})  # now it can only mean maintenance mode
    assert addresses(api) == [A]


def test_clients_see_the_reason_for_which_an_instance_is_out_now(api, a):
    a.register()
    instance, machine = {"instance": {"service_id": "web", "instance_id": "web-1"}}, {"machine": {"ip": A}}

    def change(verb, target, reason="a test", **fields):
        api.post(f"/api/{verb}", {**target, "by": "ann", "reason": reason, **fields}).raise_for_status()

    def assert_reasons(*expected):
        (row,) = api.get("/v1/health/service/web").json()
        for checks in row["Checks"], api.get("/v1/health/state/any").json(), a.get("agent/checks").values():
            assert [check["Notes"] for check in checks if check["Type"] == "maintenance"] == list(expected)

    a.put("service/maintenance/web-1?enable=true&reason=old")
    assert_reasons("old")
    change("bring-back", instance, all=True)
    assert_reasons()
    change("pull-out", instance, "slow")
    assert_reasons("slow")
    a.put("service/maintenance/web-1?enable=true&reason=upgrade")
    assert_reasons("upgrade")

    # The instance stays hidden throughout, so the revision of its service does not change.
    change("bring-back", instance)
    change("pull-out", machine, "patching")
    assert_reasons("upgrade")
    change("bring-back", instance, all=True)
    assert_reasons("patching")


@pytest.mark.parametrize("field", ["Check", "Checks"])
def test_a_check_may_name_its_own_service_and_no_other(api, a, field):
    def register(service_id):
        check = WEB["Check"] | {"ServiceID": service_id}
        return a.register(**{"Check": None, field: check if field == "Check" else [check]})

    refusal = register("db")
    assert (refusal.status_code, addresses(api)) == (400, [])
    assert "ServiceID: must be 'web-1'" in refusal.text
    for service_id in "web-1", "WEB-1":
        response = register(service_id)
        assert (response.status_code, response.headers.get("warning")) == (200, None)
        assert [check["ServiceID"] for check in a.get("agent/checks").values()] == ["web-1"]


def test_node_maintenance_covers_the_services_of_one_host_in_every_view(api, a, b):
    a.register(Address=C)
    b.register()
    assert a.put("maintenance?enable=true&reason=kernel").status_code == 200
    a.register(ID="later")
    assert addresses(api) == [B]
    a.put("maintenance?enable=false")
    assert addresses(api) == [C, B, A]
    assert [each["service_id"] for each in api.get("/api/discovery/services").json()["services"]] == ["web"]


@pytest.mark.parametrize(
    "path",
    [
        "/api/discovery/services",
        "/api/discovery/prometheus?all=true",
        "/api/discovery/traefik?all=true",
        "/api/services",
        "/api/instances",
        "/api/management/services.json",
        "/eureka/apps",
        "/eureka/apps/delta",
        "/v1/catalog/services",
    ],
)
def test_the_records_of_nodes_are_not_shown_as_a_service(api, a, path, caplog):
    a.register()
    a.put("check/register", {"Name": "disk", "TTL": "1m", "Status": "passing"})
    api.send("PUT", "/v1/catalog/register", body={"Node": "ext", "Address": C})
    response = api.get(path)
    assert "web" in response.text.lower()
    assert "_consul-nodes" not in (response.text + caplog.text).lower()
    assert not api.app.state.deps.node.registry.changes_since(0)[1:], "watches see only the registration"


def test_a_critical_check_in_the_catalog_takes_the_instance_out_of_other_views(api):
    for status, count in (("passing", 1), ("critical", 0)):
        check = {"CheckID": "c", "ServiceID": "db", "Status": status}
        body = {"Node": "ext", "Address": C, "Service": {"Service": "db", "Port": 5432}, "Check": check}
        assert api.send("PUT", "/v1/catalog/register", body=body).json() is True
        assert len(api.get("/api/discovery/prometheus").json()) == count


@pytest.mark.slow
def test_a_write_decodes_only_the_registrations_that_it_names(api, a, monkeypatch):
    def register(number):
        a.register(ID=f"web-{number}")
        body = {"Node": "ext", "Address": C, "Service": {"Service": "db", "ID": f"db-{number}"}}
        assert api.send("PUT", "/v1/catalog/register", body=body).json() is True

    for number in range(20):
        register(number)
    decoded, decode = [], reading.decode
    monkeypatch.setattr(reading, "decode", lambda native: decoded.append(native) or decode(native))
    register(19)
    assert 0 < len(decoded) < 10


# Blocking queries


@pytest.mark.parametrize("path", ["health/service/web", "health/state/any"])
@pytest.mark.parametrize("change", ["check/warn/service:web-1", "maintenance?enable=true"])
def test_a_query_returns_for_changes_that_lookups_do_not_see(api, a, path, change):
    async def run():
        index = (await a.sending("GET", path)).headers["x-consul-index"]
        waiting = asyncio.ensure_future(a.sending("GET", f"{path}?index={index}"))
        await until_async(lambda: api.app.state.deps.layer.feed.subscriptions == 1)
        await a.sending("PUT", f"agent/{change}")
        assert int((await asyncio.wait_for(waiting, 10)).headers["x-consul-index"]) > int(index)

    a.register()
    asyncio.run(run())


def test_a_query_with_a_hash_waits_until_the_service_differs(api, a):
    async def run():
        known = (await a.sending("GET", "agent/service/web-1")).headers["x-consul-contenthash"]
        waiting = asyncio.ensure_future(a.sending("GET", f"agent/service/web-1?hash={known}"))
        await until_async(lambda: api.app.state.deps.layer.feed.subscriptions == 1)
        await a.sending("PUT", "agent/check/fail/service:web-1")
        await a.sending("PUT", "agent/service/register", {**WEB, "Port": 1})
        assert (await asyncio.wait_for(waiting, 10)).json()["Port"] == 1

    a.register()
    asyncio.run(run())


# Upgrades


def test_ttl_registrations_of_format_5_work_after_the_upgrade():
    cluster = old_logs.upgraded("5-consul-leases")
    api = Api(cluster["n1"], SETTINGS)
    a = Host(api, A)
    checks = [(each["Node"], each["CheckID"], each["Status"]) for each in api.get("/v1/health/checks/web").json()]
    assert checks == [(A, "service:web-1", "passing"), (B, "service:web-1", "critical")]
    for _ in range(2):
        assert a.put("check/pass/service:web-1").status_code == 200
        cluster.advance(14_000)
    assert addresses(api) == [A]
    assert a.put("service/deregister/web-1").status_code == 200


@pytest.mark.parametrize("first", ["report", "registration"])
def test_an_instance_of_an_earlier_release_gets_a_ttl_check(api, a, cluster, first):
    metadata = {"consul.agent": "", "tags": "blue"}
    stored = snake_instance("web", "web-1", ip=C, status="up", metadata=metadata, lease_ttl_ms=15_000)
    api.post("/api/registry/register", {"instances": [stored]})
    answer = a.put("check/pass/service:web-1") if first == "report" else a.register(Address=C, Tags=["blue"])
    assert (answer.status_code, addresses(api)) == (200, [C])
    cluster.advance(16_000)
    assert addresses(api) == []
    assert a.put("check/pass/service:web-1").status_code == 200
    assert [(each["instance_id"], each["metadata"]) for each in listed(api)] == [("web-1", {"tags": "blue"})]


def test_any_host_deregisters_an_instance_of_an_earlier_release(api, a):
    stored = snake_instance("web", "web-1", ip=C, machine_name=None, metadata={"consul.agent": ""})
    api.post("/api/registry/register", {"instances": [stored]})
    assert (a.put("service/deregister/web-1").status_code, addresses(api)) == (200, [])


# Refusals and tokens


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"Name": " ", "ID": ""}, "Name: must not be blank"),
        ({"Port": 70_000}, "Port: must be 0 to 65535, not 70000"),
        ({"Prot": 1, "Check": None}, "'Prot': is not a known field"),
        ({"Kind": "connect-proxy", "Check": None}, "Kind: Connect is not supported"),
        ({"Connect": {"Native": True}, "Check": None}, "Connect: Connect is not supported"),
        ({"Connect": {"Native": True, "SidecarService": {}}, "Check": None}, "Connect: Connect is not supported"),
        ({"Namespace": "team", "Check": None}, "Namespace: namespaces"),
        ({"Check": {"TTL": "soon"}}, "Check.TTL: must be a duration such as 90s or 1m30s, not 'soon'"),
        ({"Check": {"TTL": "9" * 400 + "s"}}, "Check.TTL: must be a duration"),
        ({"Check": {"TTL": 1e300}}, "Check.TTL: must be a duration"),
        ({"Check": {"Args": ["true"], "Interval": "1s"}}, "Check.Args: only HTTP, TCP, GRPC and TTL"),
        ({"Check": {"HTTP": f"http://{A}/", "Interval": "1s", "Method": "POST"}}, "Check.Method: must be GET or HEAD"),
        ({"Check": {"TCP": "192.0.2.1:1", "Interval": "1s"}}, "check_networks"),
        ({"Checks": [{"TTL": "1m"}] * 4}, "may have 4 checks"),
    ],
)
def test_what_cannot_be_registered_is_refused_by_name(api, a, fields, message):
    answer = a.register(**fields)
    assert answer.status_code == 400
    assert message in answer.json()["message"]
    assert api.get("/v1/catalog/services").json() == {"consul": []}


@pytest.mark.parametrize(
    ("method", "path", "headers", "status", "message"),
    [
        ("POST", "agent/service/register", {}, 405, "must be one of PUT"),
        ("PUT", "event/fire/deploy", {}, 501, "is not supported"),
        ("GET", "agent/members?filter=Name==n1", {}, 400, "filter: is not supported"),
        ("GET", "catalog/services", {"x_consul_namespace": "team"}, 400, "X-Consul-Namespace: namespaces"),
        ("PUT", "agent/maintenance?enable=true", {"x_consul_partition": "team"}, 400, "X-Consul-Partition: "),
    ],
)
def test_what_is_not_served_is_refused_with_the_reason(api, method, path, headers, status, message):
    response = asyncio.run(Host(api, A, **headers).sending(method, path))
    assert response.status_code == status
    assert message in response.json()["message"]


@pytest.mark.slow
def test_empty_fields_of_later_versions_are_accepted(a):
    assert a.register(Namespace="", Ports=None, Later={"Field": 0}, Locality={"Zone": "z"}).status_code == 200
    assert a.get("agent/service/web-1")["Locality"] == {"Region": "", "Zone": "z"}


@pytest.mark.slow
def test_a_token_in_the_query_counts_only_for_consul_and_is_not_logged(caplog):
    site = Site(http=HttpSettings(consul=True))
    secret = site.token("register", "web")
    with caplog.at_level(logging.DEBUG, "artemis"):
        answers = [
            site.ask(f"/v1/agent/service/register?token={secret}", WEB, method="PUT"),
            site.ask(f"/v1/agent/service/register?token={secret}", {"Name": "other"}, method="PUT"),
            site.ask(f"/v1/catalog/services?stale&token={secret}x", method="GET"),
            site.ask(f"/api/discovery/services?token={secret}", method="GET"),
        ]
    assert [each.status_code for each in answers] == [200, 403, 403, 401]
    logged = [record.getMessage() for record in caplog.records if record.name.startswith("artemis")]
    assert logged
    assert not [text for text in (*logged, *(each.text for each in answers)) if secret in text]
