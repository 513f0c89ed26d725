"""What commands say about the durable objects that they replace or delete, and that the definition restores them."""

import json
import os
import random
import shlex
import shutil
import socket
import subprocess
import sys
import threading
import time
import tomllib
import tty
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import click
import httpx
import pytest

from artemis.api.programs.cli import quoting, removals
from artemis.api.protocols.common.deployment import of_http_settings
from artemis.api.service.apply import export
from jepsen_lite.waiting import until
from tests.support.applying import SETTINGS, Site, instance, rule, write
from tests.support.command_line import ARTEMIS
from tests.support.http import ADMIN, Api
from tests.support.sample_site import Links
from tests.support.sample_writes import issuer

TEXTS = ("a", "Two Words", "-dash", "it's", '"q"', "$(false)`x`!", "=ls", "a=b", "*", "ü😀", "back\\slash", "a;b #c")
DB = "register db db-1 --url postgres://127.0.0.1:5432/"


@pytest.fixture
def site(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(removals, "READ_S_MAX", 60)  # for a busy machine
    monkeypatch.setattr(removals, "READ_SHARE", 10)
    site = Site(monkeypatch, capsys, "eu", "ap")
    deployment = of_http_settings("n1", SETTINGS)
    deployment.links = Links()
    site.api = Api(site.node, SETTINGS, deployment)
    return site


def in_log(site, line, code=0):
    """Run a command whose stderr is no terminal, and return its stderr."""
    return site.run(line, code).removeprefix(site.stdout)


def in_terminal(site, line, code=0):
    """Run a command whose stderr is a terminal, and return what that has received."""
    with terminal() as (stream, received), pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stderr", stream)
        site.run(line, code)
    return received.result()


@contextmanager
def terminal():
    """Yield a pseudo-terminal, and the future of all its text."""
    ours, theirs = os.openpty()
    tty.setraw(theirs)

    def receive():
        data = b""
        with open(ours, "rb", buffering=0) as source, suppress(OSError):  # Linux reports the end as an error
            while piece := source.read(1 << 16):
                data += piece
        return data.decode()

    with ThreadPoolExecutor() as pool, open(theirs, "w", encoding="utf-8") as stream:
        yield stream, pool.submit(receive)


def file_in(printed):
    _, advice, text = printed.partition("save this as a .toml file for artemis apply:\n")
    assert advice, printed
    return text


def restore(site, printed):
    Path("restored.toml").write_text(file_in(printed), encoding="utf-8")
    site.run("apply -f restored.toml --adopt" + " --force" * ("only with --force" in printed))


def assert_restores(site, line):
    before = exported(site)
    printed = in_terminal(site, line)
    assert exported(site) != before
    restore(site, printed)
    assert exported(site) == before, printed
    return printed


def assert_silent(site, line, code=0):
    assert "This re" not in in_terminal(site, line, code)


def exported(site):
    site.run("export --json --with-access")
    return json.loads(site.stdout)


def stored_checks(site):
    registry = site.node.registry
    return [registry.checks.definitions_of(each) for each in registry.frozen_service("db").all_records]


def random_instance(rng):
    def some(**choices):
        return {name: rng.choice(values) for name, values in choices.items() if rng.random() < 0.4}

    timing = some(interval_ms=(1_500, 60_000))
    checks = [
        {"type": "tcp", **timing, **some(address=("127.0.0.2:9",))},
        {"type": "http", "url": rng.choice(("/health", "http://127.0.0.3:1/it's")), **timing},
        {"type": "grpc", **timing, **some(address=("127.0.0.2:9",), service=("a.B",))},
        {"type": "ttl", "ttl_ms": 90_000},
    ]
    removal = some(remove_after_ms=(3_600_000,))
    fields = {
        "service_id": rng.choice(("db", "-DB", "it's")),
        "instance_id": rng.choice(TEXTS),
        "url": rng.choice(("postgres://127.0.0.1:5432/a?sslmode=require", "http://127.0.0.1:81/")),
        **some(ip=("127.0.0.9",), port=(7,), zone_id=TEXTS, group_id=TEXTS, region_id=("", "other")),
        "tags": rng.sample(TEXTS, rng.randrange(3)),
        "metadata": {name: rng.choice((*TEXTS, "")) for name in rng.sample(TEXTS, rng.randrange(3))},
        "checks": [check | removal for check in rng.sample(checks, rng.randrange(4))],
    }
    if rng.random() < 0.4:
        fields |= some(
            status=("down",), protocol=("https",), machine_name=TEXTS, metadata=({"a": "\x1b[2J\x9b\u202e\n 😀\0"},)
        )
        fields["checks"] = [*fields["checks"], {"type": "tcp", "name": "port", "failures": 5}]
    return fields


@pytest.mark.slow
@pytest.mark.ci_sample(4)
@pytest.mark.parametrize("seed", range(80))
def test_the_definition_restores_a_generated_instance(site, seed):
    fields = random_instance(random.Random(seed))
    write(Path("first"), instances=[fields])
    site.run("apply -f first")
    names = shlex.join(
        (f"--region={fields.get('region_id', 'lab')}", "--", fields["service_id"], fields["instance_id"])
    )
    register = "register --url tcp://127.0.0.1:1"
    for command in ("unregister", f"{register} --force", f"{register} --permanent"):
        printed = assert_restores(site, f"{command} {names}")
        assert all(line.isprintable() for line in printed.split("\n"))


SETUP = (
    f"{DB} --permanent --group a",
    "register db db-10 --url tcp://127.0.0.1:1 --permanent --group b",
    "register db2 db-1 --url tcp://127.0.0.1:1 --permanent",
    "rule set db canary a=1 b=3 --reason r",
    "rule set db colors a=2 b=3 --reason r",
    "primary enable db",
    "primary enable db2",
    "failover set db --to ap,eu --min-up 3",
    "failover set '*' --to eu --always",
    "team set shop --service shop- --keys shop/ --share 10%",
    "team set shop2 --service shop2-",
    "team set - --share 20%",
    "issuer add corp --url urn:test --jwks-file jwks --audience a --audience 'b c' --name-claim email",
    "token create shop --read-keys '*' --write-keys 'a b/' --certificate --days 30",
    "token create shop2 --right read --issuer corp --claim groups=a=b",
)
DELETIONS = {
    "unregister DB db-1": "the permanent instance db-1 of DB",
    "rule delete db canary --reason r": "the rule canary of db",
    "rule delete db Colors --reason r": "the rule Colors of db",
    "primary disable db": "the election of db",
    "failover unset db": "the failover policy of db",
    "failover unset '*'": "the failover policy of *",
    "team delete shop": "the team shop",
    "team delete -": "the team -",
    "issuer remove corp": "the issuer corp",
    "token delete shop": "the token shop",
    "token delete shop2": "the token shop2",
}
REPLACEMENTS = (
    f"{DB} --zone z --force",
    "failover set db --to ap",
    "issuer add corp --url urn:test --jwks-file jwks --audience a --name-claim email --force",
    "token create shop --right read --certificate --force",
)


@pytest.fixture
def full(site):
    """The site with objects of every kind, and with others whose names begin alike."""
    Path("jwks").write_text(json.dumps(issuer("corp")["jwks"]))
    for line in SETUP:
        assert_silent(site, line)
    return site


@pytest.mark.parametrize("line", [*DELETIONS, *REPLACEMENTS])
def test_the_definition_restores_an_object_of_each_kind(full, line):
    before = exported(full)
    printed = in_terminal(full, line)
    assert (f"This removed {DELETIONS[line]}. " if line in DELETIONS else "This replaced the ") in printed
    ((section, (definition,)),) = tomllib.loads(file_in(printed)).items()
    assert definition in before[section]
    assert definition not in exported(full).get(section, ())
    Path("restored.toml").write_text(file_in(printed))
    full.run("apply -f restored.toml --adopt --force")  # --force, for the tokens that a removed issuer has left
    assert exported(full) == before


@pytest.mark.slow
def test_a_log_gets_only_the_name_and_nothing_is_read_for_it(full):
    paths = []
    full.before_request = lambda request: paths.append(request.url.path)
    for line, what in DELETIONS.items():
        assert in_log(full, line).endswith(f"This removed {what}.\n")
    assert "/api/apply/definitions" not in paths
    paths.clear()
    assert in_log(full, "register db db-10 --url tcp://127.0.0.1:2 --force") == ""
    assert paths == ["/api/instances/register"]


@pytest.mark.slow
def test_a_token_is_restored_with_the_variable_of_its_secret(site, monkeypatch):
    secret = site.post("tokens/create", id="other", right="read")["token"][:-4] + "AAAA"
    monkeypatch.setenv("SHOP", secret)
    write(Path("team"), tokens=[{"name": "shop", "right": "read", "secret": {"env": "SHOP"}}])
    site.run("apply -f team")
    digest = site.node.registry.tokens.get("shop").digest
    assert secret not in assert_restores(site, "token delete shop")
    assert site.node.registry.tokens.get("shop").digest == digest


@pytest.mark.slow
def test_nothing_is_said_if_nothing_durable_is_lost(site):
    for line in (
        f"{DB} --check tcp",
        DB,
        "unregister db db-1",
        f"{DB} --permanent",
        f"{DB} --permanent --region other",
        "rule set db canary default=1 --reason r",
        "failover set db --to eu",
        "rule delete db canary --reason r --dry-run",
        "failover set db --to ap --dry-run",
        "failover unset db --dry-run",
        "failover unset other",
        "primary disable db",
    ):
        assert_silent(site, line)
    for line in ("token delete other", "issuer remove other", "team delete other", f"{DB} --check tcp=192.0.2.1:1"):
        assert_silent(site, line, 1)


@pytest.mark.slow
@pytest.mark.ci_sample(3)
@pytest.mark.parametrize("seed", range(20))
def test_no_secret_of_a_generated_instance_reaches_a_log(site, seed):
    def lose_write(request):
        if request.method == "POST":
            raise httpx.ReadTimeout("lost")

    rng = random.Random(seed)
    name = f"{socket.gethostname()}-7"
    fields = random_instance(rng) | {"service_id": "db", "instance_id": name, "region_id": "lab", "ip": "127.0.0.9"}
    fields["url"] = rng.choice(("pg://ann:s3cret@127.0.0.1:1/", "http://127.0.0.1:1/s3cret?a=s3cret", "unix:///s3cret"))
    fields["tags"] = [f"{text}s3cret" for text in ("", "name=", *fields["tags"])]
    fields["metadata"] = {f"s3cret{name}": f"s3cret{value}" for name, value in {"a": "", **fields["metadata"]}.items()}
    fields["checks"] = [{"type": "http", "url": "http://127.0.0.1:1/s3cret", "headers": {"X-Key": "s3cret"}}]
    write(Path("team"), instances=[fields | {"port": 1}])
    register = "register db --url tcp://127.0.0.1:7"
    for line, code in (
        (f"unregister db {name}", 0),
        (f"unregister db {name}", 5),
        (register, 1),
        (f"{register} --force", 0),
        (f"{register} --force --permanent", 0),
    ):
        site.run("apply -f team --adopt")
        with pytest.MonkeyPatch.context() as patch:
            if code == 5:
                patch.setattr(site, "before_request", lose_write)
            assert "s3cret" not in in_log(site, f"{line} --region lab", code)


def test_secrets_of_checks_become_variables(site, monkeypatch):
    checks = [
        {"type": "http", "url": "http://ann:s3cret@127.0.0.1:1/a"},
        {"type": "http", "url": "http://127.0.0.1:1/b?x=s3cret", "headers": {"X-Key": "s3cret"}},
        {"type": "http", "url": {"env": "URL"}},
    ]
    monkeypatch.setenv("URL", "http://127.0.0.1:1/s3cret")
    write(Path("team"), instances=[instance(checks=checks)])
    site.run("apply -f team")
    before = stored_checks(site)
    printed = in_terminal(site, "unregister db db-1")
    assert "s3cret" not in printed
    assert dict(before[0][0].headers)["Authorization"] not in printed
    for shown, stored in zip(tomllib.loads(file_in(printed))["instances"][0]["checks"], before[0], strict=True):
        if isinstance(shown["url"], dict):
            monkeypatch.setenv(shown["url"]["env"], stored.url)
        for name, value in stored.headers:
            monkeypatch.setenv(shown["headers"][name]["env"], value)
    assert '"URL"' in printed
    restore(site, printed)
    assert stored_checks(site) == before


@pytest.mark.slow
def test_a_definition_that_export_refuses_is_not_shown(site, monkeypatch):
    site.run(f"{DB} --permanent --check http=http://127.0.0.1:1/s3cret")
    handle = site._handle

    def unverified(request):
        response = handle(request)
        if request.url.params.get("section") != "instances":
            return response
        return httpx.Response(200, json=json.loads(response.read()) | {"unverified": ["instance db/db-1"]})

    monkeypatch.setattr(site, "_handle", unverified)
    assert "may contain a secret" in site.run("export", 1)
    assert in_terminal(site, "unregister db db-1").endswith("This removed the permanent instance db-1 of db.\n")


@pytest.mark.slow
def test_each_region_of_an_instance_has_its_definition(site, monkeypatch):
    monkeypatch.setattr(export, "PAGE_ROWS_MAX", 2)
    for region in ("a", "b", "c", "lab", "z"):
        site.run(f"{DB} --permanent --region '{region}' --zone 'in-{region}'")
    for region in ("a", "lab"):
        printed = assert_restores(site, f"unregister db db-1 --region {region}")
        assert [each["zone_id"] for each in tomllib.loads(file_in(printed))["instances"]] == [f"in-{region}"]
    assert_restores(site, "unregister db db-1")


def test_an_instance_without_a_definition_is_only_named(site):
    body = {"Name": "web", "ID": "w", "Address": "127.0.0.1", "Port": 80, "Tags": ["a"], "Check": {"TTL": "60s"}}
    assert site.api.send("PUT", "/v1/agent/service/register", body=body, headers=ADMIN).status_code == 200
    assert in_terminal(site, "unregister web w") == "This removed the permanent instance w of web.\n"


@pytest.mark.parametrize("status", [400, 403, 404, 503, None])
def test_a_failing_read_changes_neither_the_effect_nor_stdout(site, monkeypatch, status):
    handle = site._handle

    def failing(request):
        if request.method == "POST":
            return handle(request)
        if status is None:
            raise httpx.ConnectError("refused")
        return httpx.Response(status, json={"message": "no"})

    site.run("token create shop --right read")
    monkeypatch.setattr(site, "_handle", failing)
    assert in_terminal(site, "token delete shop") == "This removed the token shop.\n"
    assert site.stdout == "deleted token shop\n"
    assert site.node.registry.tokens.get("shop") is None


def test_a_large_service_is_read_only_until_the_deadline(site, monkeypatch):
    def slow(request):
        if request.url.path == "/api/apply/definitions":
            pages.append(request)
            time.sleep(0.05)

    write(Path("team"), instances=[instance(f"i{number}") for number in range(20)])
    site.run("apply -f team")
    monkeypatch.setattr(export, "PAGE_ROWS_MAX", 1)
    monkeypatch.setattr(removals, "READ_S_MAX", 0.1)
    pages, site.before_request = [], slow
    assert in_terminal(site, "unregister db i9") == "This removed the permanent instance i9 of db.\n"
    assert len(pages) <= 2


def test_an_unknown_outcome_says_what_may_be_gone(site):
    def lose_write(request):
        if request.method == "POST":
            raise httpx.ReadTimeout("lost")

    site.run(f"{DB} --permanent")
    site.before_request = lose_write
    assert "may have replaced or removed the permanent instance" in in_terminal(site, "unregister db db-1", 5)
    assert json.loads(in_terminal(site, "unregister db db-1 --json", 5))["code"] == "unknown-outcome"


@pytest.mark.slow
def test_a_read_that_times_out_prints_nothing():
    """In a process of its own, because pytest catches the client's log."""
    with socket.create_server(("127.0.0.1", 0)) as silent, terminal() as (stream, received):
        server = f"--server=127.0.0.1:{silent.getsockname()[1]}"
        command = [ARTEMIS, "token", "delete", "shop", server, "--timeout=1s", "--json"]
        subprocess.run(command, stderr=stream, check=False)
    assert json.loads(received.result())["code"] == "unknown-outcome"


def test_json_keeps_stdout_and_quiet_saves_the_read(site):
    site.run("failover set db --to eu")
    assert "To restore it" in in_terminal(site, "failover set db --to ap --json")
    assert json.loads(site.stdout)["existed"]
    methods = []
    site.before_request = lambda request: methods.append(request.method)
    assert in_terminal(site, "failover unset db --quiet") == ""
    assert methods == ["POST"]


def test_a_suggested_command_goes_to_the_same_cluster(site):
    site.run("kv put k/a 1")
    revision = site.node.registry.revision
    site.run("kv put k/a 2")
    Path("a b").write_text("s3cret")
    server = "http://ann:s3cret@127.0.0.1:1,127.0.0.1:2"
    printed = in_log(site, f"--server {server} kv restore k/ --to {revision} --dry-run --token-file 'a b'")
    assert printed.endswith(" --server http://xxxxx@127.0.0.1:1,127.0.0.1:2 --token-file 'a b'\n")


@pytest.mark.skipif(not shutil.which("bash"), reason="requires bash")
def test_a_shell_reads_the_words_that_were_quoted():
    words = [*TEXTS, "", "~", "line\nbreak", "\x1b[2J'; echo \\", "\u202e1"]
    with click.Context(click.Command("artemis")):
        line = quoting.command_line("x", words)
    assert line.isprintable()
    script = f"artemis() {{ printf '%s\\0' \"$@\"; }}; {line}".encode()
    done = subprocess.run([shutil.which("bash")], input=script, capture_output=True, check=True)
    assert done.stdout.decode().split("\0")[:-1] == ["x", "--", *words]


def routes(site):
    found = site.get("traffic?service=db")
    shares = {
        (each["name"], group["group_id"], group.get("zone_id")): round(group["share"], 2)
        for each in found["rules"]
        for group in each["groups"]
        if group["share"]
    }
    return shares, sorted((each["group_id"], each.get("zone_id", "")) for each in found["out"])


@pytest.mark.slow
@pytest.mark.ci_sample(4)
@pytest.mark.parametrize("seed", range(40))
def test_the_definition_restores_a_generated_rule(site, seed):
    rng = random.Random(seed)
    name, groups = rng.choice(("canary", "colors")), ["blue", "it's", rng.choice(("-x", "a=b"))]
    zones = rng.choice(([""], ["z1"], ["z1", "z2"], ["", "z1"]))
    places = [(group, zone) for group in groups for zone in zones for _ in range(rng.randint(1, 2))]
    members = [instance(f"i{at}", group_id=group, zone_id=zone) for at, (group, zone) in enumerate(places)]
    write(Path("team"), instances=members)
    site.run("apply -f team")

    words = [
        f"{group}={weight}" for group, weight in zip(groups, (rng.randint(1, 9), rng.randint(1, 9), 0), strict=True)
    ]
    site.run(shlex.join(("rule", "set", "--reason", "r", "--", "db", name, *words)))
    before = routes(site)
    assert_restores(site, f"rule delete db {name} --reason r")
    assert routes(site) == before


RUN = "run db --url tcp://127.0.0.1:{port} --instance {name} -- sh -c '{script}'"
WAIT_FOR = "for i in $(seq 6000); do test -e {0} && break; sleep 0.01; done"


@pytest.fixture
def port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "is_replaced"), [("db-1", True), ("db-2", False)])
def test_run_starts_its_program_and_then_announces_what_it_replaces(site, port, name, is_replaced):
    def before_request(request):
        until(Path("started").exists, "the program has started", 10)
        if request.url.path.endswith("/register.json"):
            Path("registered").touch()

    site.run(f"{DB} --permanent")
    site.before_request = before_request
    script = f"touch started; {WAIT_FOR.format('registered')}"
    printed = in_terminal(site, RUN.format(port=port, name=name, script=script))
    assert ("This will replace the permanent instance db-1 of db" in printed) == is_replaced


