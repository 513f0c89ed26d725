"""The keys of an issuer are validated when it is added, and follow its provider."""

import asyncio
import ssl
import threading
from itertools import chain, repeat
from types import SimpleNamespace

import httpx
import pytest
import trustme
from cryptography.hazmat.primitives.asymmetric import rsa
from jwt.algorithms import RSAAlgorithm

from artemis.access.issuers import SetIssuerKeys
from artemis.api.common.access.jwks import parse_jwks
from artemis.api.service.access import authenticator
from artemis.api.service.access.admin import refresh
from jepsen_lite.waiting import until_async
from tests.support.identity import DISCOVERY, Company, Provider, jwk, sign
from tests.support.sockets import play


@pytest.fixture
def provider():
    with Provider() as provider:
        yield provider


@pytest.fixture(scope="module")
def shared():
    return Company()


@pytest.fixture
def site(provider, monkeypatch):
    monkeypatch.setattr(authenticator, "KEYS_WAIT_S", 60)
    site = Company()
    site.issuer_url = provider.url
    assert site.add_issuer(url=provider.url + "/").json()["issuer"]["url"] == provider.url
    site.grant("people")
    provider.requests.clear()
    return site


def refusal(site, **fields):
    before = site.admin("issuers").json()
    response = site.add_issuer(**fields)
    assert (response.status_code, site.admin("issuers").json()) == (400, before)
    return response.json()["message"]


@pytest.mark.parametrize(
    ("path", "document", "cause"),
    [
        (DISCOVERY, 404, "responded with HTTP 404"),
        (DISCOVERY, 302, "responded with HTTP 302"),
        (DISCOVERY, b"<html>", "is not JSON"),
        (DISCOVERY, [], "has no valid issuer"),
        (DISCOVERY, {"issuer": "urn:other", "jwks_uri": "x"}, "names the issuer urn:other"),
        ("/keys", 401, "a valid bearer token"),
        ("/keys", {"keys": []}, "has no usable signing key"),
        ("/keys", ["x" * 300_000], "has more than"),
    ],
)
def test_a_wrong_url_is_refused(shared, provider, path, document, cause):
    provider.documents[path] = document
    message = refusal(shared, url=provider.url)
    assert message.startswith(f"url: {provider.url}{path} ")
    assert cause in message
    assert "/elsewhere" not in provider.requests


def test_keys_come_only_over_tls_or_loopback(shared, provider):
    # This spelling would reach the provider, but does not count as loopback.
    remote = provider.url.replace("127.0.0.1", "127.1")
    assert "must use https://" in refusal(shared, url=remote)
    provider.documents[DISCOVERY]["jwks_uri"] = f"{remote}/keys"
    assert "must use https://" in refusal(shared, url=provider.url)
    assert provider.requests == [DISCOVERY]
    assert "is not an https:// URL" in refusal(shared, url="127.0.0.1")
    assert "hunter2" not in refusal(shared, url=provider.url.replace("//", "//ann:hunter2@")) + str(shared.lines)


@pytest.mark.slow
def test_wrong_fixed_keys_are_refused(shared):
    weak = RSAAlgorithm.to_jwk(rsa.generate_private_key(65537, 1024).public_key(), as_dict=True)
    for keys, cause in (
        (None, "is not a JSON Web Key Set"),
        ([jwk("k1"), jwk("k2", d="c2VjcmV0")], "private or symmetric"),
        ([{"kty": "oct", "k": "c2VjcmV0"}], "private or symmetric"),
        ([jwk("k1", use="enc")], "is not for signatures"),
        ([jwk("k1", alg="HS256")], "unsupported"),
        ([jwk("k1", x=jwk("k2")["x"])], "invalid parameters"),
        ([jwk("k1", kty="OKP")], "invalid parameters"),
        ([{"kty": "RSA", "n": 5}], "invalid parameters"),
        ([weak], "has 1024 bits"),
        ([jwk("k1")] * 65, "the limit is 64"),
    ):
        assert cause in refusal(shared, jwks={"keys": keys})
    assert "cannot be combined" in refusal(shared, jwks={"keys": [jwk("k1")]}, bearer="x")


