"""People log in to the console in Chromium, through the real oauth2-proxy and a real OpenID provider."""

from __future__ import annotations

import secrets
import shutil
import subprocess

import httpx
import pytest
from playwright.sync_api import expect

from artemis.api.programs.cli import tools
from jepsen_lite.cluster import HOST, READY_S, Cluster, free_ports
from jepsen_lite.environment import download_environment
from jepsen_lite.waiting import eventually, until
from tests.support.environment import require
from tests.support.paths import ROOT
from tests.support.programs import running
from tools.browser import NoBrowser, chromium, new_page

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

CLIENT_SECRET = "of-the-tests"
ANN = "ann@shop.example"


@pytest.fixture
def browser():
    require("node", "npm", "oauth2-proxy")
    try:
        with chromium() as browser:
            yield browser
    except NoBrowser as exc:
        pytest.skip(str(exc))


@pytest.fixture
def registry(tmp_path):
    """One node with TLS and a worker, through which the actor has to reach the log. The proxy's address may read."""
    arguments = ["--readers=1", "--anonymous-read=127.0.0.0/8"]
    with Cluster(tmp_path / "registry", size=1, secure=True, arguments=arguments) as cluster:
        (tmp_path / "ca.pem").write_text(cluster.ca_pem)
        yield cluster


@pytest.fixture
def urls(registry, tmp_path, monkeypatch, request):
    """Start the provider, and the proxy with the example configuration. Yields the URLs of these two and the node.

    The optional parameter is a short lifetime of ID tokens, in seconds.
    """
    lifetime_s = getattr(request, "param", None)
    issuer, proxy = (f"http://{HOST}:{port}" for port in free_ports(2))
    node = f"https://{HOST}:{registry.addresses['n1'].http_port}"
    config = (ROOT / "configs" / "oauth2-proxy.cfg").read_text()
    for example, local in (
        ("127.0.0.1:4180", proxy.removeprefix("http://")),
        ("https://artemis.example", proxy),
        ("https://10.0.0.1:8443", node),
        ("https://login.example", issuer),
    ):
        assert f'"{example}' in config
        config = config.replace(f'"{example}', f'"{local}')
    if lifetime_s:
        config = config.replace('cookie_refresh = "4m"', 'cookie_refresh = "1s"')
    (tmp_path / "proxy.cfg").write_text(config)
    source = shutil.copytree(ROOT / "tests" / "oidc_provider", tmp_path / "provider")
    subprocess.run(["npm", "ci", "--prefer-offline"], cwd=source, env=download_environment(), check=True, timeout=120)

    monkeypatch.setenv("OAUTH2_PROXY_CLIENT_SECRET", CLIENT_SECRET)
    monkeypatch.setenv("OAUTH2_PROXY_COOKIE_SECRET", secrets.token_hex(16))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    arguments = issuer, f"{proxy}/oauth2/callback", CLIENT_SECRET, str(lifetime_s or 3_600)
    with running(tmp_path, "node", str(source / "provider.js"), *arguments):
        eventually(lambda: httpx.get(f"{issuer}/jwks", trust_env=False, timeout=READY_S), "the provider listens")
        with running(tmp_path, "oauth2-proxy", f"--config={tmp_path / 'proxy.cfg'}"):
            eventually(lambda: httpx.get(f"{proxy}/ping", trust_env=False, timeout=READY_S), "the proxy listens")
            yield issuer, proxy, node


def log_in(page, url, email):
    page.goto(url)
    page.get_by_label("Email").fill(email)
    page.get_by_role("button", name="Sign in").click()
    page.wait_for_url(url)


@pytest.fixture
def artemis(registry, urls, tmp_path, capsys):
    """Follow the manual's recipe, and return a function that runs further commands."""
    issuer, _, node = urls
    token_file = registry.data_dir("n1") / "admin-token"

    def run(command):
        access = [f"--server={node}", f"--cacert={tmp_path / 'ca.pem'}", f"--token-file={token_file}", "--timeout=30s"]
        assert tools.main([*command.split(), *access]) == 0
        return capsys.readouterr().out

    run(f"issuer add corp --url {issuer} --audience artemis --name-claim email")
    run("token create shop-people --issuer corp --claim groups=shop --right operate --service shop-")
    for port in (1, 2):
        run(f"register shop-cart cart-{port} --url http://{HOST}:{port}/ --permanent")
    return run


def test_a_person_logs_in_drains_an_instance_and_is_named_in_its_history(browser, registry, urls, artemis):
    _, proxy, _ = urls
    link = f"{proxy}/ui/service?id=shop-cart"
    with new_page(browser, refusals=True) as page:
        log_in(page, link, ANN)
        expect(page.locator("header")).to_contain_text(ANN)
        page.get_by_role("row", name="cart-1").get_by_role("link", name="Pull out").click()
        page.get_by_label("Reason").fill("its disk fails")
        page.get_by_label("Your name").fill("bob")
        page.get_by_role("button", name="Pull out").click()
        expect(page.locator("main")).to_contain_text("Pulled out.", timeout=15_000)
        page.goto(f"{proxy}/ui/history?actor={ANN}")
        expect(page.get_by_role("row", name="its disk fails")).to_contain_text(f"{ANN} token shop-people note: bob")

    # The provider knows this person too, but no token names her group.
    with new_page(browser, refusals=True) as page:
        log_in(page, link, "eve@sales.example")
        assert page.reload().status == 403
        expect(page.get_by_role("row", name="groups sales")).to_be_visible()
        assert "cart-1" not in page.content()

    with new_page(browser, refusals=True) as page:
        log_in(page, link, "many@shop.example")
        assert page.reload().status == 200
        expect(page.locator("main")).to_contain_text("cart-1")

    registry.kill("n1")
    registry.restart("n1")
    registry.wait_ready()
    _, row = artemis(f"history --actor {ANN}").splitlines()
    assert row.endswith(f"{ANN} (shop-people)")


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("urls", [15], indirect=True)
@pytest.mark.parametrize("stream", ["open", "closed"])
def test_an_open_page_outlasts_a_refresh_without_an_id_token(browser, urls, artemis, tmp_path, stream):
    """The ID token expires while the page has its event stream, or before the page asks for one."""
    _, proxy, _ = urls
    link = f"{proxy}/ui/service?id=shop-cart"
    with new_page(browser, refusals=True) as page:
        if stream == "closed":
            page.add_init_script("Object.defineProperty(document, 'hidden', {value: true, configurable: true})")
        log_in(page, link, ANN)
        if stream == "closed":
            until(lambda: page.request.get(f"{proxy}/api/whoami").status == 401, "the ID token expires", 60)
        with page.expect_response(lambda response: "/oauth2/callback" in response.url, timeout=60_000):
            page.evaluate("delete document.hidden; document.dispatchEvent(new Event('visibilitychange'))")
        page.wait_for_url(link)
        expect(page.locator("header")).to_contain_text(ANN)
        expect(page.locator("main")).to_contain_text("cart-1")
    assert any("refreshed without an ID token" in log.read_text() for log in tmp_path.glob("node*"))
