"""For each command that lists, exports or reverts, a comparison of its output with the record of an aged cluster.

Each takes ``run``, which returns the output of a command, and the record. It leaves the recorded content as it was.
"""

import base64
import json
import re
import subprocess
import tarfile
from collections import Counter
from itertools import islice
from pathlib import Path

from tests.cluster.real_size.aged import FAR_MACHINE, LARGE
from tests.support.command_line import ARTEMIS

COMPARISONS = {}
DURABLE = []
"""The commands whose output must be the same after a restore or a recovery."""


def compares(command, *, is_durable=False):
    def register(comparison):
        COMPARISONS[command] = comparison
        if is_durable:
            DURABLE.append(command)
        return comparison

    return register


def rows_of(run, line, name):
    """The rows of a list, which must not claim to be incomplete."""
    done = run(f"{line} --json")
    found = json.loads(done.out)
    assert (done.err, found.get("truncated", False), found.get("more", False)) == ("", False, False)
    return found[name]


def assert_same(found, expected):
    """Compare without order, but with repetitions. Only the differences are shown."""
    found, expected = Counter(found), Counter(list(expected))
    assert found == expected, f"unexpected: {list(found - expected)[:5]}, missing: {list(expected - found)[:5]}"


def ids_of(rows):
    return [(row["service_id"], row["instance_id"]) for row in rows]


def pages_of(run, line, field="events"):
    """Follow the cursors that a history prints, and return all its rows."""
    events, cursor = [], ""
    while True:
        page = json.loads(run(f"{line} --json {cursor}").out)
        events += page[field]
        if "older" not in page:
            return events
        cursor = f"--before {page['older']}"


def first_lines(line, count):
    with subprocess.Popen([ARTEMIS, *line.split(), "--json"], stdout=subprocess.PIPE) as process:
        try:
            return [json.loads(each) for each in islice(process.stdout, count)]
        finally:
            process.kill()


# Instances


@compares("status", is_durable=True)
def status(run, record):
    member = json.loads(run("status --json").out)["members"][0]
    assert (member["services"], member["instances"]) == (len(record.services), len(record.instances))


@compares("services", is_durable=True)
def services(run, record):
    sizes = Counter(service for service, _ in record.instances)
    assert_same(((row["service_id"], row["registered"]) for row in rows_of(run, "services", "services")), sizes.items())
    rows = rows_of(run, "services --health unhealthy", "services")
    assert_same((row["service_id"] for row in rows), {service for service, _ in record.unhealthy})


@compares("instances", is_durable=True)
def instances(run, record):
    assert_same(ids_of(rows_of(run, "instances", "instances")), record.instances)
    assert_same(ids_of(rows_of(run, "instances --health unhealthy", "instances")), record.unhealthy)


@compares("machines")
def machines(run, record):
    expected = dict.fromkeys(record.pulled_out, 0) | Counter(record.instances.values())
    assert_same(((row["ip"], row["registered"]) for row in rows_of(run, "machines", "machines")), expected.items())


@compares("find")
def find(run, record):
    expected = [key for key, ip in record.instances.items() if ip.startswith("10.1.0.")]
    assert_same(ids_of(rows_of(run, "find 10.1.0.", "instances")), expected)


@compares("describe")
def describe(run, record):
    assert_same(ids_of(json.loads(run(f"describe {LARGE} --json").out)["instances"]), record.checked)


@compares("why")
def why(run, record):
    done = run(f"why {LARGE}")
    assert f"has {len(record.checked)} registered instances, 0 available" in done.out
    assert "There are more" in done.err
    assert run("why latest").err == ""


@compares("watch")
def watch(_run, record):
    names = [f"s{number}" for number in range(len(record.ruled), len(record.ruled) + 300)]
    expected = [key for key in record.instances if key[0] in names]
    assert_same(ids_of(first_lines(f"watch {' '.join(names)}", 1)[0]["instances"]), expected)


