"""The commands for everyday jobs, against a registry in this process."""

from __future__ import annotations

import io
import json
import re
import shlex
import time
from typing import NamedTuple

import click
import pytest

from artemis.api.programs.cli import api_client, changes, tools
from artemis.api.programs.cli.commands import register
from artemis.api.programs.cli.commands.history import past_time
from artemis.client import Instance, Machine, Zone
from artemis.client.testing import registry


class Done(NamedTuple):
    code: int
    out: str
    err: str

    def column(self, name):
        header, *rows = (line.split() for line in self.out.splitlines())
        return [row[header.index(name)] for row in rows]


@pytest.fixture
def memory(monkeypatch):
    with registry() as memory:
        for module in (api_client, changes):
            monkeypatch.setattr(module, "connect", lambda **_: memory.client())
        yield memory


@pytest.fixture
def client(memory):
    def vault(name, **fields):
        return Instance(service_id="vault", instance_id=name, **fields)

    with memory.client() as client:
        client.register_all(
            [
                vault("v1", url="http://10.30.0.7:8200/", zone_id="east", group_id="blue", metadata={"tags": "tls"}),
                vault("v2", url="http://[2001:db8::7]/", zone_id="west", status="down", metadata={"version": "2"}),
                Instance(service_id="web", instance_id="w1", url="http://web-1.test/", zone_id="east", region_id="eu"),
            ],
            600_000,
        )
        yield client


@pytest.fixture
def artemis(client, capsys):
    def run(line):
        code = tools.main(shlex.split(line))
        return Done(code, *capsys.readouterr())

    return run


def test_the_command_and_the_python_client_show_the_same_effect(artemis, client) -> None:
    effect = client.pull_out(Machine("10.30.0.7"), by="ann", reason="x", dry_run=True)
    assert (effect.needs_confirmation, effect.services[0].available) == (True, 0)
    done = artemis("pull-out --ip 10.30.0.7 --reason x --dry-run")
    assert done == (0, f"would have pulled out {effect.summary}\n", f"warning: {effect.warnings[0].text}\n")
    assert (
        artemis("pull-out --ip 10.30.0.7 --reason x").err
        == "warning: This leaves vault without an available instance.\n"
    )
    artemis("pull-out vault v1 --reason x")
    done = artemis("bring-back vault v1 --reason x")
    assert done.out.startswith("brought back 0 of 2 instances of vault")
    assert done.err == "warning: Instance 'v1' of 'vault' is still out: machine '10.30.0.7' is pulled out.\n"


@pytest.mark.slow
@pytest.mark.parametrize(("typed", "flag", "code"), [("vault", "", 0), ("y", "", 1), ("", "", 1), ("", "--yes", 0)])
def test_a_person_must_type_the_name_to_remove_the_last_instance(artemis, monkeypatch, typed, flag, code) -> None:
    monkeypatch.setattr(changes, "is_interactive", lambda: True)
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{typed}\n"))
    assert "Type" not in artemis("pull-out vault v2 --reason x").err
    done = artemis(f"pull-out vault v1 --reason x {flag}")
    assert (done.code, "Type vault to continue" in done.err) == (code, not flag)
    assert artemis("instances vault").column("STATUS")[0] == ("up" if code else "pulled-out")


def test_unregistering_the_last_available_instance_warns(artemis) -> None:
    assert artemis("unregister vault v1").err == "warning: This leaves vault without an available instance.\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "instance"),
    [("--ip 2001:DB8:0::7", "v2"), ("--ip Web-1.test", "w1"), ("vault --group blue", "v1"), ("--zone west", "v2")],
)
def test_the_command_finds_region_and_zone_of_a_target(artemis, target, instance) -> None:
    assert artemis(f"pull-out {target} --reason x --strict").code == 0
    assert artemis("instances --health pulled-out").column("INSTANCE") == [instance]
    assert artemis(f"bring-back {target} --reason x --strict").code == 0
    assert json.loads(artemis("traffic --json").out)["out"] == []


@pytest.mark.slow
def test_a_pull_out_is_brought_back_in_its_region_after_its_instance_has_gone(artemis) -> None:
    for line in ("pull-out web w1 --reason x", "unregister web w1", "bring-back web w1 --reason x --strict"):
        assert artemis(line).code == 0
    assert json.loads(artemis("traffic --json").out)["out"] == []


