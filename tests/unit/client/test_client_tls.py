"""Certificates, headers and credentials: both clients take them as httpx does."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from pathlib import Path

import httpx
import pytest
import trustme

from artemis.client import ArtemisClient, InvalidInput, Unavailable
from tests.support.client_tls import both_clients, server_side, trusting
from tests.support.fake_cluster import FakeCluster
from tests.support.socket_cluster import serving

Register = Callable[..., None]


@pytest.fixture(scope="module")
def authority() -> trustme.CA:
    return trustme.CA()


@pytest.mark.sample(1)
@both_clients
def test_only_certificates_of_a_known_authority_are_accepted(register: Register, authority: trustme.CA) -> None:
    cluster = FakeCluster()
    with serving(cluster, tls=server_side(authority)) as address:
        with pytest.raises(Unavailable, match="certificate verify failed") as caught:
            register(address)
        assert caught.value.definite
        assert "gave no usable response" in str(caught.value)
        assert "is the registry running" not in str(caught.value)
        assert cluster.requests == []
        register(address, verify=trusting(authority))
        register(address, verify=False)
    assert [kind for kind, _ in cluster.applied] == ["register", "unregister"] * 2


@both_clients
def test_a_certificate_for_another_name_is_refused(register: Register, authority: trustme.CA) -> None:
    with serving(FakeCluster(), tls=server_side(authority, "other.test")) as address:
        with pytest.raises(Unavailable, match="certificate verify failed"):
            register(address, verify=trusting(authority))


@pytest.mark.sample(1)
@pytest.mark.filterwarnings("ignore:`verify=<str>` is deprecated")  # by httpx, which still takes it
@both_clients
def test_the_authority_may_be_a_file_or_named_by_the_environment(
    register: Register, authority: trustme.CA, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "authority.pem"
    authority.cert_pem.write_to_path(file)
    with serving(FakeCluster(), tls=server_side(authority)) as address:
        register(address, verify=str(file))
        monkeypatch.setenv("SSL_CERT_FILE", str(file))
        register(address)


@pytest.mark.sample(1)
@both_clients
def test_a_client_shows_its_certificate(register: Register, authority: trustme.CA, tmp_path: Path) -> None:
    tls = server_side(authority)
    tls.verify_mode = ssl.CERT_REQUIRED
    authority.configure_trust(tls)
    issued = authority.issue_cert("orders.test")
    certificate, key, whole = (tmp_path / name for name in ("certificate.pem", "key.pem", "whole.pem"))
    issued.cert_chain_pems[0].write_to_path(certificate)
    issued.private_key_pem.write_to_path(key)
    issued.private_key_and_cert_chain_pem.write_to_path(whole)
    with serving(FakeCluster(), tls=tls) as address:
        with pytest.raises(Unavailable):
            register(address, verify=trusting(authority))
        register(address, verify=trusting(authority), cert=(str(certificate), str(key)))
        register(address, verify=trusting(authority), cert=str(whole))


@both_clients
@pytest.mark.parametrize("auth", [("user", "secret"), httpx.BasicAuth("user", "secret")], ids=["pair", "object"])
def test_headers_and_credentials_go_with_each_request(register: Register, auth: object) -> None:
    cluster = FakeCluster()
    with serving(cluster) as address:
        register(address, headers={"x-team": "sales"}, auth=auth)
    assert len(cluster.requests) >= 2
    for request in cluster.requests:
        assert request.headers["x-team"] == "sales"
        assert request.headers["authorization"] == "Basic dXNlcjpzZWNyZXQ="


@pytest.mark.sample(1)
@both_clients
def test_files_may_be_given_as_paths(register: Register, authority: trustme.CA, tmp_path: Path) -> None:
    ca, both, certificate, key = (tmp_path / name for name in ("ca", "both", "certificate", "key"))
    issued = authority.issue_cert("client.test")
    authority.cert_pem.write_to_path(ca)
    issued.private_key_and_cert_chain_pem.write_to_path(both)
    issued.cert_chain_pems[0].write_to_path(certificate)
    issued.private_key_pem.write_to_path(key)
    tls = server_side(authority)
    authority.configure_trust(tls)
    tls.verify_mode = ssl.CERT_REQUIRED
    cluster = FakeCluster()
    with serving(cluster, tls=tls) as address:
        for cert in (both, (certificate, key), [certificate, str(key)]):
            register(address, verify=ca, cert=cert)
        for field, wrong in (("verify", tmp_path / "missing"), ("verify", b"ca.pem"), ("cert", 7)):
            with pytest.raises(InvalidInput) as caught:
                register(address, **{field: wrong})
            assert caught.value.field == field
    assert [kind for kind, _ in cluster.applied] == ["register", "unregister"] * 3


def test_relative_files_are_reloaded_after_a_change_of_directory(authority, tmp_path, monkeypatch):
    def write_files(issuer):
        issuer.cert_pem.write_to_path(tmp_path / "ca")
        issuer.issue_cert("client.test").private_key_and_cert_chain_pem.write_to_path(tmp_path / "cert")

    tls = server_side(authority)
    authority.configure_trust(tls)
    tls.verify_mode = ssl.CERT_REQUIRED
    write_files(trustme.CA(organization_name="a former authority"))
    monkeypatch.chdir(tmp_path)
    with serving(FakeCluster(), tls=tls) as address, ArtemisClient([address], verify="ca", cert="cert") as client:
        monkeypatch.chdir("/")  # as a daemon does
        write_files(authority)
        assert client.lookup("orders").instances == ()
