"""A JWT proves the tokens whose claims it has, and nothing else."""

import hmac
import json
import logging
from base64 import b64encode
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from hypothesis import example, given, settings
from hypothesis import strategies as st
from jwt import api_jws
from jwt.utils import base64url_encode

from artemis.api.common.errors import Unauthenticated
from artemis.api.service.access import jwts
from artemis.api.service.access.authenticator import DAY_MS
from tests.support.access import bearer
from tests.support.http import NOW_MS, snake_instance
from tests.support.identity import Company, jwk, private_key, sign

NOW_S = NOW_MS // 1000
PROXY_LOGIN = "Basic " + b64encode(b"ann:her password").decode()


@pytest.fixture
def site():
    site = Company()
    site.grant("people")
    return site


@pytest.fixture(scope="module")
def shared():
    site = Company()
    site.grant("people")
    return site


def segment(value):
    return base64url_encode(json.dumps(value).encode()).decode()


def with_public_key_as_hmac_secret(site):
    pem = private_key("k1", "ES256").public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    signed = f"{segment({'alg': 'HS256', 'kid': 'k1'})}.{segment(site.claims())}"
    return f"{signed}.{base64url_encode(hmac.digest(pem, signed.encode(), 'sha256')).decode()}"


def with_other_claims(site):
    header, _, signature = site.jwt().split(".")
    return f"{header}.{segment(site.claims(sub='root'))}.{signature}"


INVALID = [
    ("lacks the claim iss", lambda site: site.jwt(iss=None)),
    ("lacks the claim aud", lambda site: site.jwt(aud=None)),
    ("lacks the claim exp", lambda site: site.jwt(exp=None)),
    ("lacks the claim sub", lambda site: site.jwt(sub=None)),
    ("'urn:cor', is unknown", lambda site: site.jwt(iss="urn:cor")),
    ("audience", lambda site: site.jwt(aud="artemis-staging")),
    ("audience", lambda site: site.jwt(aud={"artemis": 1})),
    ("has expired", lambda site: site.jwt(exp=NOW_S)),
    ("not a time", lambda site: site.jwt(exp=str(NOW_S + 60))),
    ("not valid yet", lambda site: site.jwt(nbf=NOW_S + 120)),
    ("printable", lambda site: site.jwt(sub="ann\nrefused")),
    ("more than 16384 bytes", lambda site: site.jwt(padding="x" * 13_000)),
    ("unknown key", lambda site: site.jwt("k2")),
    ("signature", lambda site: sign(site.claims(), "k2", kid="k1")),
    ("signature", lambda site: sign(site.claims(), "k2", kid=None, jwk=jwk("k2"))),
    ("signature", lambda site: sign(site.claims(), "k1", "EdDSA")),
    ("signature", with_other_claims),
    ("asymmetric", lambda site: f"{segment({'alg': 'none'})}.{segment(site.claims())}."),
    ("asymmetric", with_public_key_as_hmac_secret),
    ("malformed", lambda site: "eyJhbGciOi.bm90IEpTT04.c2lnbmF0dXJl"),
]


@pytest.mark.parametrize(("reason", "make"), INVALID)
def test_an_invalid_jwt_gets_its_reason_and_appears_nowhere(shared, caplog, reason, make):
    caplog.set_level(logging.DEBUG, "artemis")
    text = make(shared)
    for path in ("services", "whoami", "/ui/", "/eureka/apps"):
        response = shared.call(text, path)
        assert response.status_code == 401
        assert reason in response.text.replace("&#39;", "'")
        assert not [part for part in text.split(".") if part and part in f"{response.text}{caplog.text}{shared.lines}"]


JSON = st.recursive(
    st.none() | st.booleans() | st.floats() | st.integers() | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=3,
)