@pytest.mark.slow
def test_a_zone_is_drained_for_all_services_only_on_request(artemis, client) -> None:
    assert artemis("pull-out '' --zone west --reason x").code == 2
    assert "choose one, use --region" in artemis("pull-out --zone east --reason x").err
    client.register(Instance(service_id="mail", instance_id="m1", url="http://m/", zone_id="west"))
    expected = "1 of 1 instances of mail, 1 of 2 instances of vault"
    assert client.pull_out(Zone(None, "west"), by="ann", reason="x", dry_run=True).summary == expected
    assert artemis("pull-out --zone west --reason x").out.startswith(f"pulled out {expected}")
    assert artemis("history").column("EVENT")[:2] == ["pull-out", "registered"]
    assert "pulled-out" in [each["event"] for each in json.loads(artemis("history --json").out)["events"]]


@pytest.mark.parametrize(
    ("line", "hint"),
    [("pull-out valut v1", "'vault'"), ("pull-out vault --zone eats", "'east'"), ("canary set vault bleu 5", "'blue'")],
)
def test_a_typo_is_a_warning_unless_strict(artemis, line, hint) -> None:
    strict = artemis(f"{line} --reason x --strict")
    assert (strict.code, strict.out) == (2, "")
    assert f"Did you mean {hint}? Nothing was changed." in strict.err
    lenient = artemis(f"{line} --reason x --no-strict")
    assert (lenient.code, f"Did you mean {hint}?\n" in lenient.err) == (0, True)


@pytest.mark.parametrize("line", ["canary set shop b 20", "rule set shop canary a=4 b=1", "canary promote shop b"])
def test_discarding_staged_weights_is_reported(artemis, client, line) -> None:
    client.register_all(Instance(service_id="shop", instance_id=name, url="http://a/", group_id=name) for name in "ab")
    for setup in ("canary promote shop a", "canary set shop b 50 --stage"):
        assert artemis(f"{setup} --reason x").code == 0
    changed = artemis(f"{line} --reason x")
    assert ("b 0% -> " in changed.out, "discards the staged weights of the rule: " in changed.err) == (True, True)


@pytest.mark.slow
def test_callers_get_the_shares_that_the_rule_commands_report(artemis, client) -> None:
    client.register_all(
        Instance(service_id="shop", instance_id=name, url="http://a/", group_id=name, status=status)
        for name, status in (("a", "up"), ("b", "up"), ("c", "down"))
    )

    assert artemis("rule set shop r a=1 b=0 c=9 --reason x").out.startswith("set r of shop: a 100%, b 0%, c 0%")
    shop = client.follow("shop")
    assert {shop.pick(rule="r").instance_id for _ in range(200)} == {"a"}
    assert "b 0% -> 100%, a 100% -> 0%" in artemis("rule set shop r a=0 b=1 c=0 --reason x").out
    assert "a 0% -> 100%, b 100% -> 0%" in artemis("rule rollback shop r --reason x").out
    assert "among the 2 available instances" in artemis("rule delete shop r --reason x").out
    assert artemis("history shop").column("EVENT")[:3] == ["rule-deleted", "rule-rolled-back", "rule-changed"]


@pytest.mark.parametrize(
    ("line", "column", "found"),
    [
        ("instances vault --metadata version=2", "INSTANCE", ["v2"]),
        ("instances vault --tag tls --tag TLS --group blue", "TAGS", ["tls"]),
        ("instances --health healthy", "SERVICE", ["vault", "web"]),
        ("services --health unhealthy", "SERVICE", ["vault"]),
        ("find : --zone east --group default", "INSTANCE", ["w1"]),
        ("machines --zone east", "ADDRESS", ["10.30.0.7", "web-1.test"]),
        ("history vault --since 2000-01-01", "EVENT", ["registered"] * 2),
        ("history vault --since 2999-01-01T00:00+02:00", "EVENT", []),
    ],
)
def test_filters(artemis, line, column, found) -> None:
    assert artemis(line).column(column) == found


@pytest.mark.slow
def test_a_filter_without_a_match_is_not_a_missing_service(artemis) -> None:
    assert artemis("instances vault --tag none") == (1, "", "artemis: error: no instance matches the filters\n")
    assert "Did you mean 'vault'?" in artemis("instances vaul --tag tls").err


