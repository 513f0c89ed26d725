"""Every write of Consul's API is one command: its outcome is true, the state decides it, and a retry is recognized."""

import asyncio

import pytest

from artemis.api.config.settings import HttpSettings
from artemis.catalog.commands import Quota, SetQuota
from artemis.consul import index
from artemis.errors import Unavailable
from artemis.part import StateLimits
from tests.support.access import Site, bearer
from tests.support.audit import audited, lines
from tests.support.consul_agent import (
    CRITICAL,
    DB,
    SETTINGS,
    WEB,
    A,
    B,
    C,
    Host,
    addresses,
    leased,
    populated,
    put,
    trusting,
    view_of,
)
from tests.support.http import Api, snake_instance
from tests.support.loopback import LoopbackCluster
from tests.support.replica import contents

TTL = {"TTL": "15s", "Status": "warning"}
WRITES = {
    "new service": ("agent/service/register", {"Name": "new", "Check": TTL}),
    "renamed service": ("agent/service/register", {**WEB, "Name": "renamed"}),
    "deregistration": ("agent/service/deregister/web-1", None),
    "new check": ("agent/check/register", {"Name": "more", "ServiceID": "web-1", **TTL}),
    "check of the node": ("agent/check/register", {"Name": "load", **TTL}),
    "removed check": ("agent/check/deregister/service:web-1", None),
    "removed check of the node": ("agent/check/deregister/disk", None),
    "report": ("agent/check/fail/service:web-1", None),
    "report for the node": ("agent/check/fail/disk", None),
    "report to a lease": ("agent/check/warn/service:old", None),
    "maintenance": ("agent/service/maintenance/web-2?enable=true", None),
    "end of maintenance": ("agent/service/maintenance/web-1?enable=false", None),
    "maintenance of the node": ("agent/maintenance?enable=true", None),
    "new node": ("catalog/register", {**DB, "Node": "other", "Check": CRITICAL}),
    "new address": ("catalog/register", {**DB, "Address": B, "Service": {"Service": "cache"}}),
    "removed service": ("catalog/deregister", {"Node": "ext", "ServiceID": "db"}),
    "removed check in the catalog": ("catalog/deregister", {"Node": "ext", "CheckID": "c"}),
    "removed node": ("catalog/deregister", {"Node": A}),
}


def state_of(cluster):
    return {**contents(cluster["n1"].registry, "sessions", "request_count"), "sessions": None}


def failing(node, number):
    """Let the proposal with this number fail before it leaves the node. Returns the list of all attempts."""
    attempts, propose = [], node.propose

    async def proposing(command, **options):
        attempts.append(command)
        if len(attempts) == number:
            raise Unavailable("no leader is known", definite=True)
        return await propose(command, **options)

    node.propose = proposing
    return attempts


@pytest.mark.parametrize("name", WRITES)
def test_a_write_is_one_proposal_and_changes_nothing_if_that_fails(name):
    cluster, host = populated()
    before, proposals = view_of(host), failing(cluster["n1"], 0)
    assert put(host, *WRITES[name]).status_code == 200
    after = view_of(host)
    assert (after != before, len(proposals)) == (True, 1)

    cluster, host = populated()
    unchanged = state_of(cluster)
    failing(cluster["n1"], 1)
    response = put(host, *WRITES[name])
    assert (response.status_code, response.headers["x-artemis-outcome"]) == (503, "not-applied")
    assert state_of(cluster) == unchanged
    assert put(host, *WRITES[name]).status_code == 200
    assert view_of(host) == after


@pytest.mark.parametrize("name", WRITES)
def test_a_retry_at_another_member_gets_the_first_result_and_writes_nothing(name):
    cluster, host = populated()
    cluster["n1"].loses_answers = 1
    assert put(Host(host.api, A, x_artemis_request_id="r1"), *WRITES[name]).headers["x-artemis-outcome"] == "unknown"
    put(host, "agent/service/register", {**WEB, "Port": 1})
    unchanged, again = state_of(cluster), Host(Api(cluster["n2"], SETTINGS), A, x_artemis_request_id="r1")
    assert put(again, *WRITES[name]).status_code == 200
    assert "belongs to a different request" in put(again, "agent/maintenance?enable=false").json()["message"]
    assert state_of(cluster) == unchanged