@pytest.mark.slow
@given(
    st.dictionaries(st.sampled_from(["alg", "kid", "crit", "b64", "typ"]), JSON, max_size=2),
    st.dictionaries(st.sampled_from(["iss", "aud", "exp", "nbf", "sub", "groups"]), JSON, max_size=2),
)
@settings(deadline=None)
def test_no_value_in_a_jwt_causes_an_internal_error(shared, header, claims):
    forged = f"{segment({'alg': 'ES256'} | header)}.{segment(shared.claims(**claims))}.{'A' * 86}"
    assert shared.status(forged) == 401
    assert shared.status(shared.jwt(**claims)) in (200, 401, 403)


@pytest.mark.slow
def test_every_asymmetric_algorithm_works_unless_the_key_names_another(site):
    for algorithm in ("ES256", "ES384", "ES512", "EdDSA", "RS256", "RS512", "PS256"):
        site.add_issuer(jwks={"keys": [jwk("other", use="enc"), jwk("k1", algorithm, alg=algorithm)]})
        assert site.status(sign(site.claims(), "k1", algorithm)) == 200
        assert site.status(sign(site.claims(), "k1", algorithm, kid=None)) == 200
    assert site.status(sign(site.claims(), "k1", "RS256")) == 401


def test_a_jwt_is_presented_like_a_secret(shared):
    text = shared.jwt(aud=["other", "artemis"], nbf=NOW_S + 30, groups=[*map(str, range(1_200)), "shop"])
    assert len(text) > 8_192
    basic = "Basic " + b64encode(f"app:{text}\r\n".encode()).decode()
    for headers in (bearer(text), {"authorization": basic}, {"x-consul-token": text}):
        assert shared.ask("/v1/catalog/services", method="GET", **headers).status_code == 200
    assert shared.ask(f"/v1/catalog/services?token={text}", method="GET").status_code == 200


@pytest.mark.parametrize("login", [PROXY_LOGIN, "Basic !", "Bearer of-the-proxy", "Negotiate abc"])
@pytest.mark.parametrize("order", [1, -1])
def test_the_login_of_a_proxy_does_not_hide_a_token(shared, login, order):
    for secret, status in ((shared.admin_secret, 200), ("wrong", 401)):
        headers = dict([("authorization", login), ("x-consul-token", secret)][::order])
        assert [shared.ask(path, method="GET", **headers).status_code for path in ("/api/services", "/ui/")] == [
            status
        ] * 2


@pytest.mark.parametrize(
    ("required", "claims", "matches"),
    [
        ([("ref", "main"), ("repository", "a/b")], {"ref": "main", "repository": "a/b"}, True),
        ([("ref", "main"), ("repository", "a/b")], {"ref": "main", "repository": "a/bc"}, False),
        ([("ref", "main"), ("repository", "a/b")], {"repository": "a/b"}, False),
        ([("roles", "a"), ("roles", "b")], {"roles": ["b", "c", "a"]}, True),
        ([("roles", "a"), ("roles", "b")], {"roles": ["a"]}, False),
        ([("roles", "a")], {"roles": "A"}, False),
        ([("roles", "a")], {"roles": {"a": 1}}, False),
        ([("id", "7"), ("protected", "true")], {"id": 7, "protected": True}, True),
        ([("id", "1")], {"id": True}, False),
        ([("/kubernetes.io/namespace", "shop")], {"kubernetes.io": {"namespace": "shop"}}, True),
        ([("https://corp.test/roles", "a")], {"https://corp.test/roles": ["a"]}, True),
        ([("email", "a@corp.test")], {"email": "a@corp.test"}, True),
        ([("email", "a@corp.test")], {"email": "a@corp.test", "email_verified": False}, False),
    ],
)
def test_all_claims_of_a_token_must_match(shared, required, claims, matches):
    shared.grant("job", claims=required)
    assert shared.status(shared.jwt(groups=None, **claims)) == (200 if matches else 403)


def test_a_token_needs_an_issuer_and_a_claim_and_no_certificate_proves_it(site):
    claims = [{"name": "a", "value": "b"}]
    for fields in ({"issuer": "corp"}, {"claims": claims}, {"issuer": "corp", "claims": claims, "certificate": True}):
        assert site.admin("tokens/create", {"id": "t", "right": "read", **fields}).status_code == 400
    assert (
        site.admin("tokens/create", {"id": "t", "right": "read", "issuer": "crop", "claims": claims}).status_code == 404
    )
    assert site.admin("tokens/update", {"id": "people", "claims": []}).status_code == 400
    site.certificate = ["people"]
    assert site.ask("/api/services", method="GET").status_code == 401