@compares("checks list", is_durable=True)
def checks(run, record):
    assert_same(ids_of(rows_of(run, "checks list", "checks")), record.checked)
    assert run("checks list").err == ""


@compares("lost")
def lost(run, record):
    assert_same((row["service_id"] for row in rows_of(run, "lost", "services")), record.lost)


@compares("history")
def history(run, record):
    events = pages_of(run, "history --limit 1000 --collapse")
    assert {each["ip"] for each in events if each["event"] == "pull-out"} == record.pulled_out
    assert_same((each["service_id"] for each in events if each["event"] == "expired"), record.lost)
    changed_rules = [each["service_id"] for each in events if each["event"] == "rule-changed"]
    assert_same(changed_rules, [*record.ruled, "retired"])


@compares("outages")
def outages(run, record):
    rows = pages_of(run, "outages --limit 1000", "outages")
    assert_same((each["service_id"] for each in rows if each.get("event", {}).get("event") == "expired"), record.lost)


# Traffic and regions


@compares("traffic", is_durable=True)
def traffic(run, record):
    found = json.loads(run("traffic --all --json").out)
    assert_same((row["ip"] for row in found["out"]), record.pulled_out)
    assert_same((rule["service_id"] for rule in found["rules"]), record.ruled)
    assert "These are" not in run("traffic --all").err
    hints = run("traffic").err
    assert f"of {len(record.pulled_out)} targets" in hints
    assert f"of {len(record.ruled)} rules" in hints


@compares("bring-back")
def bring_back(run, _record):
    def machine():
        return [row for row in json.loads(run("traffic --all --json").out)["out"] if row["ip"] == FAR_MACHINE["ip"]]

    run(f"bring-back --ip {FAR_MACHINE['ip']} --reason repaired --all")
    assert not machine()
    run(f"pull-out --ip {FAR_MACHINE['ip']} --region {FAR_MACHINE['region_id']} --reason again --no-strict")


@compares("failover list", is_durable=True)
def failover(run, record):
    assert_same((row["service_id"] for row in rows_of(run, "failover list", "services")), record.policies)


@compares("region list")
def regions(run, _record):
    assert [row["name"] for row in json.loads(run("region list --json", codes=(0, 1)).out)["imports"]] == ["eu"]


# Locks and keys


@compares("locks")
def locks(run, record):
    assert_same((row["name"] for row in rows_of(run, "locks jobs/", "locks")), record.locks)
    assert {each["lock"] for each in pages_of(run, "locks jobs/ --history")} == record.locks


@compares("primary list", is_durable=True)
def primaries(run, record):
    assert_same((row["service_id"] for row in rows_of(run, "primary list", "primaries")), record.primaries)


@compares("kv list")
def key_list(run, record):
    expected = [(key, len(value)) for key, value in record.keys.items()]
    assert_same(((row["key"], row["size"]) for row in rows_of(run, "kv list", "entries")), expected)


@compares("kv export", is_durable=True)
def key_export(run, record, flags=""):
    rows = json.loads(run(f"kv export {flags}").out)
    assert_same(((row["key"], base64.b64decode(row["value"])) for row in rows), record.keys.items())


@compares("kv watch")
def key_watch(_run, record):
    assert_same((row["key"] for row in first_lines("kv watch", len(record.keys))), record.keys)


@compares("kv history")
def key_history(run, record):
    written = {each["key"] for each in pages_of(run, "kv history tail/ --limit 1000")}
    assert_same(written, [key for key in record.keys if key.startswith("tail/")])


@compares("kv delete")
def key_deletion(run, record):
    expected = [key for key in record.keys if key.startswith("config/")]
    assert_same(json.loads(run("kv delete --prefix config/ --dry-run --force --json").out)["keys"], expected)