@pytest.mark.parametrize("name", WRITES)
def test_no_write_ignores_if_match(name):
    cluster, host = populated()
    unchanged = state_of(cluster)
    assert put(Host(host.api, A, if_match='"999"'), *WRITES[name]).status_code == 412
    assert state_of(cluster) == unchanged


def test_if_match_takes_the_modify_index_of_a_service_or_node():
    _, host = populated()
    (row,) = host.get("health/service/db")
    for part, body in (("Service", {**DB, "Service": {"Service": "db"}}), ("Node", {"Node": "ext", "Address": B})):
        conditional = Host(host.api, A, if_match=f'"{row[part]["ModifyIndex"]}"')
        assert [put(conditional, "catalog/register", body).status_code for _ in range(2)] == [200, 412]
    creating = Host(host.api, B, if_none_match="*")
    assert [creating.register().status_code for _ in range(2)] == [200, 412]


def test_a_quota_that_refuses_the_service_leaves_no_node():
    cluster, host = populated()
    asyncio.run(cluster["n1"].propose(SetQuota(Quota(instances=4)), timeout_ms=1_000))
    unchanged = state_of(cluster)
    assert "registry is full" in put(host, *WRITES["new node"]).json()["message"]
    assert state_of(cluster) == unchanged


def test_audit_lines_name_the_instance_or_node(tmp_path):
    site = Site(audit=(audit := audited(tmp_path)), http=HttpSettings(region_id="lab", consul=True))
    admin, web = bearer(site.token("admin")), (["lab/web/web-1"], None)
    expected = [
        (("agent/service/register", WEB), web),
        (WRITES["new check"], web),
        (WRITES["removed check"], web),
        (("agent/service/maintenance/web-1?enable=true", None), web),
        (WRITES["deregistration"], web),
        (WRITES["check of the node"], ([], A)),
        (WRITES["maintenance of the node"], ([], A)),
        (("catalog/register", DB), (["lab/db/db"], "ext")),
        (WRITES["removed service"], (["lab/db/db"], None)),
        (("agent/maintenance?enable=false", None), ([], A)),
        (WRITES["removed node"], ([], A)),
    ]
    for (path, body), _ in expected:
        assert site.ask(f"/v1/{path}", body, method="PUT", address=A, **admin).status_code == 200
    audit.close()
    subjects = [(line.get("instances", []), line.get("consul_node")) for line in lines(tmp_path)]
    assert subjects == [subject for _, subject in expected]


@pytest.mark.parametrize(
    ("path", "body", "counts"),
    [
        ("catalog/deregister", {"Node": "large"}, {"large": 101}),
        (
            "txn",
            [{"Node": {"Verb": "delete", "Node": {"Node": name}}} for name in ("small", "large")],
            {"small": 2, "large": 101},
        ),
    ],
)
def test_the_audit_line_of_a_removed_node_counts_its_instances_and_names_some(tmp_path, path, body, counts):
    site = Site("off", audit=(audit := audited(tmp_path)), http=HttpSettings(region_id="lab", consul=True))
    instances = [snake_instance(name, str(n), machine_name=name) for name in counts for n in range(counts[name])]
    site.ask("/api/registry/register", {"instances": instances})
    assert site.ask(f"/v1/{path}", body, method="PUT").status_code == 200
    audit.close()
    registered, removed = lines(tmp_path)
    assert (removed["removed_nodes"], removed["consul_node"]) == (counts, "large")
    assert len(removed["instances"]) == 100
    assert set(removed["instances"]) < set(registered["instances"])


# The state decides whose service a call reaches


@pytest.mark.slow
@pytest.mark.parametrize("path", ["service/deregister/web-1", "check/fail/service:web-1"])
@pytest.mark.parametrize("first", [A, B])
@pytest.mark.parametrize("departures_max", [4, 20_000])
def test_a_repeated_call_never_reaches_the_other_host(path, first, departures_max, monkeypatch):
    monkeypatch.setattr(index, "DEPARTURES_MAX", departures_max)
    cluster = LoopbackCluster("n1", "n2", limits=StateLimits(changes_max=3))
    api = Api(cluster["n1"], SETTINGS)
    for address in (first, A if first == B else B):
        Host(api, address).register()
    assert Host(api, A).put("service/deregister/web-1").status_code == 200
    for number in range(4):
        Host(api, C).register(Name="other", ID=f"other-{number}")
        Host(api, C).put(f"service/deregister/other-{number}")
    cluster["n2"].install_snapshot(cluster["n1"])
    # Once B counts as a proxy, its service has no known host. Only a host that never had the id may then reach it.
    for member in Api(cluster["n2"], SETTINGS), trusting(cluster, B, member="n2"):
        assert Host(member, A).put(path).status_code == 404
    assert addresses(api) == [B]


