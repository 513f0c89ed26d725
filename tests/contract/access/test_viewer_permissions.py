"""Behind a proxy whose address or certificate has a permission, a JWT of a known issuer still decides alone."""

import json
from base64 import b64encode

import pytest
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st

from artemis.api.config.settings import AccessSettings
from tests.support.access import STRANGER
from tests.support.console import Elements
from tests.support.identity import Company, jwk

SERVICES = ("shop-cart", "pay-ledger")
NETWORKS = st.sampled_from([(), ("192.0.2.0/24",), ("10.0.0.0/8",)])
LOSSES = ("token narrowed", "token deleted", "group left", "JWT expired", "key withdrawn", "issuer removed")
PRESENTATIONS = {
    "bearer": lambda jwt: {"authorization": f"Bearer {jwt}"},
    "consul": lambda jwt: {"x-consul-token": jwt},
    "password": lambda jwt: {"authorization": "Basic " + b64encode(f"ann:{jwt}".encode()).decode()},
    "beside a login": lambda jwt: {"authorization": "Basic YW5uOnB3", "x-consul-token": jwt},
}


@pytest.fixture(scope="module")
def site():
    site = Company()
    for service in SERVICES:
        assert site.registers(site.admin_secret, service)
    site.create("proxy", certificate=True)
    return site


def visible(site, headers):
    """The services that the API and the console both show. They must also agree on the status."""
    api, console = (site.ask(path, method="GET", **headers) for path in ("/api/services", "/ui/services"))
    shown = [{name for name in SERVICES if name in response.text} for response in (api, console)]
    assert (api.status_code, shown[0]) == (console.status_code, shown[1])
    return shown[0]


@pytest.mark.slow
@settings(phases=[Phase.explicit, Phase.generate], deadline=None)
@given(
    read=NETWORKS,
    register=NETWORKS,
    has_certificate=st.booleans(),
    presentation=st.sampled_from(list(PRESENTATIONS)),
    losses=st.permutations(LOSSES),
)
@example(read=("192.0.2.0/24",), register=(), has_certificate=False, presentation="bearer", losses=LOSSES)
def test_console_and_api_agree_and_no_loss_of_a_permission_shows_more(
    site, read, register, has_certificate, presentation, losses
):
    site.app.state.deps.layer.authorizer.use(
        AccessSettings(mode="enforce", anonymous_read=read, anonymous_register=register)
    )
    site.certificate = ["proxy"] if has_certificate else []
    site.grant("contractors")
    is_admitted = has_certificate or any(STRANGER.startswith(each[:7]) for each in read + register)
    assert visible(site, {}) == (set(SERVICES) if is_admitted else set())

    claims, has_token, key = {}, True, "k1"
    seen = visible(site, PRESENTATIONS[presentation](site.jwt()))
    assert seen == set(SERVICES)
    for number, loss in enumerate(losses):
        if loss == "token narrowed" and has_token and "issuer removed" not in losses[:number]:
            site.grant("contractors", read_services=["shop-"])
        elif loss == "token deleted":
            has_token = not site.admin("tokens/delete", {"id": "contractors"}).is_success
        elif loss == "group left":
            claims["groups"] = ["staff"]
        elif loss == "JWT expired":
            claims["exp"] = site.now_ms // 1000
        elif loss == "key withdrawn":
            key = "k0"
        elif loss == "issuer removed":
            site.admin("issuers/remove", {"name": "corp"})
        before, seen = seen, visible(site, PRESENTATIONS[presentation](site.jwt(key, **claims)))
        assert seen <= before
        assert seen == ({"shop-cart"} if (number, loss) == (0, "token narrowed") else set())
    site.add_issuer(jwks={"keys": [jwk("k1")]})  # the site is shared


@pytest.mark.slow
def test_the_holder_of_an_unmatched_jwt_sees_the_claims_that_a_token_can_require():
    site = Company(anonymous_read=("192.0.2.0/24",))
    claims = {"k8s.io/x": {"pod": {"a/b": "<b>cart"}}, "/odd": 7, "email": "a@b", "email_verified": False, "no": None}
    jwt = site.jwt(**claims)
    listed = [(each["name"], each["value"]) for each in site.call(jwt, "whoami").json()["claims"]]
    assert {("groups", "shop"), ("groups", "staff"), ("/k8s.io~1x/pod/a~1b", "<b>cart"), ("/~1odd", "7")} < set(listed)
    assert not {"email", "no"} & dict(listed).keys()
    assert Elements(site.call(jwt, "/ui/").text).rows("Claim", "Value") == listed
    for claim in listed:
        site.grant("one", claims=[claim])
        assert "claims" not in site.call(jwt, "whoami").json(), claim
    for unverified in site.jwt("k2", **claims), site.jwt(exp=1, **claims):
        assert "cart" not in site.call(unverified, "whoami").text + site.call(unverified, "/ui/").text


def test_an_unknown_issuer_is_named_in_full(site):
    url = "https://login.microsoftonline.com/9188040d-6c67-4c5b-b112-36a304b66dad/v2.0/"
    assert repr(url) in json.loads(site.call(site.jwt(iss=url), "whoami").text)["message"]
    assert len(site.call(site.jwt(iss="x" * 5_000), "whoami").text) < 500


@pytest.mark.parametrize(
    ("method", "headers", "status", "has_link"),
    [
        ("GET", {"cookie": "_oauth2_proxy_0=x"}, 303, False),
        ("GET", {"cookie": "_oauth2_proxy=x; artemis-token=deleted"}, 303, False),
        ("GET", {"cookie": "_oauth2_proxy=x; artemis-relogin=1"}, 401, True),
        ("GET", {"cookie": "_oauth2_proxy=x", "x-requested-with": "fetch"}, 401, True),
        ("POST", {"cookie": "_oauth2_proxy=x"}, 401, True),
        ("GET", {}, 401, False),
    ],
)
def test_an_expired_jwt_from_oauth2_proxy_leads_to_its_login_once(site, method, headers, status, has_link):
    path = "/ui/service?id=a%26b" if method == "GET" else "/ui/dismiss"
    response = site.call(site.jwt(exp=1), path, method=method, **headers)
    assert (response.status_code, 'href="/oauth2/start?rd=' in response.text) == (status, has_link)
    if status == 303:
        assert response.headers["location"] == "/oauth2/start?rd=%2Fui%2Fservice%3Fid%3Da%2526b"
        assert site.call(site.jwt("k2"), path, **headers).status_code == 401


@pytest.mark.parametrize("mode", ["enforce", "warn"])
def test_under_enforce_only_credentials_of_the_proxy_fall_back_to_its_address(mode):
    site = Company()
    site.app.state.deps.layer.authorizer.use(AccessSettings(mode=mode, anonymous_read=("192.0.2.0/24",)))
    for refused in site.jwt(iss="urn:unknown"), "artemis_deleted":
        assert site.call(refused, "/ui/services").status_code == (401 if mode == "enforce" else 200)
    assert site.call("session-of-the-proxy", "/ui/services").status_code == 200
