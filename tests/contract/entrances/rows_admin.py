"""Situations of the administrative writes: access, teams, regions, members, hosts, losses, checks and reloads."""

import json
from unittest.mock import AsyncMock

from artemis.api.config.sources import ReloadResult
from artemis.api.service.checks.results import PASS
from artemis.consul.model import EditNode
from artemis.transactions import Transaction
from tests.support.entrances import AUTHOR, AUTHOR_FLAGS, Form, Post, Row
from tests.support.sample_writes import invitation, issuer


def row(name, path, body, command, **others):
    """The Python client has no methods for these writes, and sends them with ``request``."""

    def python(client):
        return client.request(f"/api/{path}", body=body)

    return Row(name=name, http=Post(path, body), command=command, python=python, **others)


def after(*writes):
    """A ``given`` that makes each write, a path and a body."""

    def given(site):
        for path, body in writes:
            site.post(path, **body)

    return given


def listed(path, rows, *fields):
    """A ``then`` that returns some fields of each row of a list."""
    return lambda site: [tuple(each.get(field) for field in fields) for each in site.get(path)[rows]]


# Tokens and issuers


def token(*fields):
    return lambda site: [each[1:] for each in listed("tokens", "tokens", "id", *fields)(site) if each[0] == "ci"]


def claims(**values):
    return [{"name": name, "value": value} for name, value in values.items()]


CI = {"id": "ci", "right": "register", "services": ["shop-"]}
CORP = issuer("corp")
JWT = {"id": "ci", "right": "read", "issuer": "corp", "claims": claims(group="shop", ref="main")}
HAS_TOKEN = after(("tokens/create", CI))
HAS_JWT_TOKEN = after(("issuers/add", CORP), ("tokens/create", JWT))
ADD_CORP = "issuer add corp --url urn:test --jwks-file {directory}/keys.json --audience"
KEYS_FILE = {"keys.json": json.dumps(CORP["jwks"])}
LITERAL = {"refusal": "is one literal value", "reason_code": "literal-value"}