def overwrite(run, record):
    """Import wrong values for one folder, and return the output and the number of keys."""
    rows = [{"key": key, "value": "d3Jvbmc="} for key in record.keys if key.startswith("config/0/")]
    Path("wrong.json").write_text(json.dumps(rows))
    done = run("kv import wrong.json")
    assert done.out == f"imported {len(rows)} keys\n"
    assert json.loads(run("kv export config/0/").out) == [{**row, "flags": 0} for row in sorted(rows, key=str)]
    return done.err, len(rows)


@compares("kv import")
@compares("kv restore")
def key_restore(run, record):
    advice, count = overwrite(run, record)
    line = re.search(r"artemis (kv restore \S+ --to \d+)", advice)[1]
    assert f"Not listed: {count - 1_000} keys" in run(f"{line} --dry-run").err
    assert run(line).out.startswith(f"restored {count} keys")
    key_export(run, record)


@compares("kv undo")
@compares("kv purge")
def key_undo(run, record):
    advice, _ = overwrite(run, record)
    for revision in re.search(r"one by one: (.*)", advice)[1].split():
        run(f"kv undo {revision}")
    key_export(run, record)
    assert "Not listed" in run("kv purge --prefix config/0/ --dry-run").err


# Definitions, access and members


@compares("export", is_durable=True)
def export(run, record):
    found = json.loads(run("export --json").out)
    assert_same(ids_of(found["instances"]), record.permanent)
    assert_same((row["key"] for row in found["keys"]), record.keys)
    assert_same((row["name"] for row in found["teams"]), record.teams)
    for section, expected in ("rules", record.ruled), ("primaries", record.primaries), ("failover", record.policies):
        assert_same((row["service_id"] for row in found[section]), expected)


@compares("apply")
def apply(run, record):
    tail = sum(key.startswith("tail/") for key in record.keys)
    for name, selection, count in ("large", f"--service {LARGE}", len(record.checked)), ("tail", "--keys tail/", tail):
        run(f"export {name} --format json {selection}")
        found = json.loads(run(f"apply -f {name} --dry-run --json").out)
        assert (found["unchanged"], found["changes"]) == (count, [])


@compares("token list", is_durable=True)
def tokens(run, record):
    assert_same((row["id"] for row in rows_of(run, "token list", "tokens")), record.tokens)


@compares("team list", is_durable=True)
def teams(run, record):
    owners, found = {service: name for name, service in record.teams.items()}, rows_of(run, "team list", "teams")
    counts = Counter(owners.get(service, "-") for service, _ in record.instances)
    assert_same(((row["name"], row["usage"][0]["used"]) for row in found), counts.items())


@compares("issuer list", is_durable=True)
def issuers(run, _record):
    assert [row["name"] for row in rows_of(run, "issuer list", "issuers")] == ["corp"]


@compares("member list")
def members(run, record):
    assert [row["node_id"] for row in rows_of(run, "member list", "members")] == record.members


@compares("listeners")
def listeners(run, _record):
    found = json.loads(run("listeners --all-members --json").out)
    assert (found["count"], found["truncated"]) == (len(found["listeners"]), False)


@compares("debug")
def debug(run, record):
    assert json.loads(run("debug debug.tar.gz --json").out)["missing"] == []
    with tarfile.open("debug.tar.gz") as archive:
        assert json.load(archive.extractfile("artemis-debug/n1/report.json"))["instances"] == len(record.instances)


@compares("snapshot save")
@compares("snapshot inspect")
def backup(run, record):
    saved = json.loads(run("snapshot save artemis.backup --json").out)
    inspected = json.loads(run("snapshot inspect artemis.backup --json").out)
    assert (inspected.pop("members")[0]["node_id"], inspected) == ("n1", saved)
    expected = len(record.instances), len(record.keys), len(record.tokens), len(record.pulled_out)
    assert (saved["instances"], saved["keys"], saved["tokens"], saved["operations"]) == expected
    key_export(run, record, "--from-backup artemis.backup")
