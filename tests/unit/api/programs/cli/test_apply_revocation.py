"""After a prune, the tokens of a set are what its files say. ``property/test_access_model.py`` mixes these steps."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from artemis import formats
from artemis.api.service.apply import set_plan
from artemis.apply.ownership import ObjectRef, SetEntry, UpdateSet
from artemis.transactions import Transaction
from tests.support.applying import write
from tests.support.applying_access import CORP, ORDERS, PEOPLE, SECRETS, bearer, jwt, secret_site, without
from tests.support.http import ADMIN

CART = {"name": "cart", "right": "read", "secret": {"env": "B"}}
BOSS = {"name": "boss", "right": "admin", "secret": {"env": "C"}}
SHOP = {
    "name": "shop",
    "right": "operate",
    "services": ["shop-"],
    "read_services": ["stock-"],
    "ends_at": "2099-01-01T00:00:00Z",
    "secret": {"env": "A"},
}
PRUNE = "apply -f access --prune"
FORMATS = [formats.ACCESS_IN_SETS, formats.REVOKED_SECRETS]


@pytest.fixture
def site(monkeypatch, capsys, tmp_path):
    return secret_site(monkeypatch, capsys, tmp_path)


def record(site, set_name, name, role=None, variables=None):
    """Write what version 0.10.0 would have recorded about a token."""
    site.commit(Transaction((), (UpdateSet(set_name, (SetEntry(ObjectRef("token", name=name), role, variables),)),)))


@pytest.mark.parametrize("log_format", FORMATS)
@pytest.mark.parametrize("command", ["update orders --days 30", "rotate orders", "create orders --right read --force"])
def test_a_prune_revokes_a_token_that_a_command_has_changed(site, command, log_format):
    site.use_log_format(log_format)
    site.define(ORDERS, CART)
    site.run(PRUNE)
    site.run(f"token {command}")
    site.define(CART)
    assert "- token orders" in site.run(PRUNE)
    assert (site.token("orders"), site.whoami(SECRETS["A"])) == (None, None)


def test_an_existing_token_must_be_adopted_and_is_never_shared(site):
    secret = site.create("ci", right="read")
    site.define({"name": "ci", "right": "read"}, CART, issuers=[CORP])
    assert "token ci exists, and no set owns it" in site.refused(PRUNE + " --force")
    site.run(PRUNE + " --adopt")
    write(Path("other"), tokens=[CART], issuers=[CORP])
    printed = site.refused("apply -f other")
    assert "token cart belongs to the set 'access'" in printed
    assert "issuer corp belongs to the set 'access'" in printed
    site.define(CART, issuers=[CORP])
    site.run(PRUNE)
    assert site.whoami(secret) is None


def test_shares_of_the_previous_release_do_not_keep_a_token(site):
    site.define(ORDERS, CART, BOSS)
    site.run(PRUNE)
    record(site, "other", "orders", "share")
    secrets = {name: site.create(name, right="read") for name in ("only-ours", "also-theirs")}
    for set_name, name in ("access", "only-ours"), ("access", "also-theirs"), ("other", "also-theirs"):
        record(site, set_name, name, "share")
    site.define(CART, BOSS)
    assert "2 deleted" in site.run(PRUNE + " --yes")
    assert (site.whoami(SECRETS["A"]), site.whoami(secrets["only-ours"])) == (None, None)
    assert site.whoami(secrets["also-theirs"]) == ["also-theirs"]


def test_a_deleted_secret_returns_only_with_force(site, monkeypatch):
    site.define(ORDERS)
    site.run(PRUNE)
    site.run("token delete orders")
    for flags in "", "--dry-run", "--adopt --yes":
        assert "secret: the variable A has a secret that was revoked" in site.refused(f"{PRUNE} {flags}")
    site.define(ORDERS | {"name": "renamed"})
    assert "was revoked" in site.refused(PRUNE)
    site.define(ORDERS)
    monkeypatch.setenv("A", SECRETS["B"])
    site.run(PRUNE)
    assert (site.whoami(SECRETS["A"]), site.whoami(SECRETS["B"])) == (None, ["orders"])

    monkeypatch.setenv("A", SECRETS["A"])
    assert "was revoked" in site.refused(PRUNE)
    assert "was revoked, and is valid again" in site.run(PRUNE + " --force")
    assert (site.whoami(SECRETS["A"]), site.whoami(SECRETS["B"])) == (["orders"], None)
    site.assert_matches("-f access --prune")


def test_a_secret_that_was_rotated_before_the_upgrade_is_revoked(site):
    site.use_log_format(formats.ACCESS_IN_SETS)
    site.define(ORDERS)
    site.run(PRUNE)
    site.run("token rotate orders")
    site.finish_upgrade()
    site.define(ORDERS | {"name": "renamed"})
    assert "was revoked" in site.refused(PRUNE)
    site.run("token delete orders")
    assert "was revoked" in site.refused(PRUNE)


@pytest.mark.parametrize("log_format", FORMATS)
def test_a_new_secret_is_accepted_once_an_apply_has_had_the_current_one(site, monkeypatch, log_format):
    site.use_log_format(log_format)
    site.define(ORDERS)
    site.run(PRUNE)
    rotated = site.post("tokens/rotate", id="orders")["token"]
    monkeypatch.delenv("A")
    site.run(PRUNE + " --force")  # this apply does not have the secret
    monkeypatch.setenv("A", SECRETS["B"])
    assert "the variable A does not have the secret that a command has given token orders" in site.refused(PRUNE)
    monkeypatch.setenv("A", rotated)
    assert "no changes" in site.run(PRUNE)
    site.run("token update orders --add --exact-service more")
    monkeypatch.setenv("A", SECRETS["B"])
    site.run(PRUNE)
    assert [site.whoami(each) for each in (SECRETS["A"], rotated, SECRETS["B"])] == [None, None, ["orders"]]


@pytest.mark.parametrize("is_rotated", [False, True])
def test_the_previous_release_has_applied_the_secret_of_an_untouched_token(site, monkeypatch, is_rotated):
    site.define(ORDERS)
    site.run(PRUNE)
    record(site, "access", "orders", variables=(("secret", "A"),))
    if is_rotated:
        site.run("token rotate orders")
    monkeypatch.setenv("A", SECRETS["B"])
    site.run(PRUNE, 2 if is_rotated else 0)
    assert site.whoami(SECRETS["B"]) == (None if is_rotated else ["orders"])


@pytest.mark.parametrize("work_max", [2_000, 20])
def test_tokens_are_renamed_and_swap_secrets_without_any_flag(site, monkeypatch, work_max):
    monkeypatch.setattr(set_plan, "WORK_MAX", work_max)
    site.define(ORDERS, CART, BOSS, PEOPLE, issuers=[CORP])
    site.run(PRUNE)
    site.credentials = bearer(SECRETS["C"])
    renamed = [each | {"name": each["name"] + "2"} for each in (ORDERS, CART, BOSS, PEOPLE)]
    site.define(*renamed, issuers=[CORP])
    assert "is also the secret of token orders" in site.refused("apply -f access")
    assert "4 created, 4 deleted" in site.run(PRUNE)
    assert [site.whoami(SECRETS[name]) for name in "ABC"] == [["orders2"], ["cart2"], ["boss2"]]

    others = [PEOPLE | {"name": f"new{number}"} for number in range(10)]
    swapped = [renamed[0] | {"secret": {"env": "B"}}, *others, renamed[1] | {"secret": {"env": "A"}}]
    site.define(*swapped, *renamed[2:], issuers=[CORP])
    site.run(PRUNE)
    assert [site.whoami(SECRETS[name]) for name in "AB"] == [["cart2"], ["orders2"]]
    assert not site.node.registry.access.revoked


@pytest.mark.slow
def test_more_tokens_are_renamed_than_fit_into_a_transaction(site, monkeypatch):
    monkeypatch.setattr("artemis.api.service.apply.set_plan._TOKENS_PER_WORK", 20)  # for several transactions
    tokens = [CART | {"name": f"t{number}", "secret": {"env": f"V{number}"}} for number in range(300)]
    for number in range(300):
        monkeypatch.setenv(f"V{number}", f"{number:040}")
    site.define(*tokens)
    site.run(PRUNE)
    site.define(*[each | {"name": "new-" + each["name"]} for each in tokens])
    assert "300 created, 300 deleted" in site.run(PRUNE)
    assert (site.whoami(f"{299:040}"), site.node.registry.access.revoked) == (["new-t299"], {})


def test_an_apply_restores_a_removed_issuer_unless_other_tokens_name_it(site):
    site.define(PEOPLE, issuers=[CORP])
    site.run(PRUNE)
    site.run("issuer remove corp")
    assert "1 created" in site.run(PRUNE)
    site.run("token create foreign --right admin --issuer corp --claim a=b")
    site.run("issuer remove corp")
    assert "would match 1 token of a removed issuer corp, such as foreign" in site.refused(PRUNE)


def test_an_admin_with_a_jwt_renames_its_issuer(site):
    admins = {"name": "admins", "right": "admin", "issuer": "corp", "claims": {"sub": "ann"}}
    site.define(admins, issuers=[CORP])
    site.run(PRUNE)
    site.credentials = bearer(jwt())
    site.define(admins | {"issuer": "company"}, issuers=[CORP | {"name": "company"}])
    assert "- issuer corp" in site.run(PRUNE)
    assert site.whoami(jwt()) == ["admins"]


def test_a_prune_that_spares_its_own_token_makes_the_other_changes_and_fails(site):
    site.define(ORDERS, BOSS)
    site.run(PRUNE)
    site.credentials = bearer(SECRETS["C"])
    site.define(ORDERS, CART)
    assert "token boss must be pruned with another token" in site.run(PRUNE, 2)
    assert [site.whoami(SECRETS[name]) for name in "BC"] == [["cart"], ["boss"]]
    assert "token boss is not pruned" in site.run(PRUNE + " --dry-run", 1)
    site.run(PRUNE, 2)
    body = {"set": "access", "objects": {"tokens": [ORDERS, CART]}, "prune": True}
    result = site.api.send("POST", "/api/apply", body=body, headers=site.credentials).json()["result"]
    assert "the prune is incomplete" in result["problems"][0]["message"]
    site.credentials = ADMIN
    site.run(PRUNE)
    assert site.whoami(SECRETS["C"]) is None


def test_changes_that_lock_clients_out_are_announced(site, monkeypatch):
    site.define(ORDERS | {"ends_at": "2020-01-01T00:00:00Z"})
    assert "its ends_at has passed" in site.run(PRUNE)
    assert "The set access defines this token" in site.run("token update orders --days 30")
    monkeypatch.setenv("A", site.post("tokens/rotate", id="orders")["token"])
    site.define(ORDERS | {"name": "renamed", "ends_at": "never"})
    assert "ends the earlier secrets of token orders" in site.run(PRUNE)


def test_an_export_separates_the_variables_of_different_sets(site, monkeypatch):
    site.define(ORDERS)
    site.run(PRUNE)
    monkeypatch.setenv("A", SECRETS["B"])
    write(Path("other"), tokens=[ORDERS | {"name": "cart"}])
    site.run("apply -f other")
    site.run("export all --with-access")
    assert "2 adopted" in site.run("apply -f all --adopt")
    assert [site.whoami(SECRETS[name]) for name in "AB"] == [["orders"], ["cart"]]


def test_only_a_prune_of_all_of_several_tokens_needs_yes(site):
    keys = [{"key": f"a/{number}", "value": ""} for number in range(9)]
    site.define(ORDERS, CART, keys=keys)
    site.run(PRUNE)
    site.define(keys=keys)
    assert "none of the 2 tokens of the set" in site.refused(PRUNE)
    site.define(BOSS, keys=keys)
    assert "requires --yes" in site.run(PRUNE + " --dry-run", 1)
    site.run(PRUNE + " --yes")
    site.define(keys=keys)
    assert "1 deleted" in site.run(PRUNE)


def test_the_only_token_of_a_set_is_replaced_or_removed_without_any_flag(site):
    site.define(ORDERS)
    site.run(PRUNE)
    site.define(CART)
    assert "1 created, 1 deleted" in site.run(PRUNE)
    write(Path("access"), set="access")
    assert "--prune-all" in site.refused(PRUNE + " --yes")
    site.define()
    assert "1 deleted" in site.run(PRUNE)


def test_an_export_has_access_only_on_request_and_states_what_has_no_limit(site):
    site.create("all", right="register")
    site.create("keys", right="none", read_keys=["a/"])
    site.define(SHOP, issuers=[CORP])
    site.run(PRUNE)
    assert "There is nothing to export" in site.run("export")
    site.run("export --with-access --format json")
    assert json.loads(site.stdout)["tokens"] == [
        {"name": "all", "right": "register", "services": ["*"], "read_services": ["*"], "ends_at": "never"},
        {"name": "keys", "read_keys": ["a/"], "ends_at": "never"},
        SHOP,
    ]


@pytest.mark.parametrize(
    "written",
    [
        "services: []",
        "services:\n    # - shop-",
        "read_services: []",
        "read_services:",
        "exact_services: ~",
        "ends_at:",
    ],
)
def test_an_empty_limit_is_refused_for_a_new_token_too(site, written):
    Path("a.yaml").write_text(f"tokens:\n  - name: a\n    right: operate\n    certificate: true\n    {written}\n")
    for flags in "--force", "--check":
        assert f"a.yaml:5: tokens[0].{written.partition(':')[0]}: must" in site.refused(f"apply -f a.yaml {flags}")


@pytest.mark.parametrize("name", ["shop", "renamed"])
@pytest.mark.parametrize(
    ("omitted", "stated"),
    [
        (["ends_at"], {"ends_at": "never"}),
        (["read_services"], {"read_services": ["*"]}),
        (["services", "read_services"], {"services": ["*"], "read_services": ["*"]}),
    ],
)
def test_a_token_loses_a_limit_only_if_the_file_says_so(site, omitted, stated, name):
    site.define(SHOP)
    site.run(PRUNE)
    site.define(without(SHOP, *omitted) | {"name": name})
    assert f"{omitted[0]}: is missing, so token shop" in site.refused(PRUNE + " --force")
    site.define(SHOP | stated | {"name": name})
    site.run(PRUNE)
    assert not any(getattr(site.token(name), field.replace("ends_at", "ends_at_ms")) for field in omitted)
    site.define(without(SHOP, *omitted) | {"name": name})
    site.assert_matches("-f access")


@pytest.mark.parametrize(
    "changed",
    [
        SHOP | {"services": ["cart-"]},
        without(SHOP, "services") | {"exact_services": ["shop-a"]},
        without(SHOP, "services") | {"right": "read"},
        without(SHOP, "services", "read_services") | {"right": "admin"},
        without(SHOP, "services", "read_services") | {"right": "none", "locks": ["a/"]},
    ],
)
def test_other_changes_of_limits_need_no_flag(site, changed):
    site.define(SHOP)
    site.run(PRUNE)
    site.define(changed)
    assert "1 updated" in site.run(PRUNE)