TOKENS = [
    row(
        "token create",
        "tokens/create",
        CI,
        "token create ci --right register --service shop-",
        console=Form("new-token", {}, {"name": "ci", "right": "register", "services": "shop-"}),
        then=token("right", "services"),
        expected=[("register", ["shop-"])],
        has_random_state=True,
    ),
    row(
        "token create with a name in use",
        "tokens/create",
        {"id": "ci", "right": "read"},
        "token create ci --right read",
        given=HAS_TOKEN,
        refusal="token ci exists",
        reason_code="name-in-use",
        has_random_state=True,
    ),
    row(
        "token create that insists on a name in use",
        "tokens/create",
        {"id": "ci", "right": "read", "force": True},
        "token create ci --right read --force",
        given=HAS_TOKEN,
        then=token("right"),
        expected=[("read",)],
        has_random_state=True,
    ),
    row(
        "token create with a list in one value",
        "tokens/create",
        {"id": "ci", "right": "register", "exact_services": ["a,b"], "certificate": True},
        "token create ci --right register --exact-service a,b --certificate",
        apply={"tokens": [{"name": "ci", "right": "register", "exact_services": ["a,b"], "certificate": True}]},
        **LITERAL,
    ),
    row(
        "token create that insists on a literal value",
        "tokens/create",
        {"id": "ci", "right": "register", "exact_services": ["a,b"], "certificate": True, "force": True},
        "token create ci --right register --exact-service a,b --certificate --force",
        then=token("exact_services"),
        expected=[(["a,b"],)],
    ),
    row(
        "token create that insists only on the name",
        "tokens/create",
        {"id": "ci", "right": "register", "exact_services": ["a,b"], "force": True, "literal": False},
        None,
        **LITERAL,
    ),
    row(
        "token update with a pattern in a claim",
        "tokens/update",
        {"id": "ci", "set_claims": claims(ref="release/*")},
        "token update ci --set-claim 'ref=release/*'",
        given=HAS_JWT_TOKEN,
        **LITERAL,
    ),
    row(
        "token update that repeats a literal value",
        "tokens/update",
        {"id": "ci", "exact_services": ["a,b", "c"]},
        "token update ci --exact-service a,b --exact-service c",
        given=after(("tokens/create", {**CI, "exact_services": ["a,b"], "certificate": True, "literal": True})),
        then=token("exact_services"),
        expected=[(["a,b", "c"],)],
    ),
    row(
        "token update that replaces a list",
        "tokens/update",
        {"id": "ci", "services": ["cart-"]},
        "token update ci --service cart-",
        given=HAS_TOKEN,
        refusal="would gain 'cart-' in services, but lose 'shop-'",
        reason_code="replaces-list",
        has_random_state=True,
    ),
    row(
        "token update that adds to a list",
        "tokens/update",
        {"id": "ci", "services": ["cart-"], "add": True},
        "token update ci --add --service cart-",
        given=HAS_TOKEN,
        then=token("services"),
        expected=[(["shop-", "cart-"],)],
        has_random_state=True,
    ),
    row(
        "token update that omits a limit",
        "tokens/update",
        {"id": "ci", "services": []},
        None,
        given=HAS_TOKEN,
        refusal="could change all services",
        reason_code="drops-limit",
        has_random_state=True,
    ),
    row(
        "token update that unsets a limit",
        "tokens/update",
        {"id": "ci", "unset": ["services"]},
        "token update ci --unset service",
        given=HAS_TOKEN,
        then=token("services"),
        expected=[([],)],
        has_random_state=True,
    ),
    row(
        "token update that drops a claim",
        "tokens/update",
        {"id": "ci", "claims": claims(group="shop")},
        "token update ci --claim group=shop",
        apply={"tokens": [{"name": "ci", "right": "read", "issuer": "corp", "claims": {"group": "shop"}}]},
        given=HAS_JWT_TOKEN,
        refusal="would no longer require the claim 'ref=main'",
        reason_code="drops-claim",
    ),
    row(
        "token update that insists on dropping a claim",
        "tokens/update",
        {"id": "ci", "claims": claims(group="shop"), "force": True},
        "token update ci --claim group=shop --force",
        given=HAS_JWT_TOKEN,
        then=token("claims"),
        expected=[(claims(group="shop"),)],
    ),
    row(
        "token rotate",
        "tokens/rotate",
        {"id": "ci"},
        "token rotate ci",
        given=HAS_TOKEN,
        then=lambda site: len(site.registry.tokens.get("ci").former_secrets),
        expected=1,
        has_random_state=True,
    ),
    row(
        "token delete",
        "tokens/delete",
        {"id": "ci"},
        "token delete ci",
        console=Form("revoke-token", {"name": "ci"}),
        given=HAS_TOKEN,
        then=token("right"),
        expected=[],
        has_random_state=True,
    ),
    row(
        "token delete in the wrong case",
        "tokens/delete",
        {"id": "CI"},
        "token delete CI",
        given=HAS_JWT_TOKEN,
        refusal="no access was revoked",
    ),
    row(
        "issuer add",
        "issuers/add",
        CORP,
        f"{ADD_CORP} artemis",
        files=KEYS_FILE,
        then=listed("issuers", "issuers", "name", "audiences"),
        expected=[("corp", ["artemis"])],
    ),
    row(
        "issuer add that drops an audience",
        "issuers/add",
        {**CORP, "audiences": ["other"]},
        f"{ADD_CORP} other",
        files=KEYS_FILE,
        given=HAS_JWT_TOKEN,
        refusal="would lose the audience 'artemis'",
        reason_code="drops-definition",
    ),
    row(
        "issuer add with the tokens of a removed one",
        "issuers/add",
        CORP,
        f"{ADD_CORP} artemis",
        files=KEYS_FILE,
        given=after(("issuers/add", CORP), ("tokens/create", JWT), ("issuers/remove", {"name": "corp"})),
        refusal="1 token of a removed issuer corp",
        reason_code="inherits-tokens",
    ),
    row(
        "issuer remove",
        "issuers/remove",
        {"name": "corp"},
        "issuer remove corp",
        given=HAS_JWT_TOKEN,
        then=listed("issuers", "issuers", "name"),
        expected=[],
    ),
]

