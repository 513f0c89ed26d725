"""``artemis token update``: no limit is lost by omission, and a list is not replaced by accident."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.access.tokens import ExtendedToken
from artemis.api.common.errors import StateConflict
from artemis.api.service.access.admin.token_limits import require_no_replaced_list
from tests.support.applying import Site
from tests.support.http import ADMIN

SHOP = "--right operate --service shop- --read-service stock- --read-keys a/ --days 9"


@pytest.fixture
def site(monkeypatch, capsys):
    return Site(monkeypatch, capsys)


def stored(site):
    return site.node.registry.tokens.get("t").extended()


@pytest.mark.parametrize(
    ("created", "updated", "field", "expected"),
    [
        (SHOP, "--add --read-keys b/ --read-keys a/", "read_keys", ("a/", "b/")),
        (SHOP, "--add --service Cart-", "services", ("shop-", "cart-")),
        (SHOP, "--add --unset read-keys --locks l/", "read_keys", ()),
        ("--right operate", "--add --service cart-", "services", ()),
        ("--right operate", "--add --exact-service cart", "exact_services", ()),
        ("--right read", "--add --read-service cart-", "read_services", ()),
        ("--read-keys '*'", "--add --read-keys b/", "read_keys", ("",)),
        # These had no permission that the list limits, so the list is not unlimited.
        ("--right read", "--add --right register --service cart-", "services", ("cart-",)),
        ("--locks l/", "--add --right read --read-service cart-", "read_services", ("cart-",)),
        ("--right admin", "--add --right operate --service cart-", "services", ("cart-",)),
        (SHOP, "--read-keys a/x/", "read_keys", ("a/x/",)),
        (SHOP, "--read-keys a/ --read-keys b/", "read_keys", ("a/", "b/")),
        (SHOP, "--read-keys b/ --write-keys a/", "read_keys", ("b/",)),
        (SHOP, "--read-keys b/ --force", "read_keys", ("b/",)),
        ("--right operate", "--service cart-", "services", ("cart-",)),
        (SHOP, "--unset service --unset read-service", "services", ()),
        (SHOP, "--unset days", "ends_at_ms", None),
    ],
)
def test_an_update_gives_this_value(site, created, updated, field, expected):
    site.run(f"token create t {created}")
    site.run(f"token update t {updated}")
    assert getattr(stored(site), field) == expected


@pytest.mark.parametrize("option", ["--read-keys b/", "--service cart-", "--read-service cart-"])
def test_a_list_that_gains_and_loses_is_refused(site, option):
    site.run(f"token create t {SHOP}")
    before = stored(site)
    assert "token update --add. To replace the list, use --force" in site.run(f"token update t {option}", 1)
    assert stored(site) == before


def test_adding_keeps_the_bound_of_a_list(site):
    site.post("tokens/create", id="t", right="none", locks=[f"{number}/" for number in range(100)])
    assert "at most 100" in site.run("token update t --add --locks more/", 2)


@pytest.mark.parametrize(
    "fields",
    [
        {"services": [], "read_services": []},
        {"read_services": []},
        {"days": None},
        {"right": "read", "services": [], "read_services": []},
    ],
)
def test_the_api_removes_a_limit_only_with_unset_or_force(site, fields):
    def update(**body):
        return site.api.send("POST", "/api/tokens/update", body={"id": "t", **body}, headers=ADMIN)

    site.run(f"token create t {SHOP}")
    refused = update(**fields)
    assert (refused.status_code, refused.headers["x-artemis-reason"]) == (409, "drops-limit")
    assert update(**fields, force=True).status_code == 200
    forced = stored(site)
    site.run(f"token create t {SHOP} --force")
    kept = {name: value for name, value in fields.items() if value}
    assert update(**kept, unset=[name for name in fields if name not in kept]).status_code == 200
    assert [getattr(stored(site), name) for name in ("services", "read_services", "ends_at_ms")] == [
        forced.services,
        forced.read_services,
        forced.ends_at_ms,
    ]


PREFIXES = st.lists(st.text("ab", max_size=2), max_size=3).map(tuple)
NAMES = ["", *"abc", *(x + y for x in "ab" for y in "abc"), *(x + y + "c" for x in "ab" for y in "ab")]


@given(PREFIXES, PREFIXES)
def test_a_list_is_refused_exactly_if_some_name_is_gained_and_another_is_lost(old, new):
    before, after = ({name for name in NAMES if name.startswith(prefixes)} for prefixes in (old, new))
    try:
        require_no_replaced_list(*(ExtendedToken("t", b"", "read", locks=each) for each in (old, new)))
        is_refused = False
    except StateConflict:
        is_refused = True
    assert is_refused == bool(after - before and before - after)