@pytest.mark.parametrize(
    "text",
    [
        "2026-03-02T09:14:05Z",
        "2026-03-02 09:14:05 UTC",
        "2026-03-02T10:14:05+01:00",
        "1772442845",
        "09:14:05",
        "2h",
        "1h60m",
    ],
)
def test_since_takes_times_as_they_are_printed(text, monkeypatch) -> None:
    monkeypatch.setattr("time.time", lambda: 1_772_442_845 + 7_200)
    assert past_time(text) == 1_772_442_845_000


def test_why_needs_no_instance(artemis) -> None:
    first, second = artemis("why vault").out.splitlines()
    assert first == "'vault' has 2 registered instances, 1 available."
    assert second.startswith("vault/v2: Its status is 'down'")


@pytest.mark.parametrize(
    ("given", "urls"),
    [
        ({"server": ("127.0.0.1:8081, n2:1/ctx",)}, ["http://127.0.0.1:8081", "http://n2:1/ctx"]),
        ({"server": ("[::1]", "n1", "https://n1")}, ["http://[::1]:8080", "http://n1:8080", "https://n1"]),
        ({"server": ("n1:8443",), "cacert": "ca.pem"}, ["https://n1:8443"]),
    ],
)
def test_a_server_needs_no_scheme(given, urls) -> None:
    with click.Context(tools.command) as context:
        context.meta["artemis.options"] = given
        assert api_client.servers() == urls


def test_a_missing_token_names_the_permission_and_the_admin_token(artemis) -> None:
    done = artemis("token list")
    assert done.code == 4
    for part in ("requires the admin permission", "admin-token in its data directory", "--token-file"):
        assert part in done.err


def test_the_client_logs_each_warning_of_a_registration_once(client, caplog) -> None:
    instance = Instance(service_id="web", instance_id="w2", ip="10.0.0.1:80", url="http://w2/", status='o"k, so')
    body = {"instances": [{"service_id": "web", "instance_id": "w3", "url": "http://w3/", "status": 'o"k, so'}]}
    client.register(instance).unregister()
    client.request("/api/registry/register", body=body)
    logged = [each.getMessage() for each in caplog.records if each.name == "artemis.client"]
    assert len(logged) == 2
    assert any(text.startswith("the registry warns: The status 'o\"k, so' is unknown") for text in logged)


def test_the_register_command_prints_the_warnings(artemis) -> None:
    done = artemis("register web w2 --url http://w2.test/ --metadata weight=heavy")
    assert (done.code, done.err.count("warning: "), "'heavy'" in done.err) == (0, 1, True)


def test_a_repeated_option_keeps_its_last_value_with_a_warning(artemis) -> None:
    done = artemis("register web w2 --ip 10.0.0.2 --port 80 --port 443 --json")
    assert (done.code, "--port takes one value" in done.err) == (0, True)
    assert "http://10.0.0.2:443/" in done.out


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("pull-out --ip 10.30.0.7 --ip web-1.test --reason x", "--ip takes one value, but was given 2 times"),
        ("bring-back --zone east --zone west --reason x", "--zone takes one value"),
        ("pull-out vault v1 --reason ' '", "'--reason': must not be empty"),
        ("pull-out vault --group bleu --reason x", "is in group 'bleu'. Did you mean 'blue'?"),
        ("register web w2 --ip 10.0.0.7:80 --port 80", "must be an address without scheme or port"),
        ("register web w2 --url http://w2/ --metadata =x", "must be NAME=VALUE"),
        ("register '' w2 --url http://w2/", "SERVICE must not be empty"),
        ("register web w2 --port 80 --server ''", "--server must name a node"),
        ("instances ''", "give SERVICE or a filter"),
    ],
)
def test_input_that_would_be_dropped_or_misread_is_refused(artemis, line, error) -> None:
    before = artemis("history --json")
    done = artemis(line)
    assert (done.code, done.out, error in done.err) == (2, "", True), done.err
    assert artemis("history --json") == before


@pytest.mark.parametrize(
    ("flags", "warning"),
    [
        ("--url 10.0.0.7:5432", "has no scheme"),
        ("--url http://w2/ --metadata a=1,b=2", "For several entries, repeat --metadata"),
        ("--url http://w2/ --metadata a=1 --metadata a=2", "the last value is used"),
    ],
)
def test_a_doubtful_registration_gets_a_warning(artemis, flags, warning) -> None:
    done = artemis(f"register web w2 {flags}")
    assert (done.code, warning in done.err) == (0, True)