# Teams

HAS_TEAM = after(("teams/set", {"name": "shop", "services": ["shop-"], "keys": ["shop/"]}))


def team_keys(site):
    return [each["keys"] for each in site.get("teams", name="shop")["teams"]]


TEAMS = [
    row(
        "team set that omits the keys",
        "teams/set",
        {"name": "shop", "services": ["shop-"]},
        "team set shop --service shop-",
        given=HAS_TEAM,
        refusal="would lose the keys 'shop/*'",
        reason_code="drops-definition",
    ),
    row(
        "team set that insists",
        "teams/set",
        {"name": "shop", "services": ["shop-"], "force": True},
        "team set shop --service shop- --force",
        given=HAS_TEAM,
        then=team_keys,
        expected=[[]],
    ),
    row(
        "team delete", "teams/delete", {"name": "shop"}, "team delete shop", given=HAS_TEAM, then=team_keys, expected=[]
    ),
]

# Regions

HAS_EXPORT = after(("regions/export", {"name": "eu", "services": ["shop-"]}))
EXPORTS = listed("regions", "exports", "name", "services")
POLICY = {"service_id": "orders", "regions": ["eu"], **AUTHOR}


def accepts_invitations(site):
    site.deployment.links = AsyncMock(**{"failures.return_value": {}})


def has_import(site):
    accepts_invitations(site)
    site.post("regions/import", **invitation("eu"))


def has_policy(site):
    has_import(site)
    site.post("failover", **POLICY)


def imports(site):
    return [each["name"] for each in site.get("regions")["imports"] if each["state"] != "removing"]


REGIONS = [
    row(
        "region export",
        "regions/export",
        {"name": "eu", "services": ["shop-"]},
        "region export eu --service shop-",
        then=EXPORTS,
        expected=[("eu", ["shop-"])],
        has_random_state=True,
    ),
    row(
        "region export with a name in use",
        "regions/export",
        {"name": "eu", "all": True},
        "region export eu --all",
        given=HAS_EXPORT,
        refusal="there is an export to eu",
        reason_code="name-in-use",
        has_random_state=True,
    ),
    row(
        "region export with a list in one prefix",
        "regions/export",
        {"name": "eu", "services": ["a-,b-"]},
        "region export eu --service a-,b-",
        **LITERAL,
    ),
    row(
        "region export --update with a list in one prefix",
        "regions/export",
        {"name": "eu", "services": ["a-,b-"], "update": True},
        "region export eu --update --service a-,b-",
        given=HAS_EXPORT,
        has_random_state=True,
        **LITERAL,
    ),
    row(
        "region export --update that insists on a literal prefix",
        "regions/export",
        {"name": "eu", "services": ["a-,b-"], "update": True, "force": True},
        "region export eu --update --service a-,b- --force",
        given=HAS_EXPORT,
        then=EXPORTS,
        expected=[("eu", ["a-,b-"])],
        has_random_state=True,
    ),
    row(
        "region unexport",
        "regions/unexport",
        {"name": "eu"},
        "region unexport eu",
        given=HAS_EXPORT,
        then=EXPORTS,
        expected=[],
        has_random_state=True,
    ),
    row(
        "region import",
        "regions/import",
        invitation("eu"),
        "region import {directory}/invitation",
        files={"invitation": json.dumps({"version": 1, "pinned": False, **invitation("eu")})},
        given=accepts_invitations,
        then=imports,
        expected=["eu"],
    ),
    row(
        "region remove",
        "regions/remove",
        {"name": "eu"},
        "region remove eu",
        given=has_import,
        then=imports,
        expected=[],
    ),
    row(
        "region remove while a policy names it",
        "regions/remove",
        {"name": "eu"},
        "region remove eu",
        given=has_policy,
        refusal="a failover policy names eu",
    ),
    Row(
        name="failover set",
        given=has_import,
        http=Post("failover", POLICY, has_dry_run=True),
        command=f"failover set orders --to eu {AUTHOR_FLAGS}",
        then=listed("failover", "services", "service_id", "regions", "min_up"),
        expected=[("orders", ["eu"], 1)],
    ),
    Row(
        name="failover set to a region that is not imported",
        http=Post("failover", POLICY, has_dry_run=True),
        command=f"failover set orders --to eu {AUTHOR_FLAGS}",
        refusal="eu",
    ),
    Row(
        name="failover unset",
        given=has_policy,
        http=Post("failover", {**POLICY, "regions": []}, has_dry_run=True),
        command=f"failover unset orders {AUTHOR_FLAGS}",
        then=listed("failover", "services", "service_id"),
        expected=[],
    ),
]

