"""Commands on tokens, issuers, exports and teams refuse to widen access, lock out clients or miss their target."""

import json
import shlex

import httpx
import pytest
from cryptography import x509

from artemis.api.programs.cli import tools
from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT
from artemis.commands import LOG_FORMAT
from tests.support.applying import Site
from tests.support.http import ADMIN
from tests.support.sample_writes import issuer

CI = "token create ci --right register --issuer corp --claim repository=corp/shop --claim ref=main"
EXPORT = "region export us --service shop- --url http://127.0.0.1:1"
CREATIONS = {"token create shop --right read": "shop", EXPORT: "export-us"}


@pytest.fixture
def site(monkeypatch, capsys):
    site = Site(monkeypatch, capsys, "eu")
    site.post("issuers/add", **issuer("corp"))
    return site


def stored(site, name):
    return site.node.registry.tokens.get(name).extended()


def refused(site, line, code=1):
    """Run a command that must fail without a write."""
    entries = len(site.cluster.log)
    printed = site.run(line, code)
    assert len(site.cluster.log) == entries
    return printed


def works(site):
    """Whether the secret that the last command has printed is valid."""
    secret = json.loads(site.stdout)["token"] if site.stdout.startswith("{") else site.stdout.strip()
    return site.api.get("/api/whoami", authorization=f"Bearer {secret}").status_code == 200


def lose_responses(site, monkeypatch, count):
    handle, writes = site._handle, []

    def losing(request):
        response = handle(request)
        if request.method == "POST":
            writes.append(request)
            if len(writes) <= count:
                raise httpx.ReadError("lost")
        return response

    monkeypatch.setattr(site, "_handle", losing)


# Claims


@pytest.mark.parametrize(
    ("update", "dropped"),
    [
        ("--claim ref=release --claim groups=a --claim groups=b", "repository=corp/shop"),
        ("--claim ref=main --claim event=push --claim groups=a --claim groups=b", "repository=corp/shop"),
        ("--set-claim groups=a", "groups=b"),
        ("--set-claim ref=release", None),
        ("--claim ref=release --claim repository=corp/shop --claim groups=a --claim groups=c --claim event=push", None),
        ("--right read", None),
    ],
)
def test_an_update_drops_a_claim_only_with_force(site, update, dropped):
    site.run(f"{CI} --claim groups=a --claim groups=b")
    before = stored(site, "ci")
    if dropped is not None:
        assert f"no longer require the claim '{dropped}'," in refused(site, f"token update ci {update}")
        update += " --force"
    assert "warning" not in site.run(f"token update ci {update}")
    assert stored(site, "ci") != before


def test_set_claim_keeps_the_other_claims_and_a_concurrent_change(site):
    def change_in_between(request):
        if request.method == "POST":
            site.post("tokens/update", id="ci", set_claims=[{"name": "event_name", "value": "push"}])

    site.run(CI)
    site.before_request = change_in_between
    site.run("token update ci --set-claim ref=release")
    assert dict(stored(site, "ci").claims) == {"repository": "corp/shop", "event_name": "push", "ref": "release"}


def test_set_claim_is_refused_where_it_cannot_apply(site):
    site.run(CI)
    site.run("token create plain --right read")
    assert "cannot be combined" in refused(site, "token update ci --set-claim a=b --claim c=d", 2)
    assert "is not for JWTs" in refused(site, "token update plain --set-claim a=b")
    assert "at most 16" in refused(site, "token update ci " + shlex.join(f"--set-claim=c{n}=v" for n in range(15)), 2)
    claims = [{"name": "a", "value": "b"}]
    with pytest.raises(AssertionError, match="cannot be combined with claims"):
        site.post("tokens/update", id="ci", claims=claims, set_claims=claims)


# Prefixes


@pytest.mark.parametrize(
    "command",
    [
        "token create t --right register --service",
        "token create t --right read --read-service",
        *(f"token create t --{option}" for option in ("read-keys", "write-keys", "locks")),
        "token update ci --service",
        "region export us --url http://127.0.0.1:1 --service",
        "team set t --service",
        "team set t --keys",
    ],
)
def test_a_prefix_ends_in_a_separator_or_a_star(site, command):
    site.run(CI)
    printed = refused(site, f"{command} pay", 2)
    assert "'pay*'" in printed
    assert ("--exact-service" in printed) == (command.endswith("--service") and not command.startswith("region"))
    assert "must not be empty" in refused(site, f"{command} ''", 2)
    if not command.startswith("team"):
        assert "not a list or a pattern" in refused(site, f"{command} a-,b-", 2)

    option = command.split()[-1]
    site.run(f"{command} pay* " + " ".join(f"{option} a{end}" for end in "/-_.:"))
    listed = json.dumps([site.get("tokens"), site.get("teams")])
    assert all(f'"{prefix}"' in listed for prefix in ("pay", "a/", "a-", "a_", "a.", "a:"))