def test_a_report_at_a_lagging_member_does_not_reach_the_successor():
    cluster = LoopbackCluster("n1", "n2")
    api, lagging = Api(cluster["n1"], SETTINGS), Api(cluster["n2"], SETTINGS)
    Host(lagging, A).register()
    assert Host(lagging, A).put("check/pass/service:web-1").status_code == 200
    cluster["n2"].follows = False
    Host(api, A).put("service/deregister/web-1")
    Host(api, B).register()
    assert Host(lagging, A).put("check/fail/service:web-1").status_code == 404
    assert addresses(api) == [B]


def overtaken(host, write, other):
    """Send ``write``, and commit ``other`` between its reads and its proposal."""
    node = host.api.app.state.deps.node
    propose = node.propose

    async def proposing(command, **options):
        node.propose = propose
        for address, path, body in other:
            assert (await Host(host.api, address).sending("PUT", path, body)).status_code == 200
        return await propose(command, **options)

    node.propose = proposing
    return put(host, *write)


def test_a_slow_deregistration_does_not_remove_the_successor_of_its_instance():
    a = Host(Api(LoopbackCluster()["n1"], SETTINGS), A)
    a.register()
    other = [(A, "agent/service/deregister/web-1", None), (B, "agent/service/register", WEB)]
    assert overtaken(a, WRITES["deregistration"], other).status_code == 404
    assert addresses(a.api) == [B]


def test_concurrent_registrations_of_one_id_under_two_names_leave_one_service():
    a = Host(Api(LoopbackCluster()["n1"], SETTINGS), A)
    assert overtaken(a, WRITES["renamed service"], [(A, "agent/service/register", WEB)]).status_code == 200
    assert sorted(a.get("catalog/services")) == ["consul", "renamed"]


def test_a_check_id_stays_unique_between_a_node_and_its_services():
    _, a = populated()
    other = [(A, "agent/check/register", {"Name": "more", **TTL})]
    assert overtaken(a, WRITES["new check"], other).status_code == 409


def test_a_new_service_gets_the_address_that_its_node_has_when_it_is_stored():
    _, host = populated()
    write = "catalog/register", {**DB, "SkipNodeUpdate": True, "Service": {"Service": "web", "ID": "new"}}
    assert overtaken(host, write, [(A, "catalog/register", {"Node": "ext", "Address": B})]).status_code == 200
    assert addresses(host.api) == [A, B]


# Services from version 0.2.0


@pytest.mark.parametrize("percent", [35, 100])
def test_no_report_fails_for_the_quota(percent):
    cluster = LoopbackCluster()
    node = cluster["n1"]
    host = Host(Api(node, SETTINGS), A)
    host.api.post("/api/registry/register", {"instances": [leased(f"old-{number}") for number in range(10)]})
    asyncio.run(node.propose(SetQuota(Quota(bytes=node.registry.size_bytes * 100 // percent)), timeout_ms=1_000))
    for verb in ("pass", "pass", "fail"):
        cluster.advance(10_000)
        assert {host.put(f"check/{verb}/service:old-{number}").status_code for number in range(10)} == {200}
        assert [each["Status"] for each in host.get("health/checks/old")] == [
            "passing" if verb == "pass" else "critical"
        ] * 10
    assert host.register().status_code == (200 if percent == 35 else 400)


@pytest.mark.parametrize(
    "write", [WRITES["report to a lease"], ("agent/check/register", {"Name": "n", "ServiceID": "old", "TTL": "9000h"})]
)
def test_a_converted_service_that_dies_is_removed(write):
    cluster, host = populated()
    assert put(host, *write).status_code == 200
    cluster.advance(16_000)
    assert len(host.get("catalog/service/old")) == 1
    cluster.advance(SETTINGS.consul_remove_after_ms)
    assert host.get("catalog/service/old") == []