def test_a_provider_may_need_a_ca_a_bearer_token_and_another_address(shared):
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    ca = "# Zürich\n" + authority.cert_pem.bytes().decode()
    with Provider(context, bearer="hunter2") as provider:
        assert "certificate verify failed" in refusal(shared, url=provider.url, bearer="hunter2")
        assert "ca: has no valid PEM" in refusal(shared, url=provider.url, ca="text")
        assert "HTTP 403" in refusal(shared, url=provider.url, ca=ca)
        response = shared.add_issuer(jwks_url=f"{provider.url}/keys", ca=ca, bearer="hunter2")
    assert shared.call(shared.jwt(), "whoami").json()["issuer"] == "corp"
    assert response.json()["issuer"]["fixed_keys"] is False
    assert "hunter2" not in f"{response.text}{shared.admin('issuers').text}{shared.lines}"


@pytest.mark.slow
def test_the_first_jwt_with_a_new_key_is_accepted(site, provider):
    old = site.jwt()
    assert (site.status(old), provider.requests) == (200, [])
    provider.publish("k2")
    assert [site.status(site.jwt("k2")), site.status(old)] == [200, 401]


def key_set(*names):
    return {"keys": [jwk(name) for name in names]}


@pytest.mark.slow
@pytest.mark.parametrize("first", [key_set("k1"), 503], ids=["outdated", "failed"])
def test_one_bad_response_of_the_provider_refuses_no_new_key(site, provider, first):
    provider.documents["/keys"] = chain([first], repeat(key_set("k1", "k2")))
    assert site.status(site.jwt("k2")) == 200


def test_a_key_that_an_outdated_set_has_removed_is_fetched_again(site, provider):
    text = site.jwt()
    assert site.status(text) == 200
    issuer = site.node.registry.issuers.by_name["corp"]
    asyncio.run(site.node.propose(SetIssuerKeys("corp", issuer.version, parse_jwks(key_set("k0"))), timeout_ms=1_000))
    assert (site.status(text), provider.requests) == (200, [DISCOVERY, "/keys"])


@pytest.mark.parametrize(("published", "final_status"), [("k2", 200), ("k1", 401)])
def test_until_a_slow_fetch_ends_the_error_is_one_to_retry(site, provider, monkeypatch, published, final_status):
    monkeypatch.setattr(authenticator, "KEYS_WAIT_S", 0)
    may_respond = threading.Event()
    provider.documents["/keys"] = (may_respond.wait(60) and key_set(published) for _ in repeat(None))

    async def story():
        transport, headers = httpx.ASGITransport(site.app), {"authorization": f"Bearer {site.jwt('k2')}"}
        async with httpx.AsyncClient(transport=transport, base_url=site.url, headers=headers) as client:
            for response in await client.get("/api/services"), await client.post("/api/keys/put", json={}):
                assert (response.status_code, "www-authenticate" in response.headers) == (503, True)
            assert response.headers["x-artemis-outcome"] == "not-applied"
            may_respond.set()
            await until_async(lambda: not site.app.state.deps.layer.authorizer.authenticator._key_searches)
            assert (await client.get("/api/services")).status_code == final_status

    play(story)


