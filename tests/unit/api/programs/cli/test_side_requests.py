"""No command causes a denial on the side, whatever its token."""

import json
import shlex
from functools import partial
from pathlib import Path

import httpx
import pytest
from msgspec.structs import replace

from artemis import client
from artemis.api.programs.cli import api_client, removals, tools
from artemis.api.protocols.common.deployment import of_http_settings
from artemis.api.service.access.auth import Authorizer
from tests.support.applying import SETTINGS, Site
from tests.support.http import Api

TOKENS = {
    "keys": {"right": "none", "write_keys": ["k/"]},
    "part-of-a-folder": {"right": "read", "read_keys": [""], "write_keys": ["k/0", "k/1", "k/2"]},
    "read-keys": {"right": "none", "read_keys": ["k/"]},
    "locks": {"right": "none", "locks": ["job"]},
    "reader": {"right": "read"},
    "limited-reader": {"right": "read", "read_services": ["db"]},
    "registrar": {"right": "register", "exact_services": ["db"], "read_services": ["other"]},
    "operator": {"right": "operate", "exact_services": ["db"], "read_services": ["other"]},
    "prefix-operator": {"right": "operate", "services": ["d"], "read_services": ["other"]},
    "other-team": {"right": "operate", "services": ["web"], "read_services": ["web"]},
    "admin": {"right": "admin"},
}
DB = "db db-1 --url tcp://127.0.0.1:1 --permanent"
COMMANDS = (
    "kv import keys.json",
    "kv import keys.json --force",
    "kv get k/000",
    "kv export k/",
    "kv list",
    "kv history",
    "kv put k/001 1",
    "kv restore k/0 --to 1h --dry-run",
    "kv delete k/002 --dry-run",
    "kv delete k/002",
    "locks",
    "status",
    "services",
    "describe db",
    "history db",
    "traffic db",
    "why db",
    "checks list db",
    "listeners db --readers",
    "wait db",
    f"register {DB} --check http=http://127.0.0.1:1/?a=b",
    "register db --port 1 --ip 127.0.0.1",
    "pull-out db db-2 --reason r",
    "bring-back db db-2 --reason r",
    "rule delete db canary --reason r",
    "primary disable db",
    "failover set db --to eu",
    "failover unset db",
    "unregister db db-1",
    "region list",
    "region unexport us",
    "token update other --right read",
    "token delete other",
    "issuer remove other",
    "team delete other",
    "member remove n9",
)


@pytest.fixture
def site(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    new_client = api_client._new_client
    site = Site(monkeypatch, capsys, "eu")
    site.api = Api(site.node, SETTINGS, of_http_settings("n1", SETTINGS))
    for line in (
        f"register {DB}",
        "register db db-2 --port 2 --ip 127.0.0.1",
        "rule set db canary default=1 --reason r",
    ):
        site.run(line)
    site.run("kv put k/000 1")
    Path("keys.json").write_text(json.dumps([{"key": f"k/{number:03}", "value": None} for number in range(300)]))

    # From here on, commands build their clients and send their tokens as usual.
    site.credentials = {}
    monkeypatch.setattr(removals, "stderr_is_terminal", lambda: True)  # only then are definitions read
    monkeypatch.setattr(api_client, "_new_client", new_client)
    transport = httpx.MockTransport(site._handle)
    monkeypatch.setattr(client, "ArtemisClient", partial(client.ArtemisClient, transport=transport))
    return site


@pytest.fixture
def run(monkeypatch, capsys):
    """Runs a command, and returns its exit code, its output and the denials that it has caused."""
    denials = []
    monkeypatch.setattr(
        Authorizer, "_log_denial", lambda _self, _address, _reason, text, *_, **__: denials.append(text)
    )

    def run(line):
        denials.clear()
        code = tools.main(["--server=node.test", *shlex.split(line)])
        return code, "".join(capsys.readouterr()), list(denials)

    return run


@pytest.mark.slow
@pytest.mark.parametrize("name", TOKENS)
def test_only_the_request_that_ends_a_command_is_denied(site, run, monkeypatch, name):
    monkeypatch.setenv("ARTEMIS_TOKEN", site.post("tokens/create", id=name, **TOKENS[name])["token"])
    needless = {}
    for line in COMMANDS:
        code, printed, denials = run(line)
        if len(set(denials)) != (1 if code == 4 else 0):  # ``wait`` repeats its own lookup
            needless[line] = code, printed, denials
    assert not needless


@pytest.mark.slow
@pytest.mark.parametrize(("name", "has_hint"), [("keys", True), ("admin", True), ("part-of-a-folder", False)])
def test_an_import_advises_a_restore_if_its_token_may_run_it(site, run, monkeypatch, name, has_hint):
    monkeypatch.setenv("ARTEMIS_TOKEN", site.post("tokens/create", id=name, **TOKENS[name])["token"])
    code, printed, denials = run("kv import keys.json")
    assert (code, denials, "1 key with content" in printed) == (2, [], True)
    code, printed, denials = run("kv import keys.json --force")
    assert (code, denials, "kv restore k/" in printed) == (0, [], has_hint)


def test_an_import_with_a_forbidden_key_writes_none(site, run, monkeypatch):
    monkeypatch.setenv("ARTEMIS_TOKEN", site.post("tokens/create", id="ci", **TOKENS["keys"])["token"])
    Path("keys.json").write_text(json.dumps([{"key": key} for key in (*(f"k/{n}" for n in range(200)), "other")]))
    assert (run("kv import keys.json")[0], list(site.keys())) == (4, ["k/000"])


@pytest.mark.parametrize("name", ["registrar", "operator", "prefix-operator", "admin"])
def test_a_token_that_may_read_a_service_still_gets_its_notice(site, run, monkeypatch, name):
    monkeypatch.setenv("ARTEMIS_TOKEN", site.post("tokens/create", id=name, **TOKENS[name])["token"])
    assert "To restore it" in run("unregister DB db-1")[1]


@pytest.mark.parametrize(("right", "discovers"), [("none", False), ("read", True)])
@pytest.mark.parametrize("line", ["kv export k/", "lock job -- true"])
def test_the_other_members_are_discovered_if_the_token_may_list_them(site, run, monkeypatch, line, right, discovers):
    token = site.post("tokens/create", id="job", right=right, read_keys=["k/"], locks=["job"])["token"]
    monkeypatch.setenv("ARTEMIS_TOKEN", token)
    paths = []
    site.before_request = lambda request: paths.append(request.url.path)
    code, _, denials = run(line)
    assert (code, denials, any("up-registry-nodes" in path for path in paths)) == (0, [], discovers)


@pytest.mark.slow
def test_a_node_without_access_control_is_not_asked_about_a_token_that_it_ignores(site, run, monkeypatch):
    site.api = Api(site.node, replace(SETTINGS, access=replace(SETTINGS.access, mode="off")))
    monkeypatch.setenv("ARTEMIS_TOKEN", "of-another-cluster")
    code, printed, denials = run("unregister db db-1")
    assert (code, denials, "To restore it" in printed) == (0, [], True)
