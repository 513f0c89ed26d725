"""What Consul's clients get under ``enforce`` without a token, or with a wrong one."""

import pytest

from tests.support.access import LAN, Site, bearer
from tests.support.consul_agent import SETTINGS, WEB

STATUS = ["status/leader", "status/peers", "catalog/datacenters"]
LOOKUPS = [
    "health/service/web",
    "catalog/service/web",
    "catalog/nodes",
    "health/state/any",
    "agent/self",
    "agent/services",
    "kv/a",
    "kv/?recurse",
    "session/list",
    *(f"catalog/services?{query}" for query in ("index=1", "wait=2s", "dc=local", "stale", "filter=")),
]


@pytest.fixture
def site():
    site = Site(http=SETTINGS, anonymous_read=(LAN,))
    site.ask("/v1/agent/service/register", WEB, method="PUT", **bearer(site.token("register"))).raise_for_status()
    return site


def get(site, path, **options):
    return site.ask(f"/v1/{path}", method="GET", **options)


def denials(site):
    return site.app.state.deps.layer.authorizer.refused.total()


@pytest.mark.parametrize("headers", [{}, {"x-consul-token": "unknown"}, {"authorization": "Basic !"}])
@pytest.mark.parametrize("path", STATUS)
def test_the_status_of_the_cluster_needs_no_token(site, path, headers):
    response, expected = get(site, path, **headers), get(site, path, **bearer(site.token("read")))
    assert (response.status_code, response.json(), denials(site)) == (200, expected.json(), 0)
    assert response.json()


@pytest.mark.parametrize("headers", [{}, {"x-consul-token": ""}])
@pytest.mark.parametrize("path", ["catalog/services", "catalog/services/", "catalog/services?"])
def test_a_health_indicator_without_a_token_gets_an_empty_catalog_and_counts_as_a_denial(site, path, headers):
    response = get(site, path, **headers)
    assert (response.status_code, response.json(), denials(site)) == (200, {}, 1)
    assert (response.headers["x-consul-results-filtered-by-acls"], response.headers["x-consul-index"]) == ("true", "1")
    for allowed in get(site, path, address=LAN, **headers), get(site, path, **bearer(site.token("read"))):
        assert "web" in allowed.json()
        assert "x-consul-results-filtered-by-acls" not in allowed.headers


@pytest.mark.parametrize("path", LOOKUPS)
def test_a_lookup_without_a_token_fails(site, path):
    assert get(site, path).status_code == 401


@pytest.mark.parametrize("sent_as", ["header", "bearer", "parameter", "expired"])
@pytest.mark.parametrize(
    ("method", "path"),
    [
        *(("GET", path) for path in ("catalog/services", "health/service/web", "kv/a", "acl/token/self")),
        *(("PUT", path) for path in ("agent/service/register", "agent/check/pass/service:web-1", "kv/a", "txn")),
    ],
)
def test_an_invalid_token_gets_the_response_of_consul(site, method, path, sent_as):
    headers = {"header": {"x-consul-token": "unknown"}, "bearer": bearer("unknown")}.get(sent_as, {})
    if sent_as == "expired":
        headers = bearer(site.token("admin", days=0))
    query = "?token=unknown" if sent_as == "parameter" else ""
    response = site.ask(f"/v1/{path}{query}", method=method, address=LAN, **headers)
    assert (response.status_code, "ACL not found" in response.text, denials(site)) == (403, True, 1)
    assert "www-authenticate" not in response.headers
    assert method == "GET" or response.headers["x-artemis-outcome"] == "not-applied"


@pytest.mark.parametrize("path", ["/api/discovery/services", "/eureka/apps"])
def test_other_protocols_keep_their_401(site, path):
    assert site.ask(path, method="GET", **bearer("unknown")).status_code == 401