def test_issuers_with_one_url_keep_their_tokens_and_sessions_apart(site):
    site.add_issuer(name="other", jwks={"keys": [jwk("k2")]})
    assert [site.status(site.jwt(key)) for key in ("k1", "k2")] == [200, 403]
    site.grant("people", locks=["x"])
    site.grant("others", issuer="other", locks=["x"])
    session = {"id": site.call(site.jwt(), "sessions/create", {"ttl_ms": 10_000}).json()["session"]["id"]}
    site.now_ms += DAY_MS
    callers = site.jwt(), site.jwt(sub="bob"), site.jwt("k2"), site.create("ann", locks=["x"])
    assert [site.call(each, "sessions/renew", session).status_code for each in callers] == [200, 403, 403, 403]


ONLY_BOB = [{"name": "sub", "value": "bob"}]


@pytest.mark.parametrize(
    ("change", "status"),
    [
        (lambda site: site.admin("issuers/remove", {"name": "corp"}), 401),
        (lambda site: site.add_issuer(jwks={"keys": [jwk("k2", kid="k1")]}), 401),
        (lambda site: site.add_issuer(jwks={"keys": [jwk("k1")]}, audiences=["other"]), 401),
        (lambda site: setattr(site, "now_ms", NOW_MS + 600_000), 401),
        (lambda site: site.admin("tokens/delete", {"id": "people"}), 403),
        (lambda site: site.admin("tokens/update", {"id": "people", "claims": ONLY_BOB, "force": True}), 403),
    ],
)
def test_the_cache_outlives_nothing_that_a_jwt_depends_on(site, change, status):
    text = site.jwt()
    assert site.status(text) == 200
    change(site)
    assert site.status(text) == status


def test_a_signature_is_checked_once_while_its_key_stays(site, monkeypatch):
    text = site.jwt()
    assert site.status(text) == 200
    monkeypatch.delattr(api_jws, "decode")
    site.add_issuer(jwks={"keys": [jwk("k1"), jwk("k2")]})
    site.grant("more", "admin")
    assert site.call(text, "tokens").status_code == 200
    site.node.cut_off = True
    assert site.call(text, "whoami").json()["subject"] == "ann"


def test_the_work_for_invalid_signatures_and_the_cache_are_bounded(shared, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 5.0)
    monkeypatch.setattr(jwts, "time", clock)
    verifier = jwts.JwtVerifier()
    verifier.use(shared.node.registry.issuers.by_name)
    known = shared.jwt().encode()
    verifier.verify(known, "noisy", NOW_MS)
    for number in range(jwts.FAILURES_OF_ADDRESS_MAX + 1):
        with pytest.raises(Unauthenticated if number < jwts.FAILURES_OF_ADDRESS_MAX else jwts.Throttled):
            verifier.verify(sign(shared.claims(jti=number), "k2", kid="k1").encode(), "noisy", NOW_MS)
    verifier.verify(known, "noisy", NOW_MS)
    verifier.verify(shared.jwt(sub="bob").encode(), "quiet", NOW_MS)
    clock.monotonic = lambda: 6.0
    for second in range(NOW_S, NOW_S + 100):
        verifier.verify(shared.jwt(exp=second + 5).encode(), "noisy", second * 1000)
    assert len(verifier.verified) < 15


GRANTS = st.fixed_dictionaries(
    {
        "right": st.sampled_from(["register", "operate"]),
        "services": st.sampled_from([[], ["a"], ["b"]]),
        "locks": st.sampled_from([[], ["primary/"], ["job"]]),
    }
)


