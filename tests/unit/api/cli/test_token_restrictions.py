"""``artemis token update`` warns exactly when it drops a restriction, and its advice restores the token."""

import random
import shlex
import time
from collections import Counter

import httpx
import pytest

from artemis.api.service.access.principal import RANKS, Policy
from tests.support.applying import Site
from tests.support.http import NOW_MS
from tests.support.sample_writes import issuer

WARNING = "is no longer limited by"
CI = "--right register --issuer corp --claim repository=corp/shop --claim ref=main"
NAMES = ("a", "ab", "b", "it's -c")
PROBES = (*NAMES, *(f"{name}x" for name in NAMES), "other")
CLAIMS = ("repository=corp/shop", "ref=main", "ref=release", "groups=a=b", "groups=-$(c)")
LISTS = ("service", "exact-service", "read-service", "read-keys", "write-keys", "locks")


@pytest.fixture
def site(monkeypatch, capsys):
    monkeypatch.setattr(time, "time", lambda: NOW_MS / 1000)
    site = Site(monkeypatch, capsys)
    site.post("issuers/add", **issuer("corp"))
    return site


def stored(site):
    return site.node.registry.tokens.get("ci").extended()


def listed(site):
    (row,) = [row for row in site.get("tokens")["tokens"] if row["id"] == "ci"]
    row["claims"] = sorted((claim["name"], claim["value"]) for claim in row.get("claims", ()))
    return {name: value for name, value in row.items() if name != "updated_by"}


def restore(site, printed):
    (step,) = [line.strip() for line in printed.splitlines() if line.startswith("    artemis ")]
    site.run(step.removeprefix("artemis "))


def test_a_dropped_claim_gets_a_warning_on_stderr(site):
    site.run(f"token create ci {CI}")
    printed = site.run("token update ci --claim ref=release --server 127.0.0.1:1").removeprefix(site.stdout)
    assert printed.splitlines() == [
        f"warning: The token ci {WARNING} --claim repository=corp/shop. To restore it:",
        "    artemis token update ci --claim repository=corp/shop --claim ref=main --server 127.0.0.1:1",
    ]
    assert stored(site).claims == (("ref", "release"),)


@pytest.mark.parametrize(
    ("created", "update", "dropped"),
    [
        ("--right read --days 3", "--unset days", "an expiry"),
        ("--right read --days 3", "--days 30", None),
        ("--right read --read-service a", "--unset read-service", "--read-service a"),
        ("--right register --service a", "--right admin --unset service", "--service a"),
        ("--right register --service a", "--right read --unset service", None),
        ("--right register --service a", "--service a --service b", None),
        ("--right register --service a", "--service ab", None),
        ("--right register --service a", "--unset service --exact-service a", None),
        ("--right register --exact-service a", "--unset exact-service --service a", "--exact-service a"),
        ("--write-keys a/", "--write-keys '*'", "--write-keys a/"),
        (CI, "--claim ref=main --claim repository=corp/shop --claim event_name=push", None),
        (CI, "--set-claim ref=release", None),
        (CI, "--claim ref=release --claim repository=corp/shop", None),
        (f"{CI} --claim groups=a --claim groups=b", "--set-claim groups=a", "--claim groups=b"),
    ],
)
def test_only_a_dropped_restriction_gets_the_warning(site, created, update, dropped):
    site.run(f"token create ci {created}")
    before = listed(site)
    printed = site.run(f"token update ci {update}")
    if dropped is None:
        assert "restore" not in printed
    else:
        assert f"{WARNING} {dropped}." in printed
        restore(site, printed)
        assert listed(site) == before


def random_options(rng):
    right = rng.choice(("none", "read", "register", "register", "operate", "operate", "admin"))

    def some(is_allowed, values=NAMES):
        return rng.sample(values, rng.randrange(3)) if is_allowed else []

    may_write = right in ("register", "operate")
    options = {"right": [right], "service": some(may_write), "exact-service": some(may_write)}
    options["read-service"] = some(right == "read" or options["service"] or options["exact-service"])
    options |= {name: some(right != "admin", (*NAMES, "*")) for name in LISTS[3:]}
    if right == "none" and not options["locks"]:
        options["locks"] = ["a"]
    return options | {"days": rng.choice(([], [3], [30])), "claim": rng.sample(CLAIMS, rng.randint(1, 3))}


