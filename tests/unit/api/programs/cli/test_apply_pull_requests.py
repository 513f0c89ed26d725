"""Checking and planning files without the permission to apply them, and where their content may come from."""

from __future__ import annotations

import io
import json
import os
import re
import sys
from pathlib import Path

import pytest

from artemis.api.protocols.common.deployment import of_http_settings
from artemis.api.service.apply import set_plan
from tests.support.applying import SETTINGS, instance, rule, write
from tests.support.applying_access import CORP, ORDERS, bearer, secret_site
from tests.support.http import ADMIN, Api

MANUAL = Path(__file__).parents[5] / "docs" / "apply.md"
TEAM = Path("team")
PLAN = "apply -f team --set team --prune --dry-run"


@pytest.fixture
def site(monkeypatch, capsys, tmp_path):
    site = secret_site(monkeypatch, capsys, tmp_path)
    deployment = of_http_settings("n1", SETTINGS)
    deployment.properties = {**deployment.properties, "cluster_name": "production"}
    site.api = Api(site.node, SETTINGS, deployment)
    return site


def checked(url="http://127.0.0.1:5004/health", **fields):
    return instance(checks=[{"type": "http", "url": url, **fields}])


def key(name, value="1"):
    return {"key": name, "value": value}


def test_the_workflow_of_the_manual(site, monkeypatch):
    def run(line, code):
        command, _, tolerated = line.removeprefix("artemis ").partition(" || ")
        assert tolerated == ("[ $? -eq 1 ]" if "--dry-run" in command else "")
        token_file = re.search(r"--token-file (\S+)", command)
        site.credentials = ADMIN if token_file is None else bearer(Path(token_file[1]).read_text().strip())
        return site.run(command, code)

    text = MANUAL.read_text()
    section = text.partition("## Pull requests and merges")[2].partition("\n## ")[0]
    names, tokens, check, plan, merge = (each.strip() for each in re.findall(r"```\w+\n(.*?)```", section, re.S))
    Path("registry").mkdir()
    Path("registry/set.yaml").write_text(names)
    definitions = re.findall(r"```yaml\n(.*?)```", text, re.S)[0]
    for line in tokens.splitlines():
        run(line, 0)
    for content, change in (definitions, "2 to create"), (definitions.partition("keys:")[0], "1 to delete"):
        Path("registry/orders.yaml").write_text(content)
        assert "no errors" in run(check, 0)
        entries = len(site.cluster.log)
        printed = run(plan, 1)
        assert (change in printed, "could not apply the plan" in printed) == (True, True)
        run(merge.replace("merge.token", "plan.token"), 4)
        assert len(site.cluster.log) == entries
        assert "warning" not in run(merge, 0)
        run(plan, 0)


def test_a_reader_gets_the_plan_of_an_admin(site):
    write(
        TEAM,
        instances=[instance(), instance("db-2")],
        keys=[key("a/1"), key("a/2")],
        teams=[{"name": "x", "keys": ["a/"]}],
    )
    site.run("apply -f team")
    write(
        TEAM,
        instances=[instance(zone_id="z"), instance("db-3")],
        keys=[key("a/1", "2")],
        rules=[rule(default=1)],
        primaries=[{"service_id": "db"}],
        teams=[{"name": "x", "keys": ["b/"]}, {"name": "y", "services": ["y-"]}],
    )
    site.run(PLAN + " --json", 1)
    expected = json.loads(site.stdout)
    site.credentials = bearer(site.create("reader", right="read", read_keys=[""]))
    site.run(PLAN + " --json", 1)
    found = json.loads(site.stdout)
    assert (found["changes"], len(found["changes"])) == (expected["changes"], 9)
    assert (found["may_apply"], expected["may_apply"]) == (False, True)
    assert not site.api.app.state.deps.layer.authorizer.refused


@pytest.mark.parametrize(
    "sections",
    [
        {"keys": [key("secret/a")]},
        {"instances": [instance(service_id="other")]},
        {"teams": [{"name": "theirs", "services": ["other-"]}]},
        {"tokens": [ORDERS]},
        {"issuers": [CORP]},
    ],
)
def test_a_reader_learns_nothing_of_other_objects(site, sections):
    reader = bearer(site.create("reader", right="read", read_services=["db"], read_keys=["a/"]))
    write(TEAM, **sections)
    site.credentials = reader
    before = site.refused(PLAN, 4)
    assert "operate" not in before
    assert "a prefix in write_keys" not in before
    site.credentials = ADMIN
    site.run("apply -f team")
    site.credentials = reader
    assert site.refused(PLAN, 4) == before
    write(TEAM, keys=[key("a/1")])
    assert "cannot prune an object that this token may not read" in site.refused(PLAN, 4)