# Members. Raft's configuration is no part of the compared state, so ``then`` also checks refusals.

ADD_N3 = {"id": "n3", "change": "add", "address": "n3.test:9080"}
MEMBERS_NOW = listed("status/report", "members", "node_id", "votes")
UNCHANGED = {"then": MEMBERS_NOW, "expected": [("n1", True), ("n2", True)]}


def n2_is_down(site):
    site.node.disconnected = {"n2"}


def leader(site):
    return site.cluster.leader_id


MEMBERS = [
    row(
        "member add",
        "members/change",
        ADD_N3,
        "member add n3 n3.test:9080",
        then=MEMBERS_NOW,
        expected=[("n1", True), ("n2", True), ("n3", False)],
    ),
    row(
        "member promote",
        "members/change",
        {"id": "n3", "change": "promote"},
        "member promote n3",
        given=after(("members/change", ADD_N3)),
        then=MEMBERS_NOW,
        expected=[("n1", True), ("n2", True), ("n3", True)],
    ),
    row(
        "member move in a cluster of two",
        "members/change",
        {"id": "n2", "change": "move", "address": "n9.test:9080"},
        "member move n2 n9.test:9080",
        refusal="it has no quorum until n2 runs at the new address",
        reason_code="two-voters",
        then=listed("status/report", "members", "address"),
        expected=[("n1.test:9080",), ("n2.test:9080",)],
    ),
    row(
        "member move beside a member that is down",
        "members/change",
        {"id": "n2", "change": "move", "address": "n9.test:9080"},
        "member move n2 n9.test:9080",
        given=after(("members/change", ADD_N3), ("members/change", {"id": "n3", "change": "promote"})),
        refusal="without a response from n3",
        reason_code="no-quorum-left",
        then=listed("status/report", "members", "address"),
        expected=[("n1.test:9080",), ("n2.test:9080",), ("n3.test:9080",)],
    ),
    row(
        "member move that insists in a cluster of two",
        "members/change",
        {"id": "n2", "change": "move", "address": "n9.test:9080", "force": True},
        "member move n2 n9.test:9080 --force",
        then=listed("status/report", "members", "address"),
        expected=[("n1.test:9080",), ("n9.test:9080",)],
    ),
    row(
        "member remove",
        "members/change",
        {"id": "n2", "change": "remove"},
        "member remove n2",
        then=MEMBERS_NOW,
        expected=[("n1", True)],
    ),
    row(
        "member replace",
        "members/change",
        {**ADD_N3, "address": "n2.test:9080", "replaces": "n2"},
        "member replace n2 n3 n2.test:9080",
        given=n2_is_down,
        then=MEMBERS_NOW,
        expected=[("n1", True), ("n3", False)],
    ),
    row(
        "member replace of a running member",
        "members/change",
        {**ADD_N3, "replaces": "n2"},
        "member replace n2 n3 n3.test:9080",
        refusal="n2 is running",
        reason_code="member-running",
        **UNCHANGED,
    ),
    row(
        "member replace with the address of another member",
        "members/change",
        {**ADD_N3, "address": "n1.test:9080", "replaces": "n2"},
        "member replace n2 n3 n1.test:9080",
        given=n2_is_down,
        refusal="n1 is already a member",
        **UNCHANGED,
    ),
    row(
        "leader move to a member",
        "members/change",
        {"id": "n2", "change": "lead"},
        "leader move n2",
        console=Form("lead", {"member": "n2"}),
        then=leader,
        expected="n2",
    ),
    row("leader move", "members/change", {"change": "lead"}, "leader move", then=leader, expected="n2"),
    row(
        "leader move without a successor",
        "members/change",
        {"change": "lead"},
        "leader move",
        given=n2_is_down,
        refusal="no other member is connected",
        then=leader,
        expected="n1",
    ),
]