def flags_of(options):
    return shlex.join(f"--{name}={value}" for name, values in options.items() for value in values)


def allowed(token):
    """By option: the probes that the node's own policy allows."""
    policy = Policy.of(token)

    def covered(scope, permission):
        return {name for name in PROBES if policy.rank >= RANKS[permission] and (scope is None or scope.covers(name))}

    writes = covered(policy.writes, "register")
    found = {"service": writes, "exact-service": writes, "read-service": covered(policy.reads, "read")}
    return found | {each: {name for name in PROBES if name.startswith(policy.prefixes(each))} for each in LISTS[3:]}


@pytest.mark.ci_sample(30)
@pytest.mark.sample(10)
@pytest.mark.parametrize("seed", range(200))
def test_the_warning_restores_a_generated_token(site, seed):
    rng = random.Random(seed)
    old, new = random_options(rng), random_options(rng)
    # The permission and the limits on services depend on each other. Other options mostly stay.
    groups = [("right", *LISTS), ("days",), ("claim",)]
    if old["right"] == new["right"] != ["none"]:
        groups[:1] = [LISTS[:3], *((name,) for name in LISTS[3:])]
    update = {name: new[name] for group in rng.sample(groups, rng.randint(1, 2)) for name in group}
    site.run(f"token create ci --issuer corp {flags_of(old)}")
    row, before = listed(site), allowed(stored(site))

    unset = [name for name, values in update.items() if not values]
    printed = site.run(f"token update ci {flags_of(update | {'unset': unset})}")
    after = allowed(stored(site))
    shortened = {name for name, values in update.items() if set(old[name]) - set(values)}
    is_dropped = any(after[name] - before[name] for name in shortened & set(LISTS))
    old_names, new_names = (Counter(each.partition("=")[0] for each in it["claim"]) for it in (old, old | update))
    is_dropped |= bool(old_names - new_names) or ("days" in shortened and "days" in unset)
    assert (WARNING in printed) == is_dropped, printed
    if is_dropped:
        restore(site, printed)
        assert listed(site) == row


@pytest.mark.parametrize(("lost", "code"), [(1, 0), (9, 5)], ids=["retried", "unknown outcome"])
def test_the_advice_survives_a_lost_response(site, monkeypatch, lost, code):
    handle, writes = site._handle, []

    def losing(request):
        response = handle(request)
        if request.method == "POST":
            writes.append(request)
            if len(writes) <= lost:
                raise httpx.ReadError("lost")
        return response

    site.run(f"token create ci {CI}")
    before = listed(site)
    with monkeypatch.context() as patch:
        patch.setattr(site, "_handle", losing)
        printed = site.run("token update ci --claim ref=release", code)
    assert listed(site) != before
    restore(site, printed)
    assert listed(site) == before


def test_set_claim_keeps_the_other_claims_and_a_concurrent_change(site):
    def change_in_between(request):
        if request.method == "POST":
            site.post("tokens/update", id="ci", set_claims=[{"name": "event_name", "value": "push"}])

    site.run(f"token create ci {CI}")
    site.before_request = change_in_between
    site.run("token update ci --set-claim ref=release")
    assert dict(stored(site).claims) == {"repository": "corp/shop", "event_name": "push", "ref": "release"}


def test_set_claim_is_refused_where_it_cannot_apply(site):
    site.run(f"token create ci {CI}")
    site.run("token create plain --right read")
    entries = len(site.cluster.log)
    assert "cannot be combined" in site.run("token update ci --set-claim a=b --claim c=d", 2)
    assert "is not for JWTs" in site.run("token update plain --set-claim a=b", 1)
    assert "at most 16" in site.run(f"token update ci {flags_of({'set-claim': [f'c{n}=v' for n in range(15)]})}", 2)
    claims = [{"name": "a", "value": "b"}]
    with pytest.raises(AssertionError, match="cannot be combined with claims"):
        site.post("tokens/update", id="ci", claims=claims, set_claims=claims)
    assert len(site.cluster.log) == entries