def test_a_token_for_keys_plans_its_keys(site):
    site.credentials = bearer(site.create("reader", right="none", read_keys=["a/"]))
    write(TEAM, keys=[key("a/1"), key("a/new", {"env": "UNSET"})])
    assert "+ key a/new\n    value: (secret)\n" in site.run(PLAN, 1)


@pytest.mark.parametrize(
    "definition",
    [
        lambda guess: checked(headers={"Authorization": guess}),
        lambda guess: checked(f"http://127.0.0.1:5004/health?token={guess}"),
        lambda guess: checked(f"http://ann:{guess}@127.0.0.1:5004/health"),
        # A right guess must not help to match the other check either.
        lambda guess: instance(
            checks=[
                {"type": "http", "url": "http://127.0.0.1:5004/", "headers": {"A": guess}},
                {"type": "http", "url": "http://127.0.0.1:5004/", "headers": {"A": {"env": "B"}}},
            ]
        ),
    ],
)
def test_a_reader_cannot_test_a_guess(site, monkeypatch, definition):
    def plans():
        for guess in "right", "wrong":
            write(TEAM, instances=[definition(guess)])
            site.run(PLAN, 0 if site.credentials != ADMIN or guess == "right" else 1)
            body = {"set": "team", "objects": {"instances": [definition(guess)]}, "dry_run": True}
            yield site.api.send("POST", "/api/apply", body=body, headers=site.credentials).text

    write(TEAM, instances=[definition("right")])
    site.run("apply -f team")
    assert len(set(plans())) == 2
    monkeypatch.delenv("B")
    site.credentials = bearer(site.create("reader", right="read"))
    (plan,) = set(plans())
    assert "not compared, because this token may not read the value" in plan


def test_a_reader_plans_new_secrets_without_their_variables(site):
    write(TEAM, instances=[checked()])
    site.run("apply -f team")
    checks = [{"type": "http", "url": {"env": "URL"}}, *checked(headers={"A": {"env": "HEADER"}})["checks"]]
    write(TEAM, instances=[instance(checks=checks)])
    site.credentials = bearer(site.create("reader", right="read"))
    assert "checks[1].headers.A: (not set) -> (secret)" in site.run(PLAN, 1)


def test_check_needs_neither_a_cluster_nor_variables(site, monkeypatch):
    site.before_request = pytest.fail
    monkeypatch.setenv("A", "too short")
    site.define(ORDERS, issuers=[CORP], keys=[key("a", {"env": "UNSET"})])
    assert site.run("apply -f access --check") == "set access: 3 objects, no errors\n"
    site.define(ORDERS, ORDERS | {"name": "cart"}, ORDERS | {"name": "b", "right": "root"})
    printed = site.refused("apply -f access --check")
    assert "tokens[1].secret: is also the secret of token orders" in printed
    assert "tokens[2].right: must be one of" in printed


def test_files_for_another_cluster_are_refused(site, monkeypatch):
    write(TEAM, "name.json", cluster="staging")
    write(TEAM, keys=[key(f"a/{number}") for number in range(9)])
    for flags in "", "--dry-run", "--force":
        printed = site.refused(f"apply -f team {flags}")
        assert "team/name.json:2: cluster: " in printed
        assert "is for the cluster 'staging', but this is 'production'" in printed

    write(TEAM, "name.json", cluster="production")
    monkeypatch.setattr(set_plan, "WORK_MAX", 8)
    named = []
    site.before_request = lambda request: named.append(request.headers.get("x-artemis-cluster"))
    site.run("apply -f team")
    assert (len(site.keys()), len(named) > 3, set(named)) == (9, True, {"production"})
    write(TEAM, "other.json", cluster="staging")
    assert "is 'staging' here, but 'production' in" in site.refused("apply -f team --check")


def test_a_cluster_that_nobody_has_checked_is_refused(site):
    write(TEAM, cluster="staging", keys=[key("a")])
    site.before_request = lambda request: request.headers.pop("x-artemis-cluster")
    assert "the node has not checked it" in site.refused("apply -f team")


