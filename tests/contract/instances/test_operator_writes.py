"""Retries, races and permissions of ``/api/instances/register`` and ``unregister``.

``tests/contract/entrances`` sends their guards through each entrance.
"""

from hashlib import sha256

import pytest

from artemis.access.tokens import PutToken, Token
from artemis.api.config.settings import AccessSettings
from artemis.catalog.commands import Register, Registration
from artemis.catalog.machines import addresses_of
from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT
from artemis.commands import LOG_FORMAT
from artemis.model import Instance
from tests.support.entrances import Site

DB = {"region_id": "lab", "service_id": "db", "instance_id": "db-1", "url": "tcp://127.0.0.1:5432"}
REGISTER = "register db db-1 --url tcp://127.0.0.1:5432 --region lab"


@pytest.fixture(params=[LOG_FORMAT, PREVIOUS_FORMAT])
def site(request, tmp_path):
    return Site(request.param, tmp_path)


def rows(site):
    return site.get("instances", service="db")["instances"]


def test_a_retried_registration_gets_its_first_outcome_although_the_instance_is_permanent_now(site):
    first = site.run(f"{REGISTER} --request-id once")
    assert site.run(f"{REGISTER} --permanent")[0] == 0
    assert site.run(f"{REGISTER} --request-id once") == first
    assert [row["permanent"] for row in rows(site)] == [True]
    assert site.run(REGISTER)[0] == 1


def test_a_retried_removal_gets_its_first_outcome_and_spares_a_later_registration(site):
    site.run(REGISTER)
    code, out, _ = site.run("--json unregister db db-1 --request-id once")
    assert site.run("--json unregister db db-1 --request-id once")[:2] == (code, out) == (0, out)
    site.run(REGISTER)
    assert site.run("unregister db db-1 --request-id once")[:2] == (0, "unregistered db-1 of db (revision 2)\n")
    assert len(rows(site)) == 1
    assert site.run("unregister db db-2 --request-id once")[0] == 2


def test_the_guard_sees_a_registration_that_is_committed_just_before(tmp_path):
    async def propose_second(command, **options):
        other = Instance(**DB | {"url": "tcp://127.0.0.2:5432"})
        await propose(Register((Registration(other, 60_000),)), timeout_ms=1_000)
        return await propose(command, **options)

    site = Site(LOG_FORMAT, tmp_path)
    propose, site.node.propose = site.node.propose, propose_second
    response = site.send("POST", "/api/instances/register", json={"instance": DB, "default_id": True})
    assert (response.status_code, response.headers["x-artemis-reason"]) == (409, "other-address")
    assert [row["url"] for row in rows(site)] == ["tcp://127.0.0.2:5432"]


def test_an_expected_revision_holds_beside_the_guards(site):
    body = {"instance": DB | {"expected_revision": 0}}
    assert [site.send("POST", "/api/instances/register", json=body).status_code for _ in range(2)] == [200, 412]


def test_a_token_for_another_service_learns_nothing(site):
    site.run(f"{REGISTER} --permanent")
    site.app.state.deps.layer.authorizer.use(AccessSettings(mode="enforce"))
    site.propose(PutToken(Token("web", sha256(b"secret").digest(), "register", ("web",))))
    for path, body in (
        ("register", {"instance": DB}),
        ("unregister", {"service_id": "db", "instance_id": "db-1"}),
        ("unregister", {"service_id": "db", "instance_id": "db-2"}),
    ):
        response = site.send("POST", f"/api/instances/{path}", {"authorization": "Bearer secret"}, json=body)
        assert response.status_code == 403
    assert len(rows(site)) == 1


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        ({"url": "http://DB.test/a"}, {"url": "http://ann:pw@db.test.:80/b"}, True),
        ({"url": "http://[::1]:81/"}, {"url": "https://[0::1]:81/", "ip": "::1", "port": 81}, True),
        ({"url": "http://db.test/"}, {"url": "https://db.test/"}, False),
        ({"url": "http://proxy/", "ip": "127.0.0.1"}, {"url": "http://proxy/", "ip": "127.0.0.2"}, False),
        ({"url": "http://a:1/", "ip": "127.0.0.1"}, {"url": "http://b:1/", "ip": "127.0.0.1"}, False),
        ({"url": "unix:///run/a"}, {"url": "unix:///run/a"}, True),
        ({"url": "unix:///run/a"}, {"url": "unix:///run/b"}, False),
        ({"url": "unix:/run/a"}, {"url": "unix:/run/b"}, False),
        ({"url": "mongodb://a:1,b:1/"}, {"url": "mongodb://a:1,c:1/"}, False),
    ],
)
def test_an_address_is_where_callers_reach_an_instance(first, second, is_same):
    found = [addresses_of(Instance(service_id="db", instance_id="1", **fields)) for fields in (first, second)]
    assert (found[0] == found[1]) == is_same