def test_a_lone_star_is_all_keys_and_services_have_their_own_way(site):
    site.run("token create t --read-keys * --locks *")
    assert (stored(site, "t").read_keys, stored(site, "t").locks) == (("",), ("",))
    assert "covers all services" in refused(site, "token create u --right register --service *", 2)
    assert "--all" in refused(site, "region export us --service *", 2)


# Names in use


@pytest.mark.slow
@pytest.mark.parametrize("log_format", [PREVIOUS_FORMAT, LOG_FORMAT])
@pytest.mark.parametrize(("line", "name"), CREATIONS.items())
def test_only_force_or_a_retry_replaces_a_secret(site, line, name, log_format):
    site.use_log_format(log_format)
    digests = set()
    for flags in "--request-id first", "--request-id first", "--force":
        site.run(f"{line} {flags}")
        assert works(site)
        digests.add(stored(site, name).digest)
        for other in "", "--request-id second":
            printed = refused(site, f"{line} {other}")
            assert all(word in printed for word in ("update", "rotate", "--force"))
    assert len(digests) == 3


@pytest.mark.parametrize("line", CREATIONS)
def test_an_automatic_retry_prints_a_secret_that_works(site, monkeypatch, line):
    lose_responses(site, monkeypatch, 1)
    assert "down" not in site.run(line)
    assert works(site)


def test_an_unknown_outcome_names_the_id_for_the_retry(site, monkeypatch):
    lose_responses(site, monkeypatch, 2)
    request_id = site.run("token create shop --right read", 5).split()[-1]
    site.run(f"token create shop --right read --request-id {request_id}")
    assert works(site)


def test_a_late_retry_does_not_undo_a_rotation_or_a_deletion(site):
    retry = "token create shop --right read --request-id first"
    site.run(retry)
    site.run("token rotate shop")
    refused(site, retry)
    site.run("token delete shop")
    site.api.send(
        "POST",
        "/api/tokens/create",
        body={"id": "shop", "right": "read"},
        headers=ADMIN | {"x-artemis-request-id": "first"},
    )
    assert site.node.registry.tokens.get("shop") is None


@pytest.mark.parametrize(
    ("change", "is_refused"),
    [
        ({"url": "urn:other"}, True),
        ({"name_claim": "email"}, True),
        ({"audiences": ["other"]}, True),
        ({"audiences": [*issuer("corp")["audiences"], "other"]}, False),
        ({}, False),
    ],
)
def test_an_issuer_changes_whom_it_admits_only_with_force(site, change, is_refused):
    response = site.api.send("POST", "/api/issuers/add", body=issuer("corp") | change, headers=ADMIN)
    assert response.status_code == (409 if is_refused else 200)
    site.post("issuers/add", **issuer("corp") | change, force=True)


def test_a_new_issuer_takes_over_the_tokens_of_a_removed_one_only_with_force(site):
    site.run(CI)
    site.run("issuer remove corp")
    with pytest.raises(AssertionError, match="1 token of a removed issuer"):
        site.post("issuers/add", **issuer("corp"))
    site.post("issuers/add", **issuer("corp"), force=True)


# Deletions


@pytest.mark.slow
@pytest.mark.parametrize(
    "line", ["token delete ci", "issuer remove corp", "region unexport us", "region remove eu", "team delete shop"]
)
def test_a_deletion_fails_if_it_misses_but_not_if_it_is_retried(site, monkeypatch, line):
    for setup in CI, EXPORT, "team set shop --service shop-":
        site.run(setup)
    lose_responses(site, monkeypatch, 1)
    for _ in range(2):
        site.run(f"{line} --request-id first")
    site.wait(0)
    assert "there is no" in site.run(line, 1)
    assert site.stdout == ""


def test_a_deletion_names_what_differs_only_in_case(site):
    site.run("token create Ann --right admin")
    assert "Did you mean Ann?" in site.run("token delete ann", 1)
    assert "Did you mean corp?" in site.run("issuer remove Corp", 1)
    assert site.api.send("POST", "/api/tokens/delete", body={"id": "ann"}, headers=ADMIN).status_code == 404
    assert site.post("tokens/delete", id="bob")["existed"] is False


def test_revoking_a_certificate_covers_those_that_it_has_replaced(tmp_path):
    def issue(name):
        assert tools.main(["tls", "issue", str(tmp_path), name]) == 0
        return x509.load_pem_x509_certificate((tmp_path / name / "cert.pem").read_bytes()).serial_number

    assert tools.main(["tls", "init", str(tmp_path), "n1=127.0.0.1:8443"]) == 0
    serials = [issue("orders") for _ in range(3)]
    issue("other")
    for _ in range(2):
        assert tools.main(["tls", "revoke", str(tmp_path), "orders"]) == 0
    revoked = x509.load_pem_x509_crl((tmp_path / "crl.pem").read_bytes())
    assert sorted(each.serial_number for each in revoked) == sorted(serials)