@pytest.mark.slow
def test_run_forwards_signals_and_exits_while_the_notice_is_being_read(site, port):
    has_ended = threading.Event()

    def hang(_request):
        Path("reading").touch()
        has_ended.wait(60)
        raise httpx.ReadTimeout("no response")

    site.before_request = hang
    script = f'trap "exit 7" USR1; {WAIT_FOR.format("reading")}; kill -USR1 $PPID; {WAIT_FOR.format("never")}'
    try:
        in_terminal(site, RUN.format(port=port, name="db-1", script=script), 7)
        hanging = [each for each in threading.enumerate() if each.name in ("notice", "crash report")]
    finally:
        has_ended.set()
    for thread in hanging:
        thread.join()
    assert sorted(thread.name for thread in hanging) == ["crash report", "notice"]


@pytest.mark.slow
def test_the_previous_files_restore_a_prune_with_its_set(site, monkeypatch):
    monkeypatch.setenv("PASSWORD", "s3cret")
    kept = {"key": "k/kept", "value": "1"}
    write(
        Path("previous"),
        set="team",
        instances=[instance(group_id="a", checks=[{"type": "tcp"}])],
        rules=[rule(a=1)],
        primaries=[{"service_id": "db"}],
        failover=[{"service_id": "db", "regions": ["eu"]}],
        keys=[kept, {"key": "k/plain", "value": "2"}, {"key": "k/secret", "value": {"env": "PASSWORD"}}],
    )
    write(Path("next"), set="team", keys=[kept])
    site.run("apply -f previous")
    before = exported(site), site.keys()
    assert "restore" not in site.run("apply -f next --prune --yes --dry-run", 1)
    for _ in range(2):  # the second prune finds that the set owns them again
        printed = site.run("apply -f next --prune --yes")
        assert "- instance db/db-1" in printed
        assert "To restore the 6 pruned objects, apply the previous files" in printed
        assert "kv undo" not in printed
        assert "restore" not in site.run("apply -f previous")
        assert (exported(site), site.keys()) == before
