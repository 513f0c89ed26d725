"""The fetch of signing keys follows ``HTTPS_PROXY`` and ``NO_PROXY``, whatever else the latter contains."""

import asyncio
import ssl

import httpx
import pytest
import trustme

from artemis.access.issuers import KeySource
from artemis.api.service.access.admin.provider import FetchError, fetch_keys
from artemis.api.service.access.admin.proxies import proxy_for
from tests.support.identity import DISCOVERY, Provider

PROXY = "http://127.0.0.1:9"
UNPARSED = "fd00::/8,[fd01::1],fe80::1%eth0,a:b,[,http://[,xn--"
"""Entries on which httpx fails."""
ENTRIES = (
    *("", "*", "corp.test", ".corp.test", "*.corp.test", "CORP.test", " corp.test ", "login.corp.test:8443"),
    *("corp.test:443", "https://corp.test", "http://corp.test", "all://*.corp.test", "https://*corp.test:8443"),
    *("192.0.2.1", "192.0.2.0/24", "192.0.2.1/32", "192.0.2.1:8443", "2001:db8::1", "https://[2001:db8::1]"),
)
HOSTS = ("corp.test", "login.corp.test", "Login.Corp.test:8443", "mycorp.test", "192.0.2.1:8443", "[2001:db8::1]")


@pytest.mark.parametrize("entry", ENTRIES)
def test_an_entry_means_what_it_means_to_httpx_beside_any_other(monkeypatch, entry):
    urls = [f"https://{host}/keys" for host in HOSTS]
    monkeypatch.setenv("HTTPS_PROXY", PROXY)
    monkeypatch.setenv("NO_PROXY", entry)
    with httpx.Client(verify=False) as client:  # it sends nothing
        expected = [None if client._transport_for_url(httpx.URL(url)) is client._transport else PROXY for url in urls]
    for value in (entry, f"{UNPARSED},{entry}"):
        monkeypatch.setenv("NO_PROXY", value)
        assert list(map(proxy_for, urls)) == expected


def test_an_ipv6_network_covers_only_its_addresses(monkeypatch):
    monkeypatch.setenv("ALL_PROXY", PROXY.removeprefix("http://"))
    monkeypatch.setenv("NO_PROXY", "fd00::/8")
    hosts = ("[fd12::1]:6443", "[fe00::1]", "192.0.2.1", "corp.test")
    assert [proxy_for(f"https://{host}/") for host in hosts] == [None, PROXY, PROXY, PROXY]
    monkeypatch.delenv("ALL_PROXY")
    assert proxy_for("https://corp.test/") is None


def test_each_url_of_a_fetch_goes_its_own_way(monkeypatch):
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("login.test").configure_cert(context)
    source, tunnels = KeySource(ca=authority.cert_pem.bytes().decode()), []

    async def copy(reader, writer):
        while data := await reader.read(65_536):
            writer.write(data)
        writer.close()

    async def fetch(provider):
        port = httpx.URL(provider.url).port

        async def tunnel(reader, writer):
            tunnels.append((await reader.readuntil(b"\r\n\r\n")).split()[1].decode())
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer), return_exceptions=True)

        async with await asyncio.start_server(tunnel, "127.0.0.1", 0) as proxy:
            monkeypatch.setenv("HTTPS_PROXY", f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
            monkeypatch.setenv("NO_PROXY", "fd00::/8,127.0.0.1")
            provider.documents[DISCOVERY] = {"issuer": "https://login.test", "jwks_uri": "https://login.test/keys"}
            assert len((await fetch_keys("https://login.test", source, 30)).keys) == 1
            assert set(tunnels) == {"login.test:443"}

            # The certificate does not name this address, which shows that the provider was reached.
            provider.documents[DISCOVERY]["jwks_uri"] = f"{provider.url}/keys"
            with pytest.raises(FetchError, match="certificate verify failed"):
                await fetch_keys("https://login.test", source, 30)
            assert set(tunnels) == {"login.test:443"}

    with Provider(context) as provider:
        asyncio.run(fetch(provider))