@pytest.mark.parametrize(
    ("name", "error"), [("artemis", "is the default name"), ("", "must be"), (None, "must be"), ("a b", "must be")]
)
def test_a_name_that_identifies_no_cluster_is_refused(site, name, error):
    write(TEAM, cluster=name, keys=[key("a")])
    assert f"cluster: {name if name == 'artemis' else ''} {error}".replace("  ", " ") in site.refused(
        "apply -f team --check"
    )


def test_every_route_refuses_the_name_of_another_cluster(site):
    for name, status in ("production", 200), ("staging", 400):
        response = site.api.send("GET", "/api/services", headers={**ADMIN, "x-artemis-cluster": name})
        assert response.status_code == status
    assert response.headers["x-artemis-reason"] == "other-cluster"


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("nginx.conf", b"\xef\xbb\xbfa\r\n"),
        ("values/settings.json", b'{"keys": [{"key": "no", "value": "definition"}], "file": 1}'),
        ("broken.yaml", b"{{ file }}: ["),
        ("a.yaml.txt", b""),
        ("empty.toml", b""),
        ("binary.json", bytes(range(256))),
    ],
)
def test_a_value_is_the_content_of_its_file(site, name, content):
    write(TEAM, keys=[key("a"), key("b"), key("c")])
    site.run("apply -f team")
    (TEAM / name).parent.mkdir(exist_ok=True)
    (TEAM / name).write_bytes(content)
    write(TEAM, keys=[key("a")])
    write(TEAM / "sub", keys=[key("b", {"file": f"../{name}"})])
    assert "warning" not in site.run("apply -f team --set team --prune")
    assert site.keys() == {"a": b"1", "b": content}
    site.assert_matches("-f team")


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("../outside", "must lie inside"),
        ("{cwd}/outside", "must lie inside"),
        ("link", "must lie inside"),
        (".hidden/outside", "must lie inside"),
        (".git/config", "must not lie inside .git"),
        ("missing", "cannot be read: No such file"),
        ("pipe", "is not a regular file"),
        ("large", "must have at most"),
        ("set.json", "is the value of a key, so it must not define"),
        ("", "must have only the field file"),
        ("a\0", "null"),
    ],
)
def test_a_value_from_another_place_is_refused(site, name, error):
    Path("outside").write_text("s3cret")
    write(TEAM, keys=[key("a", {"file": name.format(cwd=Path.cwd())})])
    write(TEAM / ".git", "config", password="s3cret")
    (TEAM / "link").symlink_to("../outside")
    (TEAM / ".hidden").symlink_to("..")
    (TEAM / "large").write_bytes(bytes(2**20))
    os.mkfifo(TEAM / "pipe")
    for path in "team", "team/set.json":
        assert error in site.refused(f"apply -f {path} --dry-run")


def pipe(monkeypatch, content):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(content)))


@pytest.mark.parametrize("format_name", ["toml", "yaml", "json"])
@pytest.mark.parametrize("options", ["", "--set team"])
def test_an_export_is_applied_from_standard_input(site, monkeypatch, format_name, options):
    write(TEAM, keys=[key("a", "x = 1\n")], instances=[instance()])
    site.run("apply -f team")
    site.run(f"export --format {format_name} {options}")
    comment = "" if format_name == "json" else "# a = 1\n"
    pipe(monkeypatch, f"\n{comment}{site.stdout}".replace("\n", "\r\n").encode("utf-8-sig"))
    assert "no changes, 2 unchanged" in site.run("apply -f - --dry-run")


@pytest.mark.parametrize(
    ("content", "error"),
    [
        (b"\n", "standard input: is empty"),
        (b"keys:\n  - key: a\n    valeu: 1\n", "standard input:3: keys[0].valeu: is not a field"),
        (b"keys: [{key: a, value: {file: outside}}]", "must lie inside a directory that --file names"),
    ],
)
def test_an_error_in_standard_input_is_located(site, monkeypatch, content, error):
    Path("outside").write_text("s3cret")
    pipe(monkeypatch, content)
    assert error in site.refused("apply -f -")


def test_standard_input_is_a_part_of_the_set(site, monkeypatch):
    write(TEAM, set="team", keys=[key("a")])
    (TEAM / "b.conf").write_text("2")
    pipe(monkeypatch, b"keys: [{key: b, value: {file: team/b.conf}}]")
    site.run("apply -f - -f team --prune")
    assert site.keys() == {"a": b"1", "b": b"2"}