def allowed(site, secret):
    """The requests that succeed, of some that need a permission together with a service or a lock."""
    author = {"by": "x", "reason": "y", "dry_run": True, "strict": False}
    requests = {
        "drain": ("pull-out", {"instance": {"service_id": "a", "instance_id": "a"}, **author}),
        "machine": ("pull-out", {"machine": {"ip": "10.0.0.1"}, **author}),
        "revoke": ("locks/revoke", {"name": "job"}),
        "depose": ("locks/revoke", {"name": "primary/a"}),
        "override": ("/eureka/apps/a/a/status?value=OUT_OF_SERVICE", None, "PUT"),
    }
    statuses = {name: site.call(secret, *request).status_code for name, request in requests.items()}
    assert set(statuses.values()) <= {200, 403}, statuses
    site.call(site.admin_secret, "/eureka/apps/a/a/status", None, "DELETE")
    found = {name for name, status in statuses.items() if status == 200}
    found |= {"register"} if site.registers(secret, "a", "leased") else set()
    return found | ({"permanent"} if site.registers(secret, "a", "fixed", permanent=True) else set())


@pytest.mark.slow
@given(GRANTS, GRANTS)
@example(
    {"right": "register", "services": ["a"], "locks": ["job", "primary/"]}, {"right": "operate", "services": ["b"]}
)
@example({"right": "operate", "services": ["b"], "locks": ["primary/"]}, {"right": "operate", "services": ["a"]})
@settings(max_examples=12, deadline=None)
def test_several_tokens_allow_exactly_what_one_of_them_allows(shared, first, second):
    assert shared.registers(shared.admin_secret, "a")
    expected = set()
    for name, grant in (("first", first), ("second", second)):
        shared.grant(name, claims=[("sub", "both")], **grant)
        expected |= allowed(shared, shared.create("alone", **grant))
    assert allowed(shared, shared.jwt(sub="both")) == expected


def test_a_batch_may_need_several_tokens_and_an_expired_one_does_not_count(site):
    site.grant("carts", "register", services=["cart"], days=1)
    site.grant("shops", "register", services=["shop"])
    text = site.jwt(exp=NOW_S + 2 * 86_400)
    batch = {"instances": [snake_instance(name) for name in ("shop", "cart", "pay")]}
    assert len(site.call(text, "registry/register", batch).json()["failed_instances"]) == 1
    assert site.registers(text, "shop", "b")
    actors = {each["instance_id"]: each["actor"] for each in site.admin("history?service=shop").json()["events"]}
    assert actors == {"i1": {"token": "shops,carts", "subject": "ann"}, "b": {"token": "shops", "subject": "ann"}}
    site.now_ms += DAY_MS
    assert [site.registers(text, name) for name in ("shop", "cart")] == [True, False]


@pytest.mark.slow
def test_the_console_shows_each_viewer_behind_a_proxy_its_own_page(site):
    site.grant("admins", "admin", claims=[("sub", "<root>")])
    page = site.call(site.jwt(sub="<root>"), "/ui/tokens")
    assert "logged in as <strong><bdi>&lt;root&gt;" in page.text
    assert "Log out" not in page.text
    assert site.call(site.jwt(), "/ui/tokens").status_code == 403
    unmatched = site.call(site.jwt(groups=[]), "/ui/")
    assert (unmatched.status_code, "match no token" in unmatched.text) == (403, True)
    # A cookie comes first, but an outdated one does not hide the proxy's login.
    assert "<bdi>admin<" in site.call(site.jwt(), "/ui/", cookie=f"artemis-token={site.admin_secret}").text
    assert "<bdi>ann<" in site.call(site.jwt(), "/ui/", cookie="artemis-token=deleted").text


@pytest.mark.slow
def test_a_login_that_only_the_proxy_knows_keeps_the_console_open_to_an_address_unless_it_is_a_jwt():
    site = Company(anonymous_read=("192.0.2.0/24",))
    for login, status in (
        (PROXY_LOGIN, 200),
        ("Bearer of-the-proxy", 200),
        (f"Bearer {site.jwt(iss='urn:proxy')}", 401),
    ):
        assert site.ask("/ui/", method="GET", authorization=login).status_code == status
        assert site.ask("/ui/", method="GET", authorization=login, address="10.0.0.1").status_code in (401, 403)