@pytest.mark.slow
def test_a_default_id_does_not_silently_replace_another_instance(artemis) -> None:
    for _ in range(2):
        assert artemis("register db --url postgres://10.0.0.9:5432/").err == ""
    other = "register db --url postgres://10.0.0.8:5432/"
    refused = artemis(other)
    assert (refused.code, "the instance at 10.0.0.9:5432 " in refused.err) == (1, True)
    assert "10.0.0.8" not in artemis("instances db").out
    assert artemis(f"{other} --force").code == 0
    assert "10.0.0.9" not in artemis("instances db").out


SPELLINGS = [
    ["--url pg://10.0.0.8:5432/", "--url pg://ann:new@10.0.0.8:5432/ --tag a", "--ip 10.0.0.8 --port 5432"],
    ["--url pg://10.0.0.9:5432/", "--ip 10.0.0.9 --port 5432"],
    ["--url pg://[fd00::8]:5432/", "--ip fd00:0::8 --port 5432"],
    ["--url pg://db.test:5432/", "--url pg://DB.test.:5432/", "--ip db.test --port 5432"],
    ["--url pg://db.test:5432/ --ip 10.0.0.8"],
    ["--url pg://db.test:5432/ --ip 10.0.0.9"],
    ["--url unix:///run/a.sock --port 5432"],
    ["--url unix:///run/b.sock --port 5432"],
]
"""Each list has the ways to write one address."""


@pytest.mark.slow
@pytest.mark.parametrize("same", SPELLINGS, ids=lambda same: same[0])
def test_a_default_id_is_replaced_exactly_at_the_same_address(artemis, same) -> None:
    assert artemis(f"register db {same[0]}").code == 0
    for spellings in SPELLINGS:
        for options in spellings:
            assert artemis(f"register db {options}").code == (0 if spellings is same else 1), options
    assert artemis(f"register db --region eu {SPELLINGS[1][0]}").code == 0


@pytest.mark.slow
@pytest.mark.parametrize(("ip", "code"), [("10.0.0.8", 0), ("10.0.0.9", 1)])
def test_a_default_id_that_is_taken_after_the_check_is_not_replaced(artemis, monkeypatch, ip, code) -> None:
    artemis("register db --ip 10.0.0.8 --port 5432")
    reads = iter([lambda *_, **__: {"instances": []}, register.read])
    monkeypatch.setattr(register, "read", lambda *path, **query: next(reads)(*path, **query))
    assert artemis(f"register db --ip {ip} --port 5432 --request-id r").code == code
    assert "10.0.0.8" in artemis("instances db").out


@pytest.mark.slow
def test_a_registration_with_a_default_id_can_be_retried(artemis) -> None:
    command = "register db --ip 10.0.0.8 --port 5432 --request-id"
    created, replaced = artemis(f"{command} first"), artemis(f"{command} second")
    assert (created.code, replaced.code, created == replaced) == (0, 0, False)
    assert (artemis(f"{command} first"), artemis(f"{command} second")) == (created, replaced)
    assert artemis(f"{command} first --tag other").code != 0


@pytest.mark.parametrize(("typed", "shown"), [("90s", "90s"), ("36h", "36h"), ("1h30m", "90m"), ("1.001", "1001ms")])
def test_a_registration_reports_its_exact_ttl(artemis, typed, shown) -> None:
    assert f" for {shown} (revision" in artemis(f"register web w2 --url http://w2/ --ttl {typed}").out


@pytest.mark.slow
def test_addresses_and_ids_are_printed_so_that_they_can_be_used(artemis, client) -> None:
    rows = [{"instance_id": "a", "ip": "2001:db8::2", "port": 80}, {"instance_id": "b", "ip": "10.0.0.5"}]
    body = {"instances": [{**row, "service_id": "db", "zone_id": "z\x1b[2J"} for row in rows]}
    client.request("/api/registry/register", body=body)
    artemis("register db c --ip [2001:db8::3] --port 80")
    assert artemis("instances db").column("ADDRESS") == ["[2001:db8::2]:80", "10.0.0.5", "http://[2001:db8::3]:80/"]
    assert "\x1b" not in artemis("describe db").out
    assert artemis("instances").column("SERVICE") == ["db"] * 3 + ["vault"] * 2 + ["web"]