@pytest.mark.parametrize(
    ("query", "headers", "wait_s"),
    [
        ("", {"x-artemis-timeout-ms": "600"}, 0.3),
        ("?timeoutMs=100", {}, 0.05),
        ("?timeout-ms=100", {"x-artemis-timeout-ms": "600"}, 0.3),
        ("", {"x-artemis-timeout-ms": "30000"}, 12),
        ("", {}, 10),
        ("", {"x-artemis-timeout-ms": "soon"}, 10),
    ],
)
def test_a_request_waits_for_keys_for_at_most_half_of_its_timeout(site, provider, monkeypatch, query, headers, wait_s):
    waits = []

    def wait(tasks, timeout):
        waits.append(timeout)
        return asyncio.wait(tasks)

    monkeypatch.setattr(authenticator, "KEYS_WAIT_S", 12)
    monkeypatch.setattr(authenticator, "asyncio", SimpleNamespace(**{**vars(asyncio), "wait": wait}))
    provider.publish("k2")
    status = site.call(site.jwt("k2"), f"whoami{query}", **headers).status_code
    assert (waits, status) == ([wait_s], 200)


def test_a_short_request_is_refused_while_the_provider_hangs_and_the_new_key_passes_afterwards(site, provider):
    may_respond = threading.Event()
    provider.documents["/keys"] = (may_respond.wait(60) and key_set("k2") for _ in repeat(None))

    async def story():
        headers = {"authorization": f"Bearer {site.jwt('k2')}", "x-artemis-next-token": "ready"}
        async with httpx.AsyncClient(transport=httpx.ASGITransport(site.app), base_url=site.url) as client:
            response = await client.get("/api/services", headers={**headers, "x-artemis-timeout-ms": "20"})
            assert (response.status_code, "www-authenticate" in response.headers) == (503, True)
            may_respond.set()
            assert (await client.get("/api/services", headers=headers)).status_code == 200

    play(story)


@pytest.mark.slow
def test_beyond_the_rate_limit_a_new_key_waits_and_a_missing_one_stays_refused(site, provider, monkeypatch):
    monkeypatch.setattr(refresh, "DEMAND_INTERVAL_S", 1_000)
    assert [site.status(site.jwt("forged")) for _ in range(3)] == [401] * 3
    provider.publish("k2")
    assert [site.status(site.jwt(key)) for key in ("k2", "forged")] == [503, 401]
    site.app.state.deps.layer.key_refresher._progress["corp"].next_demand_at = 0
    assert site.status(site.jwt("k2")) == 200


@pytest.mark.slow
def test_unknown_keys_cause_few_fetches_and_choose_no_url(site, provider, monkeypatch):
    monkeypatch.setattr(refresh, "DEMAND_INTERVAL_S", 1_000)
    provider.documents["/forged"] = {"keys": [jwk("k2")]}
    for number in range(20):
        assert site.status(sign(site.claims(jti=number), "k2", jku=f"{provider.url}/forged")) == 401
    assert provider.requests == [DISCOVERY, "/keys"] * refresh.DEMAND_BURST


@pytest.mark.slow
@pytest.mark.parametrize("fault", [503, {"keys": []}])
def test_the_leader_follows_the_provider_and_keeps_the_keys_through_an_outage(site, provider, monkeypatch, fault):
    for name in ("POLL_S", "REFRESH_S", "DEMAND_INTERVAL_S"):
        monkeypatch.setattr(refresh, name, 0.01)
    refresher = site.app.state.deps.layer.key_refresher

    def run_until(condition):
        async def story():
            task = asyncio.ensure_future(refresher.run())
            await until_async(lambda: condition() and not refresher._progress["corp"].task)
            task.cancel()

        play(story)

    provider.documents["/keys"] = fault
    run_until(refresher.failures)
    assert site.status(site.jwt()) == 200
    provider.publish("k2")
    run_until(lambda: not refresher.failures())
    assert site.admin("issuers").json()["issuers"][0]["key_ids"] == ["k2"]


@pytest.mark.slow
def test_a_late_fetch_does_not_bring_back_a_replaced_key(site):
    former = site.node.registry.issuers.by_name["corp"]
    site.admin("issuers/remove", {"name": "corp"})
    site.add_issuer(jwks={"keys": [jwk("k2")]})
    asyncio.run(site.node.propose(SetIssuerKeys("corp", former.version, former.keys), timeout_ms=1_000))
    assert [site.status(site.jwt(key)) for key in ("k1", "k2")] == [401, 200]
