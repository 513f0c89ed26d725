"""What commands say about the durable objects that they replace or delete, and that their advice restores them."""

import json
import random
import shlex
import shutil
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import click
import httpx
import pytest

from artemis.api.programs.cli import output
from artemis.api.programs.cli.removals import instances, notice, quoting
from artemis.api.protocols.common.deployment import of_http_settings
from jepsen_lite.waiting import until
from tests.support.applying import SETTINGS, Site, instance, rule, write
from tests.support.command_line import ARTEMIS
from tests.support.http import ADMIN, NOW_MS, Api
from tests.support.sample_site import Links
from tests.support.sample_writes import invitation, issuer

TEXTS = ("a", "Two Words", "-dash", "it's", '"q"', "$(false)`x`!", "=ls", "a=b", "*", "ü😀", "back\\slash", "a;b #c")
DB = "register db db-1 --url postgres://127.0.0.1:5432/"


@pytest.fixture
def site(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(instances, "stderr_is_terminal", lambda: True)
    site = Site(monkeypatch, capsys, "eu", "ap")
    deployment = of_http_settings("n1", SETTINGS)
    deployment.links = Links()
    site.api = Api(site.node, SETTINGS, deployment)
    return site


@pytest.fixture
def job(site, monkeypatch):
    """The site, for commands whose stderr goes to a log."""
    monkeypatch.setattr(instances, "stderr_is_terminal", output.stderr_is_terminal)
    return site


def stderr_of(site, line, code=0):
    printed = site.run(line, code)
    return printed.removeprefix(site.stdout)


def steps_in(printed):
    return [line.strip() for line in printed.splitlines() if line.startswith("    ")]


def restore(site, printed):
    assert steps_in(printed), printed
    for step in steps_in(printed):
        if step.startswith("{"):
            Path("restored.json").write_text(step, encoding="utf-8")
        else:
            site.run(step.removeprefix("artemis "))


def assert_restores(site, line, state):
    before = state(site)
    printed = stderr_of(site, line)
    assert state(site) != before
    restore(site, printed)
    assert state(site) == before, printed
    return printed


def assert_silent(site, line, code=0):
    assert "restore" not in site.run(line, code)


def exported(site):
    site.run("export --json")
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
    if rng.random() < 0.4:  # no flag has these
        fields |= some(status=("down",), protocol=("https",), machine_name=TEXTS, metadata=({"a": "\x1b[2J\n😀\0"},))
        fields["checks"] = [*fields["checks"], {"type": "tcp", "name": "port", "failures": 5}]
    return fields


@pytest.mark.sample(8)
@pytest.mark.ci_sample(10)
@pytest.mark.parametrize("seed", range(80))
def test_the_notice_restores_a_generated_instance(site, seed):
    rng = random.Random(seed)
    fields = random_instance(rng)
    write(Path("first"), instances=[fields])
    site.run("apply -f first")
    site.run(f"apply -f first --set {Path(notice.DOCUMENT_FILE).stem} --adopt")
    names = shlex.join(
        (f"--region={fields.get('region_id', 'lab')}", "--", fields["service_id"], fields["instance_id"])
    )
    for command in ("unregister", "register --url tcp://127.0.0.1:1", "register --url tcp://127.0.0.1:1 --permanent"):
        printed = assert_restores(site, f"{command} {names}", exported)
        assert all(line.isprintable() for line in printed.split("\n"))
    if (step := steps_in(printed)[0]).startswith("artemis register"):
        assert_silent(site, step.removeprefix("artemis "))


def test_registering_a_permanent_database_again_names_what_it_drops(site):
    site.run(f"{DB} --permanent --check tcp")
    assert stderr_of(site, DB) == (
        "This replaced the permanent instance db-1 of db (dropped or changed: permanent, checks). To restore it:\n"
        f"    artemis {DB} --permanent --check tcp\n"
    )


def test_nothing_is_said_if_nothing_durable_is_lost(site):
    for line in (
        f"{DB} --check tcp",
        DB,
        "unregister db db-1",
        f"{DB} --permanent",
        f"{DB} --permanent --tag a --metadata b=c --zone z --check 'http=http://127.0.0.1:1/?a=b'",
        "rule set db canary default=1 --reason r",
        "pull-out db db-1 --reason r",
        "failover set db --to eu",
        "region export us --service a* --force",
        "region export us --service a* --service b* --update",
        "token create shop --right register --service Shop* --days 3 --force",
    ):
        assert_silent(site, line)
        if line != "unregister db db-1":
            assert_silent(site, line)
    for line in ("rule delete db canary --reason r", "bring-back db db-1 --reason r", "failover unset db"):
        assert_silent(site, f"{line} --dry-run")
    for line in ("failover unset other", "primary disable db"):
        assert_silent(site, line)
    for line in ("token delete other", "issuer remove other"):
        assert_silent(site, line, 1)
    assert_silent(site, f"{DB} --check tcp=192.0.2.1:1", 1)


def deploy(version):
    labels = f"--tag api_token=t0ken{version} --metadata 'Authorization=Bearer b3arer{version}' --metadata v={version}"
    return f"{DB} --permanent {labels}"


def test_a_job_that_changes_only_values_gets_no_notice(job):
    job.run(deploy(1))
    assert stderr_of(job, deploy(2)) == ""
    assert stderr_of(job, f"{deploy(3)} --tag new --metadata new=1") == ""


def test_a_terminal_shows_the_changed_values(job, monkeypatch):
    job.run(f"{deploy(1)} --metadata password=s3cret")
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    printed = stderr_of(job, f"{deploy(2)} --metadata password=s3cret")
    assert "(dropped or changed: tags, metadata)" in printed
    assert ("v=1" in printed, "api_token=t0ken1" in printed, "s3cret" in printed) == (True, True, False)


@pytest.mark.parametrize(
    ("old", "lost"),
    [("--tag extra", "tags"), ("--metadata extra=1", "metadata"), ("--zone a", "zone"), ("--check tcp", "checks")],
)
def test_a_job_is_told_what_else_it_drops_without_the_values(job, old, lost):
    job.run(f"{deploy(1)} {old}")
    printed = stderr_of(job, deploy(2))
    assert lost in printed.splitlines()[0]
    assert "--tag xxxxx" in printed
    assert "--metadata v=xxxxx" in printed
    assert not any(secret in printed for secret in ("t0ken", "b3arer"))


@pytest.mark.ci_sample(6)
@pytest.mark.sample(4)
@pytest.mark.parametrize("seed", range(20))
def test_no_notice_of_a_job_has_a_value_of_a_generated_instance(job, seed):
    rng = random.Random(seed)
    fields = random_instance(rng) | {"service_id": "db", "instance_id": "db-1", "region_id": "lab"}
    fields["tags"] = [f"{text}s3cret" for text in ("", "name=", *fields["tags"])]
    fields["metadata"] = {name: f"s3cret{value}" for name, value in {"a": "", **fields["metadata"]}.items()}
    write(Path("team"), instances=[fields])
    for command in ("unregister", "register --url tcp://127.0.0.1:1", "register --url tcp://127.0.0.1:1 --permanent"):
        job.run("apply -f team --adopt")
        printed = stderr_of(job, f"{command} db db-1 --region lab")
        assert "To restore it" in printed
        assert "s3cret" not in printed


def test_a_job_is_not_shown_the_values_of_a_consul_service(job):
    body = {"Name": "web", "ID": "w", "Address": "127.0.0.1", "Port": 80, "Tags": ["s3cret"], "Meta": {"a": "s3cret"}}
    assert job.api.send("PUT", "/v1/agent/service/register", body=body, headers=ADMIN).status_code == 200
    printed = stderr_of(job, "unregister web w")
    assert ('{"a": "xxxxx"}' in printed, "s3cret" in printed) == (True, False)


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
    printed = stderr_of(site, "unregister db db-1")
    assert "s3cret" not in printed
    assert dict(before[0][0].headers)["Authorization"] not in printed
    for shown, stored in zip(json.loads(steps_in(printed)[0])["instances"][0]["checks"], before[0], strict=True):
        if isinstance(shown["url"], dict):
            monkeypatch.setenv(shown["url"]["env"], stored.url)
        for name, value in stored.headers:
            monkeypatch.setenv(shown["headers"][name]["env"], value)
    restore(site, printed)
    assert stored_checks(site) == before


def test_a_change_of_only_a_hidden_url_is_reported(site):
    site.run(f"{DB} --permanent --check http=http://127.0.0.1:1/a?x=1")
    assert "changed: checks" in site.run(f"{DB} --permanent --check http=http://127.0.0.1:1/b?x=1")


@pytest.mark.parametrize("fields", [{}, {"health_check_url": "http://127.0.0.1:1/?x=s3cret"}])
def test_credentials_in_other_urls_are_masked(site, fields):
    url = "postgres://ann:s3@cret@127.0.0.1:1/?sslmode=require&password=s3cret"
    write(Path("team"), instances=[instance(url=url, metadata={"replica": url}, **fields)])
    site.run("apply -f team")
    printed = stderr_of(site, "unregister db db-1")
    assert "cret" not in printed.replace("the secret", "")
    assert "postgres://ann:xxxxx@127.0.0.1:1/?sslmode=require&password=xxxxx" in printed


@pytest.mark.parametrize(
    ("name", "template"),
    [
        *(("url", each) for each in ("https://{}@h/x", "postgres://u:{}@h/x", "http://h/?jwt={}&routing_key=a")),
        *(("dsn", each) for each in ("host=x password={} port=1", "u:{}@tcp(h:1)/db", "Server=h;Pwd={};")),
        *((each, "{}") for each in ("password", "db.apiKey", "AUTH_TOKEN")),
    ],
)
def test_a_secret_in_metadata_is_masked_and_nothing_else(name, template):
    secret = "s3cret" if template.startswith("https") else "s3/cr+et"
    assert quoting.masked_metadata(name, template.format(secret)) == template.format(quoting.MASK)


@pytest.mark.parametrize(
    "text", ["http://h:8080/a@b", "postgres://ann@h/x", "ann@corp.example", "mailto:a@b", "a=b c=d"]
)
def test_other_metadata_is_not_masked(text):
    assert quoting.masked_metadata("routing_key", text) == text


def test_the_number_of_notices_is_limited(site, monkeypatch):
    monkeypatch.setattr(notice, "LOSSES_SHOWN_MAX", 2)
    for region in "abcde":
        site.run(f"{DB} --permanent --region {region}")
    printed = stderr_of(site, "unregister db db-1")
    assert len(steps_in(printed)) == 2
    assert printed.endswith("3 more are not shown.\n")


def test_an_instance_without_a_definition_gets_a_shorter_notice(site):
    body = {"Name": "web", "ID": "w", "Address": "127.0.0.1", "Port": 80, "Tags": ["a"], "Check": {"TTL": "60s"}}
    assert site.api.send("PUT", "/v1/agent/service/register", body=body, headers=ADMIN).status_code == 200
    printed = stderr_of(site, "unregister web w")
    assert "could not be read: ttl" in printed
    restore(site, printed)
    assert [(each["instance_id"], each["tags"]) for each in exported(site)["instances"]] == [("w", ["a"])]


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
    assert site.run("token delete shop") == "deleted token shop\n"
    assert site.node.registry.tokens.get("shop") is None


def test_an_unknown_outcome_says_what_may_be_gone(site):
    def lose_write(request):
        if request.method == "POST":
            raise httpx.ReadTimeout("lost")

    site.run(f"{DB} --permanent")
    site.before_request = lose_write
    assert "may have replaced or removed the permanent instance" in site.run("unregister db db-1", 5)
    assert json.loads(site.run("unregister db db-1 --json", 5))["code"] == "unknown-outcome"


@pytest.mark.slow
def test_a_read_that_times_out_prints_nothing():
    """In a process of its own, because pytest catches the client's log."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        server = f"--server=127.0.0.1:{silent.getsockname()[1]}"
        command = [ARTEMIS, "token", "delete", "shop", server, "--timeout=1s", "--json"]
        done = subprocess.run(command, capture_output=True, check=False)
    assert json.loads(done.stderr)["code"] == "unknown-outcome"


def test_json_keeps_stdout_and_quiet_saves_the_read(site):
    site.run("failover set db --to eu")
    assert "To restore it" in stderr_of(site, "failover set db --to ap --json")
    assert json.loads(site.stdout)["existed"]
    methods = []
    site.before_request = lambda request: methods.append(request.method)
    assert site.run("failover unset db --quiet") == ""
    assert methods == ["POST"]


def test_the_printed_command_goes_to_the_same_cluster(site):
    site.run("failover set db --to eu")
    Path("a b").write_text("s3cret")
    printed = stderr_of(site, "--server 127.0.0.1:1 failover unset db --token-file 'a b'")
    assert steps_in(printed) == ["artemis failover set db --to eu --min-up 1 --server 127.0.0.1:1 --token-file 'a b'"]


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
        (each["name"], group["group_id"], group.get("zone_id")): (round(group["share"], 2), group.get("new_weight"))
        for each in found["rules"]
        for group in each["groups"]
        if group["share"] or group.get("new_weight")
    }
    return shares, sorted((each["group_id"], each.get("zone_id", "")) for each in found["out"])


@pytest.mark.sample(4)
@pytest.mark.ci_sample(10)
@pytest.mark.parametrize("seed", range(40))
def test_the_notice_restores_a_generated_rule(site, seed):
    rng = random.Random(seed)
    name, groups = rng.choice(("canary", "colors")), ["blue", "it's", rng.choice(("-x", "a=b"))]
    zones = rng.choice(([""], ["z1"], ["z1", "z2"], ["", "z1"]))
    places = [(group, zone) for group in groups for zone in zones for _ in range(rng.randint(1, 2))]
    members = [instance(f"i{at}", group_id=group, zone_id=zone) for at, (group, zone) in enumerate(places)]
    write(Path("team"), instances=members)
    site.run("apply -f team")

    def set_rule(weights, *flags):
        words = [f"{group}={weight}" for group, weight in zip(groups, weights, strict=True)]
        return shlex.join(("rule", "set", "--reason", "r", *flags, "--", "db", name, *words))

    site.run(set_rule((rng.randint(1, 9), rng.randint(1, 9), 0)))
    if zones[0] and rng.random() < 0.5:
        site.run(set_rule((1, 30, 2), "--stage"))
    assert_restores(site, f"rule delete db {name} --reason r", routes)


def test_a_rule_that_flags_cannot_express_is_restored_and_the_steps_of_a_deploy_are_silent(site):
    write(Path("team"), instances=[instance(group, group_id=group) for group in ("a", "c@d")])
    site.run("apply -f team")
    for line in "canary set db c@d 10", "canary set db c@d 20", "pull-out db a", "bring-back db a":
        assert_silent(site, f"{line} --reason r")
    assert "restored.json" in assert_restores(site, "rule delete db canary --reason r", routes)


def test_an_election_is_restored(site):
    site.run(f"{DB} --permanent")
    site.run("primary enable db")
    assert "The primary was db-1" in assert_restores(site, "primary disable db", exported)
    assert "primary" not in steps_in(stderr_of(site, "unregister db db-1"))[0]


@pytest.mark.parametrize("policy", ["db --to ap,eu --min-up 3 --reason 'a b'", "'*' --to eu --always"])
def test_a_failover_policy_is_restored(site, policy):
    def policies(site):
        return [{**each, "at": None} for each in site.get("failover")["services"]]

    site.run(f"failover set {policy}")
    assert_silent(site, "failover unset other")
    assert_restores(site, f"failover unset {policy.split()[0]}", policies)
    assert_restores(site, f"failover set {policy.split()[0]} --to ap", policies)


@pytest.mark.parametrize("services", ["--all", "--service a* --service 'b*'"])
def test_an_export_is_restored(site, services):
    def exports(site):
        return site.get("regions")["exports"]

    site.run(f"region export us {services} --url http://127.0.0.1:1")
    assert_restores(site, "region export us --service c* --update", exports)
    for line in ("region unexport us", "token delete export-us"):
        before = exports(site)
        (step,) = steps_in(stderr_of(site, line))
        site.run(f"{step.removeprefix('artemis ')} --url http://127.0.0.1:1")
        assert exports(site) == before


def test_an_import_is_restored(site):
    def imports(site):
        site.wait(0)
        return {it["name"]: (it["urls"], it["pinned"], it["instances_max"]) for it in site.get("regions")["imports"]}

    Path("INVITATION").write_text(json.dumps({"version": 1, **invitation("us")}))
    for _ in range(2):
        assert_silent(site, "region import INVITATION --url http://127.0.0.2:1 --instances-max 7")
    for line in ("region import INVITATION", "region remove us"):
        assert invitation("us")["token"] not in assert_restores(site, line, imports)


@pytest.mark.parametrize(
    "flags",
    [
        "--right operate --service a* --exact-service b --read-service c* --days 30",
        "--read-keys '*' --write-keys 'a b/' --locks 'x**' --certificate --force",
        "--right read --issuer corp --claim groups=a=b --claim sub=-c",
    ],
)
def test_a_token_is_restored(site, monkeypatch, flags):
    def tokens(site):
        return site.get("tokens")["tokens"]

    monkeypatch.setattr(time, "time", lambda: NOW_MS / 1000)
    site.post("issuers/add", **issuer("corp"))
    site.run(f"token create shop {flags}")
    secret = site.stdout.strip() or "no secret"
    for line in ("token delete shop", "token create shop --right admin --force"):
        assert secret not in assert_restores(site, line, tokens)


def test_an_issuer_is_restored(site):
    def issuers(site):
        return site.get("issuers")["issuers"]

    Path("JWKS_FILE").write_text(json.dumps(issuer("corp")["jwks"]))
    add = "issuer add corp --url urn:test --jwks-file JWKS_FILE --audience a"
    for _ in range(2):
        assert_silent(site, f"{add} --audience 'b c' --name-claim email")
    assert_restores(site, f"{add} --force", issuers)
    assert_restores(site, "issuer remove corp", issuers)


RUN = "run db --url tcp://127.0.0.1:{port} --instance {name} -- sh -c '{script}'"
WAIT_FOR = "for i in $(seq 6000); do test -e {0} && break; sleep 0.01; done"


@pytest.fixture
def port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


@pytest.mark.parametrize(("name", "is_replaced"), [("db-1", True), ("db-2", False)])
def test_run_starts_its_program_and_then_announces_what_it_replaces(site, port, name, is_replaced):
    def before_request(request):
        until(Path("started").exists, "the program has started", 10)
        if request.url.path.endswith("/register.json"):
            Path("registered").touch()

    site.run(f"{DB} --permanent")
    site.before_request = before_request
    script = f"touch started; {WAIT_FOR.format('registered')}"
    printed = site.run(RUN.format(port=port, name=name, script=script))
    assert ("This will replace the permanent instance db-1 of db" in printed) == is_replaced


def test_run_forwards_signals_and_exits_while_the_notice_is_being_read(site, port):
    has_ended = threading.Event()

    def hang(_request):
        Path("reading").touch()
        has_ended.wait(60)
        raise httpx.ReadTimeout("no response")

    site.before_request = hang
    script = f'trap "exit 7" USR1; {WAIT_FOR.format("reading")}; kill -USR1 $PPID; {WAIT_FOR.format("never")}'
    try:
        site.run(RUN.format(port=port, name="db-1", script=script), 7)
        (reader,) = [each for each in threading.enumerate() if each.name == "notice"]
    finally:
        has_ended.set()
    reader.join()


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
    assert_silent(site, "apply -f next --prune --yes --dry-run", 1)
    for _ in range(2):  # the second prune finds that the set owns them again
        printed = site.run("apply -f next --prune --yes")
        assert "- instance db/db-1" in printed
        assert "To restore the 6 pruned objects, apply the previous files" in printed
        assert "kv undo" not in printed
        assert_silent(site, "apply -f previous")
        assert (exported(site), site.keys()) == before
