"""What the everyday commands say about imported instances and services in failover."""

from __future__ import annotations

import shlex

import httpx
import pytest

from artemis.api.programs.cli import api_client, changes, tools
from artemis.api.programs.cli.commands import status
from artemis.client import ArtemisClient
from artemis.regions.imports import STALE_AFTER_MS
from tests.support.http import ADMIN
from tests.support.linked_node import at, three_regions

DRY_RUN = "--reason x --dry-run"


@pytest.fixture
def linked():
    """``orders`` and ``stock`` have failed over to ``eu``, which alone has the zone ``far`` and the group ``blue``."""
    linked = three_regions()
    linked.add(at("eu", "orders", 3, zone_id="far", group_id="blue"), at("lab", "vault"))
    linked.policy("orders", "eu", min_up=2)
    linked.policy("*", "eu")
    return linked


@pytest.fixture
def artemis(linked, monkeypatch, capsys):
    def handle(request):
        path = request.url.raw_path.decode()
        response = linked.api.send(request.method, path, content=request.content, headers={**request.headers, **ADMIN})
        headers = {name: value for name, value in response.headers.items() if name != "content-encoding"}
        return httpx.Response(response.status_code, headers=headers, stream=httpx.ByteStream(response.content))

    def connect(*_, **__):
        return ArtemisClient(["http://node.test"], transport=httpx.MockTransport(handle))

    def run(line, code=0):
        actual = tools.main(shlex.split(line))
        printed = "".join(capsys.readouterr())
        assert actual == code, printed
        return printed

    for module in (api_client, changes, status):
        monkeypatch.setattr(module, "connect", connect)
    return run


def column(printed, name):
    header, *rows = (line.split() for line in printed.splitlines())
    return [row[header.index(name)] for row in rows]


def test_an_imported_instance_is_neither_permanent_nor_silent(artemis, linked):
    assert column(artemis("instances stock"), "LEASE") == ["imported"]
    details = artemis("describe stock@eu db-2@eu")
    assert [word for word in ("None", "permanent", "lease_") if word in details] == []
    linked.wait(STALE_AFTER_MS)
    assert column(artemis("instances stock@eu"), "STATUS") == ["stale"]


def test_the_lists_show_the_imports_of_a_region(artemis):
    assert column(artemis("services --from EU"), "SERVICE") == ["orders@eu", "stock@eu"]
    assert column(artemis("find 10.3.0.1 --from ap"), "INSTANCE") == ["db-1@ap"]
    assert column(artemis("instances --from eu --zone far"), "INSTANCE") == ["db-3@eu"]
    assert "'mars' is not an imported region" in artemis("services --from mars", code=2)


def test_a_filter_without_a_match_does_not_deny_a_service_in_failover(artemis):
    assert artemis("instances orders --zone none", code=1) == "artemis: error: no instance matches the filters\n"


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("instances orders@mars", "The region 'mars' is not imported"),
        ("instances only-ap", "It has instances in ap, but"),
        ("describe stock db-2", "Did you mean 'db-2@eu'?"),
        ("describe orders@eu db-1", "Did you mean 'db-1@eu'?"),
    ],
)
def test_a_missing_name_is_explained(artemis, linked, line, expected):
    linked.add(at("ap", "only-ap"))
    assert expected in artemis(line, code=1)


@pytest.mark.parametrize("target", ["--ip 10.2.0.3", "--zone far", "orders --zone far", "orders --group blue"])
def test_a_pull_out_that_matches_only_failover_instances_names_their_service(artemis, target):
    assert "Pull them out of the service 'orders@eu'." in artemis(f"pull-out {target} {DRY_RUN}", code=2)


@pytest.mark.parametrize("target", ["orders --zone z1", "orders --group default", "--zone z1", "--ip 10.1.0.1"])
def test_failover_instances_do_not_make_the_region_of_a_pull_out_ambiguous(artemis, linked, target):
    linked.add(at("eu", "orders", 4, ip="10.1.0.1"))
    assert "1 of 1 instances of orders" in artemis(f"pull-out {target} {DRY_RUN}")


def test_a_misspelled_import_gets_the_nearest_import(artemis):
    assert "Did you mean 'orders@eu'?" in artemis(f"pull-out ordrs@eu db-1@eu {DRY_RUN}", code=2)