# Hosts, losses, checks and reloads

HOST = {"name": "db-1", "address": "10.0.0.2"}
HOSTS = listed("hosts", "hosts", "name", "address")
LOST = listed("lost-services", "services", "service_id")


def is_in_maintenance(site):
    site.post("hosts/declare", **HOST)
    site.propose(Transaction((), (EditNode("db-1", sets_maintenance=True, maintenance=""),)))


def three_are_lost(site):
    for service_id in ("job-a", "job-b", "my-job-c"):
        site.register(service_id, "a", lease_ttl_ms=1_000)
    site.cluster.advance(10_000)


def has_checks(site):
    site.deployment.probe = AsyncMock(return_value=PASS)
    site.register("orders", "a", "127.0.0.1", checks=[{"type": "tcp"}, {"type": "ttl", "ttl_ms": 60_000}])


def can_reload(site):
    site.deployment.reload = AsyncMock(return_value=ReloadResult(["allowed_hosts"], []))


OTHERS = [
    row(
        "host declare",
        "hosts/declare",
        HOST,
        "host declare db-1 --address 10.0.0.2",
        then=HOSTS,
        expected=[("db-1", "10.0.0.2")],
    ),
    row(
        "host undeclare",
        "hosts/undeclare",
        {"name": "db-1"},
        "host undeclare db-1",
        given=after(("hosts/declare", HOST)),
        then=HOSTS,
        expected=[],
    ),
    row(
        "host end-maintenance",
        "hosts/end-maintenance",
        {"name": "db-1"},
        "host end-maintenance db-1",
        given=is_in_maintenance,
        then=lambda site: [each["CheckID"] for each in site.send("GET", "/v1/health/state/critical").json()],
        expected=[],
    ),
    row(
        "dismiss",
        "lost-services/dismiss",
        {"service_ids": ["job-a"]},
        "dismiss job-a",
        console=Form("dismiss", {"service": "job-a"}),
        given=three_are_lost,
        then=lambda site: sorted(LOST(site)),
        expected=[("job-b",), ("my-job-c",)],
    ),
    row(
        "dismiss by prefix",
        "lost-services/dismiss",
        {"prefix": "JOB-"},
        "dismiss --prefix JOB-",
        given=three_are_lost,
        then=LOST,
        expected=[("my-job-c",)],
    ),
    row(
        "checks run",
        "checks/run",
        {"service_id": "orders", "instance_id": "a"},
        "checks run orders a",
        console=Form("probe", {"service": "orders", "instance": "a"}),
        given=has_checks,
        then=lambda site: site.deployment.probe.called,
        expected=True,
    ),
    row(
        "report to a TTL check",
        "checks/report",
        {"region_id": "lab", "service_id": "orders", "instance_id": "a", "verdict": "warning"},
        None,
        given=has_checks,
        then=lambda site: [each["verdict"] for each in site.get("checks")["checks"] if each["type"] == "ttl"],
        expected=["warning"],
    ),
    row(
        "config reload",
        "status/reload",
        {},
        "config reload",
        given=can_reload,
        then=lambda site: site.deployment.reload.await_count,
        expected=1,
    ),
]

ROWS = [*TOKENS, *TEAMS, *REGIONS, *MEMBERS, *OTHERS]
