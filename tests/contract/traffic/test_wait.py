"""``artemis wait`` for one instance, by metadata, and for instances that are pulled out."""

import httpx
import pytest

from artemis.api.programs.cli.commands import wait
from tests.support.applying import Site
from tests.support.operating import member


@pytest.fixture
def site(monkeypatch, capsys):
    monkeypatch.setattr(wait, "ASK_S", 0.001)
    return Site(monkeypatch, capsys)


@pytest.fixture
def fails(site, monkeypatch):
    """Run a wait that must time out, with a deadline that does not limit its requests."""

    def fails(arguments, code=1):
        wait_for = wait._wait_for
        with monkeypatch.context() as patch:
            patch.setattr(wait, "_wait_for", lambda client, wanted, count, _: wait_for(client, wanted, count, 0))
            return site.run(f"wait orders {arguments}", code)

    return fails


def register(site, name, number, version="1", **fields):
    metadata = {"version": version, **fields.pop("metadata", {})}
    site.post("registry/register", instances=[member(name, ip=f"10.0.0.{number}", metadata=metadata, **fields)])


def report(site, verdict):
    site.post("checks/report", region_id="lab", service_id="orders", instance_id="new", verdict=verdict)


def test_a_deploy_waits_for_the_checks_of_a_pulled_out_instance(site, fails):
    site.run("pull-out orders new --no-strict --yes --reason deploy")
    assert "no registered instance matches" in fails("new --include-pulled-out")
    register(site, "old", 1)
    site.run("register orders new --ip 10.0.0.2 --port 80 --region lab --check ttl=1h")
    assert "new of orders is not healthy" in fails("new --include-pulled-out")

    report(site, "passing")
    assert site.run("wait orders new --include-pulled-out") == "new of orders is healthy\n"
    assert site.run("wait orders --count 2 --include-pulled-out") == "2 instances of orders healthy\n"
    assert "add --include-pulled-out" in fails("new")
    report(site, "failing")
    fails("new --include-pulled-out")

    report(site, "passing")
    site.run("bring-back orders new --reason deployed")
    assert site.run("wait orders NEW") == "NEW of orders is up\n"


def test_a_pulled_out_instance_whose_status_is_down_is_not_healthy(site, fails):
    register(site, "a", 1, status="down")
    site.run("pull-out orders a --yes --reason deploy")
    fails("a --include-pulled-out")


def test_metadata_narrows_the_usual_count(site, fails):
    register(site, "old", 1)
    register(site, "new", 2, "2")
    register(site, "same-address", 2, "2")
    register(site, "weightless", 3, "2", metadata={"weight": "0"})
    assert site.run("wait orders --metadata version=2") == "1 instance of orders with version=2 up\n"
    assert "1 instance of orders with version=2 up, not 2" in fails("--metadata version=2 --count 2")
    site.run("wait orders --metadata version --count 2")
    fails("--metadata version=2 --metadata colour")
    fails("old --metadata version=2")
    site.run("wait orders weightless")


def test_a_canary_without_a_share_counts_only_if_it_is_named(site, fails):
    register(site, "old", 1, group_id="stable")
    register(site, "new", 2, "2", group_id="next")
    site.run("canary set orders next 0 --reason r")
    fails("--metadata version=2")
    site.run("wait orders new")
    site.run("wait orders --metadata version=2 --group next")
    site.run("canary rollback orders next --reason r")
    site.run("wait orders --metadata version=2 --group next")


def test_the_wait_goes_on_through_an_outage_until_the_instance_appears(site, fails):
    requests = []

    def before_request(request):
        requests.append(request)
        if len(requests) < 8:
            raise httpx.ConnectError("refused")
        if len(requests) == 12:
            register(site, "a", 1)

    site.before_request = before_request
    assert "no node reported" in fails("a", code=3)
    site.run("wait orders a")


@pytest.mark.slow
def test_all_pages_are_counted(site):
    for first in (0, 4):
        addresses = [f"10.0.{first + n // 200}.{n % 200 + 1}" for n in range(600)]
        site.post("registry/register", instances=[member(ip, ip=ip, metadata={"version": "2"}) for ip in addresses])
    site.run("wait orders --metadata version=2 --count 1200")


@pytest.mark.parametrize("arguments", ["''", "a --count 2", "--metadata ''"])
def test_an_empty_or_contradictory_selection_is_refused(site, arguments):
    site.run(f"wait orders {arguments}", code=2)
