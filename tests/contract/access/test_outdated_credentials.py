"""``artemis status`` names the clients whose credentials are not renewed, and no routine renewal or rotation."""

import pytest

from artemis.api.service.access import outdated_credentials
from tests.support.identity import Company

MINUTE_MS = 60_000


@pytest.fixture
def site():
    site = Company()
    site.grant("people")
    return site


def findings(site, code):
    found = [each["message"] for each in site.admin("status/report").json()["findings"] if each["code"] == code]
    assert (f'code="{code}"' in site.admin("/metrics").text) == bool(found)
    public = site.ask("/readyz?verbose", method="GET").text
    assert not any(message in public for message in found)
    return found


def keep_sending(site, *secrets, interval_ms=10_000, count=3):
    for _ in range(count):
        site.now_ms += interval_ms
        statuses = {site.status(secret) for secret in secrets}
    return statuses


def test_clients_that_keep_sending_expired_jwts_are_reported_until_they_stop(site):
    pods = [site.jwt(sub=f"pod-{number}", exp=site.now_ms // 1000 + number) for number in (1, 2)]
    assert keep_sending(site, *pods) == {401}
    (message,) = findings(site, "jwt-expired")
    assert "2 clients with an expired JWT of the issuer corp, such as pod-1 at 192.0.2.7 since 2023-11-14" in message
    site.now_ms += 2 * MINUTE_MS
    assert not findings(site, "jwt-expired")


def test_renewals_and_forged_jwts_are_not_reported(site):
    for _ in range(3):  # all watches of a client are refused when its JWT expires
        keep_sending(site, site.jwt(exp=site.now_ms // 1000), interval_ms=0, count=10)
        site.now_ms += MINUTE_MS
    keep_sending(site, site.jwt("k2", exp=1), site.jwt(aud="other", exp=1), site.jwt(iss="urn:other", exp=1))
    assert not findings(site, "jwt-expired")


def test_the_number_of_remembered_jwts_is_bounded(site, monkeypatch):
    monkeypatch.setattr(outdated_credentials, "CREDENTIALS_MAX", 2)
    keep_sending(site, *(site.jwt(sub=str(number), exp=1) for number in range(5)))
    assert "2 clients" in findings(site, "jwt-expired")[0]


@pytest.mark.slow
@pytest.mark.parametrize("overlap_ms", [40 * MINUTE_MS, 24 * 60 * MINUTE_MS])
def test_a_former_secret_is_reported_in_the_last_quarter_of_its_overlap_and_after_it(site, overlap_ms):
    old = site.create("shop")
    new = site.admin("tokens/rotate", {"id": "shop", "overlap_ms": overlap_ms}).json()["token"]

    def after(share, secret):
        status = keep_sending(site, secret, interval_ms=int(share * overlap_ms), count=1)
        return status, findings(site, "token-rotated")

    assert after(0.7, old) == ({200}, [])
    assert after(0.1, new) == ({200}, [])
    _, (message,) = after(0, old)
    assert "a client at 192.0.2.7 still uses a former secret of token shop, which expires at" in message
    assert after(0.15, new) == ({200}, [])
    status, (message,) = after(0.1, old)
    assert (status, "which expired at" in message) == ({401}, True)