@pytest.mark.slow
def test_a_pull_out_with_a_time_limit_can_be_retried_later(artemis, monkeypatch) -> None:
    line = "pull-out vault v2 --reason disk --for 2h --request-id first"
    first = artemis(line)
    later = time.time() + 60
    monkeypatch.setattr("time.time", lambda: later)
    assert (first.code, artemis(line)) == (0, first)
    assert re.search(r"disk \(until 20\S+Z\)", artemis("traffic vault").out)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["traffic", "history"])
def test_an_empty_list_points_out_a_misspelled_service(artemis, command) -> None:
    assert artemis(f"{command} valut").err == "No service named 'valut'. Did you mean 'vault'?\n"
    assert artemis(f"{command} vault").err == ""


@pytest.mark.slow
def test_a_small_share_is_not_rounded_away(artemis, client) -> None:
    client.register(Instance(service_id="vault", instance_id="v3", url="http://v3/", zone_id="east", group_id="next"))
    artemis("unregister vault v2")
    assert "blue 99.96%, next 0.04%" in artemis("canary set vault next 0.04 --reason x").out
    assert artemis("traffic vault").column("SHARE") == ["0.04%", "99.96%"]


@pytest.mark.parametrize(("option", "left"), [("", []), ("--region EU", ["us"])])
def test_unregister_names_each_instance_that_it_removes(artemis, client, option, left) -> None:
    client.register(Instance(service_id="web", instance_id="w1", url="http://web-2.test/", region_id="us"), 600_000)
    assert "not in the region 'asia', but in 'eu', 'us'" in artemis("unregister web w1 --region asia").err
    lines = [line.partition(" (revision")[0] for line in artemis(f"unregister web w1 {option}").out.splitlines()]
    both = [f"unregistered w1 of web in the region '{region}'" for region in ("eu", "us")]
    assert lines == (["unregistered w1 of web"] if option else both)
    assert [each.region_id for each in client.lookup("web").instances] == left


@pytest.mark.slow
def test_traffic_adds_up_the_shares_of_a_canary_in_several_zones(artemis, client) -> None:
    client.register_all(
        [
            Instance(service_id="shop", instance_id=group + zone, url="http://a/", group_id=group, zone_id=zone)
            for group in ("stable", "next")
            for zone in "ab"
        ],
        600_000,
    )
    artemis("canary set shop next 10 --reason x")
    assert artemis("traffic shop").err == "canary of shop, across zones: stable 90%, next 10%\n"
    assert "(stable 90%, next 10%)" in artemis("history shop").out
    assert "next is also pulled out" in artemis("canary rollback shop next --reason x").err


@pytest.mark.slow
def test_outages_lists_failures_and_on_request_orderly_stops(artemis, client) -> None:
    web = Instance(service_id="web", instance_id="w1", url="http://web-1.test/", zone_id="east", region_id="eu")
    for status in ("down", "up", "down"):
        client.register_all([web.replace(status=status)])
    client.pull_out(Machine("10.30.0.7"), by="ann", reason="x")  # the other instance of vault is down
    client.register(Instance(service_id="job", instance_id="j", url="http://job.test/")).unregister()

    done = artemis("outages")
    assert (done.column("SERVICE"), done.column("EVENT"), done.err) == (
        ["vault", "web", "web"],
        ["pulled-out", "changed", "changed"],
        "",
    )
    assert [end == "ongoing" for end in done.column("TO")] == [True, True, False]
    assert "an instance was failing, down or lost, or crashed" in done.out.splitlines()[1]
    assert artemis("outages --ongoing").column("SERVICE") == ["vault", "web"]
    assert "add --orderly" in artemis("outages job").err
    assert artemis("outages --orderly --latest").column("KIND") == ["orderly", "failure", "failure"]
    assert artemis("outages web --since 1h --team -").column("SERVICE") == ["web", "web"]
    assert artemis("outages --until 1h").column("SERVICE") == artemis("outages --team shop").column("SERVICE") == []
    cursor = re.search(r"--before (\S+)", artemis("outages --limit 2").err)[1]
    assert artemis(f"outages --before {cursor}").column("SERVICE") == ["web"]
    assert "'vault'" in artemis("outages valut").err