@pytest.mark.slow
def test_a_pull_out_promises_failover_only_if_a_region_has_instances(artemis, linked):
    assert "no region of its failover policy has one." in artemis(f"pull-out vault db-1 {DRY_RUN}")
    assert "so it fails over to eu." in artemis(f"pull-out orders db-1 {DRY_RUN}")
    assert "stock has failed over to eu, and loses" in artemis(f"pull-out stock@eu db-2@eu {DRY_RUN}")
    linked.wait(STALE_AFTER_MS)
    assert "fails over to eu, whose link is stale." in artemis(f"pull-out orders db-1 {DRY_RUN}")


@pytest.mark.slow
def test_why_follows_a_failover_instance_to_its_source(artemis, linked):
    artemis("pull-out stock@eu db-2@eu --reason slow --by ann")
    assert "was pulled out by ann" in artemis("why stock db-2@eu")
    assert "expired" not in artemis("why stock db-2@eu") + artemis("why stock")
    linked.remove(at("eu", "orders"))
    for service_id in ("orders", "orders@eu"):
        assert "The region eu stopped exporting it at" in artemis(f"why {service_id} db-1@eu")
    assert "only while" in artemis("why orders db-1@ap")


@pytest.mark.parametrize("service_id", ["orders", "orders@eu"])
def test_a_refused_unregistration_has_its_reason(artemis, service_id):
    assert "are imported, and read-only" in artemis(f"unregister {service_id} db-1@eu", code=4)


def test_an_error_begins_with_its_cause(artemis):
    assert artemis("region remove eu", code=1).startswith("artemis: error: a failover policy names eu")
    assert artemis(f"pull-out vault db-9 --strict {DRY_RUN}", code=2).startswith("artemis: error: No registered")


@pytest.mark.parametrize("prefix", [" orders", "ault", "stock@eu"])
def test_an_export_warns_of_a_prefix_that_matches_nothing(artemis, prefix):
    printed = artemis(f"region export ap --service VAU* --service '{prefix}*'")
    assert printed.count("warning:") == 1
    assert f"No service begins with {prefix!r} now." in printed


@pytest.mark.slow
@pytest.mark.parametrize("flag", ["--force", "--update"])
def test_widening_an_export_says_what_it_adds(artemis, flag):
    assert "widened" not in artemis("region export ap --service orders*")
    printed = artemis(f"region export ap --service orders* --service v* {flag}")
    assert "was widened from orders* to orders*,v*. That adds 1 service: vault." in printed
    assert "widened" not in artemis(f"region export ap --service vault* {flag}")
    printed = artemis(f"region export ap --all {flag}")  # stock exists only as an import and in failover
    assert "was widened from vault* to all services. That adds 1 service: orders." in printed
    assert "widened" not in artemis(f"region export ap --all {flag}")


@pytest.mark.slow
def test_a_rotation_prints_only_a_secret_and_is_listed(artemis):
    artemis("region export ap --service orders* --url https://eu.test")
    assert '"urls": []' in artemis("region export ap --rotate")
    assert "ap      orders*\nap has not used the new secret yet" in artemis("region list")
    assert "changes only the secret" in artemis("region export ap --rotate --all", code=2)


@pytest.mark.slow
def test_the_history_has_the_changes_of_failover_policies(artemis, linked):
    artemis("failover set vault --to ap,eu --always --by bob --reason drill")
    artemis("failover unset vault --by cy")
    artemis("failover unset '*' --by di")
    rows = [" ".join(line.split()[1:]) for line in artemis("history vault --since 2000-01-01").splitlines()]
    assert {row for row in rows if row.startswith("policy-")} == {
        "policy-set vault - bob drill (failover to ap, eu; always)",
        "policy-deleted vault - cy failover",
        "policy-deleted - - di failover of all services",
    }
    assert "policy-" not in artemis("history vault db-1") + artemis("history --no-collapse")
    assert "policy-" not in artemis("history orders@eu")
    for page in ("/ui/", "/ui/history"):
        assert "policy set" in linked.api.send("GET", page, headers=ADMIN).text


@pytest.mark.slow
def test_the_traffic_of_a_service_has_the_pull_outs_of_the_imports_in_its_policy(artemis):
    for region in ("eu", "ap"):
        artemis(f"pull-out orders@{region} db-1@{region} --reason x")
    assert column(artemis("traffic orders"), "INSTANCE") == ["db-1@eu"]


@pytest.mark.slow
def test_a_url_without_a_scheme_gets_an_example(artemis):
    assert "such as https://10.1.0.1:8443" in artemis("region export ap --all --url 10.1.0.1:8443", code=2)
