"""Tokens and issuers in ``artemis apply`` and ``artemis export``."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from artemis import formats
from artemis.access.issuers import Issuer, PutIssuer
from artemis.access.tokens import PutToken, Token, UseTokens
from artemis.api.config.settings import AccessSettings
from artemis.api.service.apply import access, planning
from artemis.apply.ownership import ObjectRef, SetEntry, UpdateSet
from artemis.transactions import Transaction
from tests.support import applying
from tests.support.applying_access import CORP, GATEWAY, ORDERS, PEOPLE, SECRETS, bearer, jwt, secret_site
from tests.support.http import ADMIN, NOW_MS
from tests.support.identity import Provider


@pytest.fixture
def site(monkeypatch, capsys, tmp_path):
    return secret_site(monkeypatch, capsys, tmp_path)


@pytest.mark.slow
def test_a_cluster_is_rebuilt_from_its_export(site):
    site.define(ORDERS, PEOPLE, GATEWAY, issuers=[CORP])
    plan = site.run("apply -f access --dry-run", 1)
    assert "+ token orders\n    right: register\n    exact_services: orders\n    secret: (secret)\n" in plan
    assert site.token("orders") is None
    assert "4 created" in site.run("apply -f access")
    site.assert_matches("-f access")
    assert "s3cret" not in json.dumps([site.get("tokens"), site.get("history?include=tokens")])
    assert b"s3cret" not in repr(site.cluster.log).encode()

    site.run("export copy --set access --with-values --with-access")
    assert "s3cret" not in "".join(file.read_text() for file in Path("copy").iterdir())
    site.assert_matches("-f copy")
    site.use_log_format(formats.ACCESS_IN_SETS)
    site.run("apply -f copy")
    site.assert_matches("-f access")
    assert site.whoami(SECRETS["A"]) == ["orders"]
    assert site.whoami(jwt(groups=["shop", "staff"], team="a")) == ["people"]
    assert site.whoami(jwt(groups=["shop"], team="a")) == []
    gateway = site.token("gateway")
    assert (gateway.is_for_certificate, gateway.read_keys, gateway.locks) == (True, ("",), ("a",))
    assert gateway.ends_at_ms == 4_070_908_800_000


@pytest.mark.slow
def test_tokens_of_commands_are_exported_without_a_secret_and_keep_it(site):
    secret = site.post("tokens/create", id="ci", right="operate", services=["pay", "a,b-"], days=3, literal=True)[
        "token"
    ]
    site.commit(PutToken(Token("export-west", b"x" * 32, "export")))
    printed = site.run("export copy --set access --format json --with-access")
    assert "Left out token export-west" in printed
    assert "no secret for 1 token" in printed
    before = site.token("ci")
    assert "1 adopted" in site.run("apply -f copy --adopt")
    assert site.token("ci") is before

    (exported,) = json.loads(Path("copy/tokens.json").read_text())["tokens"]
    site.define(exported | {"right": "register"})
    assert "right: operate -> register" in site.run("apply -f access")
    assert site.whoami(secret) == ["ci"]
    site.define({"name": "export-west", "right": "read"})
    assert "is an export" in site.refused("apply -f access --force")
    assert "tokens" not in site.run("export --service pay")


@pytest.mark.parametrize(
    ("fields", "value", "message"),
    [
        ({"secret": SECRETS["B"]}, None, "secret: must not be in the file"),
        ({}, "s3cret" + "x" * 25, "secret: must have 32 to 1024 characters"),
        ({}, "s3cret " + "x" * 32, "secret: has spaces"),
        ({}, "es3cret.x." + "x" * 32, "secret: has the form of a JWT"),
        ({}, "", "the variable A is not set, and the cluster has no such value"),
        ({"secret": None}, None, "secret: is required without certificate or issuer"),
        ({"certificate": True}, None, "secret: cannot be combined with certificate"),
        ({"name": "n1:admin-token"}, None, "name: must be 1 to 64 letters"),
        ({"services": ["pay"]}, None, "services[0]: 'pay' would also cover every longer name"),
        ({"services": ["*"]}, None, "services: * covers all services, so it cannot be combined"),
        ({"read_services": ["*", "a-"]}, None, "read_services: * covers all services, so it cannot be combined"),
        ({"write_keys": [""]}, None, "write_keys[0]: must not be empty"),
        ({"exact_services": ["a,b"]}, None, "is one literal value"),
        ({"right": "admin"}, None, "only the register and operate permissions can be limited"),
        ({"ends_at": "2030-01-01"}, None, "ends_at: must be a time"),
        ({"secret": None, "issuer": "corp"}, None, "claims: at least one is required"),
        ({"secret": None, "issuer": "corp", "claims": {"a": "b", "c": []}}, None, "claims: each needs a value"),
        ({"secret": None, "issuer": "corp", "claims": {"a": [1]}}, None, "claims.a[0]: must be text"),
        ({"secret": None, "issuer": "corp", "claims": {"a": "b"}}, None, "issuer: there is no issuer 'corp'"),
    ],
)
def test_an_invalid_token_is_refused(site, monkeypatch, fields, value, message):
    if value is not None:
        monkeypatch.setenv("A", value)
    site.define(ORDERS | fields)
    assert message in site.refused("apply -f access")


def test_a_secret_belongs_to_one_token(site):
    site.define(ORDERS, ORDERS | {"name": "cart"})
    assert "is also the secret of token orders" in site.refused("apply -f access --force")
    site.define(ORDERS)
    site.run("apply -f access")
    site.post("tokens/rotate", id="orders")  # the secret still works during the overlap
    site.define(ORDERS | {"name": "cart"})
    assert "is also the secret of token orders" in site.refused("apply -f access --force")


def test_a_secret_that_another_token_gets_during_the_apply_is_refused(site, monkeypatch):
    site.define(ORDERS)
    compare, calls = planning.ObjectPlanner.compare, []

    async def compare_meanwhile(self, definition, ref):
        comparison = await compare(self, definition, ref)
        calls.append(ref)
        if len(calls) == 2:  # the first is for the dry run
            await site.node.propose(PutToken(Token("rival", comparison.step.token.digest, "read")), timeout_ms=1_000)
        return comparison

    monkeypatch.setattr(planning.ObjectPlanner, "compare", compare_meanwhile)
    assert "is also the secret of token rival" in site.run("apply -f access", 2)
    assert site.token("orders") is None


@pytest.mark.slow
def test_a_new_secret_replaces_that_of_the_last_apply_but_not_a_rotated_one(site, monkeypatch):
    site.define(ORDERS)
    site.run("apply -f access")
    site.commit(UseTokens(("orders",), NOW_MS))
    monkeypatch.setenv("A", SECRETS["B"] + "\n")
    assert "secret: (secret) -> (secret)" in site.run("apply -f access")
    assert (site.whoami(SECRETS["A"]), site.whoami(SECRETS["B"])) == (None, ["orders"])

    rotated = site.post("tokens/rotate", id="orders", overlap_ms=0)["token"]
    assert "put its current secret into the variable" in site.refused("apply -f access")
    monkeypatch.delenv("A")
    assert "the variable A is not set" in site.refused("apply -f access")
    assert "no changes" in site.run("apply -f access --force")
    monkeypatch.setenv("A", rotated)
    assert "no changes" in site.run("apply -f access")
    site.assert_matches("-f access")
    monkeypatch.setenv("A", SECRETS["C"])
    site.run("apply -f access --force")
    assert (site.whoami(rotated), site.whoami(SECRETS["C"])) == (None, ["orders"])


@pytest.mark.parametrize(
    ("token", "issuer", "message"),
    [
        (PEOPLE | {"claims": {"groups": "shop", "team": "a"}}, CORP, "no longer require the claim 'groups=staff'"),
        (PEOPLE | {"claims": PEOPLE["claims"] | {"team": "*"}}, CORP, "claims.team: '*' is one literal value"),
        ({"name": "people", "right": "read", "certificate": True}, CORP, "between secret, certificate and JWT"),
        (PEOPLE, CORP | {"url": "urn:other"}, "would lose the URL 'urn:corp'"),
    ],
)
def test_what_the_commands_refuse_requires_force(site, token, issuer, message):
    site.define(PEOPLE, issuers=[CORP])
    site.run("apply -f access")
    site.define(token, issuers=[issuer])
    assert message in site.refused("apply -f access")
    assert "1 updated" in site.run("apply -f access --force")
    site.assert_matches("-f access")


@pytest.mark.slow
def test_an_issuer_is_fetched_when_it_changes_and_its_bearer_goes_nowhere_else(site, monkeypatch):
    with Provider(bearer=SECRETS["B"]) as provider:
        issuer = {"name": "k8s", "url": provider.url + "/", "audiences": ["artemis"], "bearer": {"env": "B"}}
        site.define(issuers=[issuer | {"bearer": {"env": "C"}}])
        assert "HTTP 403" in site.refused("apply -f access --dry-run")
        site.define(issuers=[issuer])
        assert "bearer: (secret)" in site.run("apply -f access")
        assert [key.id for key in site.node.registry.issuers.by_name["k8s"].keys] == ["k1"]
        provider.requests.clear()
        site.assert_matches("-f access")
        assert 'env = "B"' in site.run("export --with-values --with-access")

        monkeypatch.delenv("B")
        site.define(issuers=[issuer | {"jwks_url": f"{provider.url}/elsewhere"}])
        assert "the cluster has no such value to keep" in site.refused("apply -f access --force")
        assert not provider.requests
        site.define(issuers=[issuer | {"audiences": ["artemis", "more"]}])
        assert "1 updated" in site.run("apply -f access --force")


def test_the_node_refuses_a_fixed_key_that_cannot_be_loaded(site):
    site.define(issuers=[CORP | {"jwks": json.dumps({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "AA"}]})}])
    assert "jwks: has no usable signing key: key 1 has invalid parameters" in site.refused("apply -f access")
    assert not site.node.registry.issuers.by_name


def test_a_prune_revokes_a_rotated_token_and_spares_the_one_in_use(site):
    boss = {"name": "boss", "right": "admin", "issuer": "corp", "claims": {"sub": "ann"}}
    site.post("tokens/create", id="foreign", right="read")
    site.define(ORDERS, PEOPLE, boss, issuers=[CORP])
    site.run("apply -f access")
    site.post("tokens/rotate", id="orders")
    site.define(PEOPLE)
    assert "the files define token people for it" in site.refused("apply -f access --prune --yes")

    site.define()
    site.credentials = bearer(jwt(groups=["shop", "staff"], team="a"))
    printed = site.run("apply -f access --prune-all", 2)
    assert "token boss is not pruned" in printed
    assert "issuer corp is not pruned" in printed
    assert [token.id for token in site.node.registry.tokens] == ["foreign", "boss"]
    site.credentials = ADMIN
    assert "2 deleted" in site.run("apply -f access --prune-all")
    assert not site.node.registry.issuers.by_name


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["off", "enforce"])
def test_only_an_admin_sees_or_changes_them(site, monkeypatch, mode):
    monkeypatch.setattr(applying, "SETTINGS", replace(applying.SETTINGS, access=AccessSettings(mode=mode)))
    site.use_log_format(formats.ACCESS_IN_SETS)
    operator = {"name": "operator", "right": "operate", "write_keys": ["*"], "secret": {"env": "B"}}
    boss = {"name": "boss", "right": "admin", "secret": {"env": "C"}}
    keys = [{"key": "a", "value": "1"}]
    site.define(operator, boss, issuers=[CORP], keys=keys)
    site.run("apply -f access")

    site.credentials = bearer(SECRETS["B"])
    assert "requires the admin permission" in site.refused("apply -f access --dry-run", 4)
    printed = site.run("export --with-access")
    assert "Left out the tokens" in printed
    site.define(keys=[{"key": "a", "value": "2"}])
    printed += site.run("apply -f access") + site.refused("apply -f access --prune --yes", 4)
    assert "boss" not in printed
    assert "corp" not in printed

    site.credentials = bearer(SECRETS["C"])
    assert "token boss is not pruned" in site.run("apply -f access --prune --yes", 2)
    assert [token.id for token in site.node.registry.tokens] == ["boss"]


@pytest.mark.slow
def test_an_admin_changes_its_own_secret_after_all_other_transactions(site, monkeypatch):
    monkeypatch.setattr("artemis.api.service.apply.set_plan._TOKENS_PER_WORK", 20)  # for several transactions
    boss = {"name": "boss", "right": "admin", "secret": {"env": "A"}}
    site.define(boss)
    site.run("apply -f access")
    site.credentials = bearer(SECRETS["A"])
    monkeypatch.setenv("A", SECRETS["B"])
    site.define(boss, *[PEOPLE | {"name": f"t{number}"} for number in range(300)], issuers=[CORP])
    entries = len(site.cluster.log)
    assert "301 created, 1 updated" in site.run("apply -f access")
    assert len(site.cluster.log) > entries + 1
    assert site.whoami(SECRETS["B"]) == ["boss"]


def test_a_full_quota_is_named(site, monkeypatch):
    monkeypatch.setattr(access, "TOKENS_MAX", 1)
    site.define(ORDERS, GATEWAY)
    assert "tokens; delete some first" in site.refused("apply -f access")
    puts = [PutIssuer(Issuer(f"i{number}", "u", (), "", None, ())) for number in range(101)]
    assert site.node.registry.refusal(Transaction((), tuple(puts))) == "quota"
    assert site.node.registry.refusal(Transaction((), tuple(puts[1:]))) is None


def test_a_set_with_an_issuer_requires_the_format_that_introduced_it():
    assert UpdateSet("a", (SetEntry(ObjectRef("issuer", name="a")),)).required_format() == formats.ACCESS_IN_SETS


@pytest.mark.parametrize(("log_format", "entries"), [(formats.REVOKED_SECRETS, 1), (formats.REVOKED_SECRETS - 1, 3)])
def test_many_stored_tokens_split_an_apply_only_while_members_may_be_older(site, log_format, entries):
    site.use_log_format(log_format)
    site.commit(Transaction((), tuple(PutToken(Token(f"stored-{number}", b"", "read")) for number in range(1_500))))
    site.define(*({"name": f"new-{number}", "right": "read", "certificate": True} for number in range(60)))
    before = len(site.cluster.log)
    site.run("apply -f access")
    assert len(site.cluster.log) - before == entries  # each takes a request, which plans the whole set again
