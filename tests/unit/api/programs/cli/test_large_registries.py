"""What commands do when a response is slow, a list has several pages, or an import exceeds the retained versions."""

import asyncio
import json
import re
import sys
import threading
from dataclasses import replace
from pathlib import Path
from random import Random

import httpx
import pytest

from artemis.api.console import pages
from artemis.api.programs.cli.commands import kv, kv_impact, traffic
from artemis.client import ArtemisClient
from artemis.keys.model import PutKey, WriteKeys
from artemis.keys.versions import KeyVersionSettings, SetKeyVersions
from artemis.transactions import Transaction
from tests.support.applying import Site, write
from tests.support.console import Elements
from tests.support.coordination import encoded
from tests.support.http import ADMIN
from tests.support.operating import ANN, member


@pytest.fixture
def site(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    site = Site(monkeypatch, capsys)
    monkeypatch.setattr(kv, "connect", site._connect)
    site.post("registry/register", instances=[member("a", ip="10.0.0.1")])
    return site


# Slow responses


@pytest.fixture
def slow(site, monkeypatch):
    """Gives each client its real timeouts, and lets a scan take ``slow.scan_s`` without waiting."""

    def handle(request):
        is_scan = request.url.path in ("/api/machines", "/api/instances")
        if site.is_hung or (is_scan and request.extensions["timeout"]["read"] < site.scan_s):
            raise httpx.ReadTimeout("timed out")
        return site._handle(request)

    def connect(urls, policy, *_):
        return ArtemisClient(urls, policy=policy, transport=httpx.MockTransport(handle))

    site.is_hung, site.scan_s = False, 8
    monkeypatch.setattr(site, "_connect", connect)
    return site


@pytest.mark.parametrize("line", ["machines", "pull-out orders a --reason r"])
def test_a_slow_response_is_awaited_and_not_taken_for_a_missing_leader(slow, line):
    printed = slow.run(line)
    assert ("orders" in slow.stdout, "leader" in printed) == (True, False)


def test_a_timeout_that_the_user_has_set_still_holds(slow):
    printed = slow.run("machines --timeout 2s", 3)
    assert ("a longer --timeout" in printed, "leader" in printed) == (True, False)


def test_a_hung_node_is_not_awaited(slow):
    slow.is_hung = True
    assert "--timeout" not in slow.run("machines", 3)


@pytest.mark.parametrize("scan_s", [0, 8])
def test_a_missing_leader_is_still_reported(slow, scan_s):
    slow.scan_s = scan_s
    slow.node.cut_off, slow.node.apply_lag_ms = True, 4_000
    assert "There is no leader" in slow.run("machines")
    assert "10.0.0.1" in slow.stdout


@pytest.mark.parametrize("has_leader", [True, False])
@pytest.mark.parametrize("line", ["services", "services --timeout 20s", "kv delete a --dry-run"])
def test_only_a_node_with_a_leader_is_asked_again_patiently(site, monkeypatch, line, has_leader):
    """The link is so slow that only a stale read, which the node does not hold, arrives within the usual timeouts."""
    patient = []

    def handle(request):
        waits = request.url.path != "/api/whoami" and request.url.params.get("consistency") != "stale"
        if waits and request.method == "GET":
            if request.extensions["timeout"]["read"] < 10:
                raise httpx.ReadTimeout("timed out")
            patient.append(request.url.path)
        return site._handle(request)

    def connect(urls, policy, *_):
        return ArtemisClient(urls, policy=replace(policy, backoff_max_s=0.001), transport=httpx.MockTransport(handle))

    monkeypatch.setattr(site, "_connect", connect)
    if not has_leader:
        site.node.cut_off, site.node.apply_lag_ms = True, 4_000
    is_read = line.startswith("services")
    printed = site.run(line, 0 if has_leader or is_read else 3)
    assert bool(patient) == has_leader
    assert ("This is the local state" in printed) == (is_read and not has_leader)


@pytest.mark.parametrize("responsive", [None, "n1", "n3"])
@pytest.mark.parametrize("line", ["services", "kv delete a --dry-run"])
def test_all_nodes_are_probed_once_and_together_while_the_read_still_waits(site, monkeypatch, line, responsive):
    probed, patient = [], []
    together, all_probed = threading.Barrier(3), threading.Event()

    def connect(urls, policy, *_):
        def handle(request):
            if request.url.path == "/api/whoami":
                probed.append(request.url.host)
                together.wait(10)
                all_probed.set()
                is_hung = request.url.host != responsive
            elif request.method == "GET" and len(urls) == 3:
                assert all_probed.wait(10), "the probe waits for the timeout, and so adds to it"
                is_hung = True
            else:
                patient.append((request.url.host, policy.read_timeout_s))
                is_hung = False
            if is_hung:
                raise httpx.ReadTimeout("timed out")
            return site._handle(request)

        # The attempts run out, and not the time, so that each node is tried and can respond on a busy machine.
        unhurried = replace(policy, budget_s=60, read_timeout_s=30, backoff_max_s=0.001)
        return ArtemisClient(urls, policy=unhurried, transport=httpx.MockTransport(handle))

    monkeypatch.setattr(site, "_connect", connect)
    if responsive is None:
        site.run(f"{line} --server n1,n2,n3 --timeout 100ms", 3)
        assert (sorted(probed), patient) == (["n1", "n2", "n3"], [])
    else:
        site.run(f"{line} --server n1,n2,n3 --timeout 100ms")
        assert patient[0] == (responsive, 0.1)


def test_a_prompt_response_needs_no_probe(site):
    paths = []
    site.before_request = lambda request: paths.append(request.url.path)
    site.run("services --timeout 10m")
    assert "/api/whoami" not in paths


# Traffic


def pull_out(site, *numbers):
    for number in numbers:
        site.post("pull-out", instance={"service_id": "orders", "instance_id": str(number)}, strict=False, **ANN)


def test_a_machine_without_instances_is_brought_back_where_it_is_pulled_out(site):
    site.post("pull-out", machine={"ip": "10.9.9.9", "region_id": "far"}, strict=False, **ANN)
    pull_out(site, *range(5))
    site.run("bring-back --ip 10.9.9.9 --by ann --reason r")
    assert site.get("traffic")["out_total"] == 5


def test_paging_skips_no_pull_out_while_others_begin_and_end(site):
    pull_out(site, *range(10))
    seen, query = [], ""
    for ended in (9, 0, 5, 1, 2):
        page = site.get(f"traffic?limit=3{query}")
        seen += [int(row["instance_id"]) for row in page["out"]]
        assert ("next" in page, page["truncated"]) == (False, "cursor" in page)
        if "cursor" not in page:
            break
        query = f"&cursor={page['cursor']}"
        site.post("bring-back", instance={"service_id": "orders", "instance_id": str(ended)}, **ANN)
        pull_out(site, 100 + ended)
    assert (seen[:3], "cursor" in page) == ([9, 8, 7], False)
    assert {3, 4, 6, 7, 8} <= set(seen) <= set(range(10))
    assert site.api.send("GET", "/api/traffic?cursor=x", headers=ADMIN).status_code == 400


def set_rules(site, count):
    for name in (f"s{number}" for number in range(count)):
        site.post("registry/register", instances=[member(zone, name, zone_id=zone) for zone in "ab"])
        site.post("rules/set", service_id=name, rule="colors", groups=[{"group_id": "default", "weight": 2}], **ANN)


@pytest.mark.parametrize(("count", "hints"), [(2, 2), (3, 1)])
def test_many_hints_about_zones_become_a_summary(site, monkeypatch, count, hints):
    monkeypatch.setattr(traffic, "ZONE_HINTS_MAX", 2)
    set_rules(site, count)
    printed = site.run("traffic").removeprefix(site.stdout)
    assert (len(printed.splitlines()), "3 rules have" in printed) == (hints, count == 3)
    assert len(site.stdout.splitlines()) == 1 + 2 * count
    assert "across zones: default 100%" in site.run("traffic s0")


@pytest.mark.slow
def test_the_console_has_pages_of_pull_outs_and_rules(site, monkeypatch):
    monkeypatch.setattr(pages, "TRAFFIC_ROWS", 2)
    pull_out(site, *range(3))
    set_rules(site, 5)
    targets, rules, link = [], [], "traffic"
    while link:
        source = site.api.send("GET", f"/ui/{link}", headers=ADMIN).text
        page = Elements(source)
        targets += page.column("Target")
        rules += sorted(set(re.findall(r"service\?id=(s\d)", source)))
        link = next((each["href"] for _, each in page.found if each.get("rel") == "next"), None)
    assert (len(set(targets)), len(targets), rules) == (3, 3, [f"s{number}" for number in range(5)])


@pytest.mark.parametrize("is_deleted", [True, False])
def test_a_service_is_gone_from_the_reports_with_its_last_rule(site, is_deleted):
    site.run("rule set orders colors default=1 --reason r")
    if is_deleted:
        site.run("rule delete orders colors --reason r")
    assert site.get("status/report")["services"] == 1
    site.run("unregister orders a")
    counts = [
        site.get("status/report")["services"],
        *(len(site.get(each)["services"]) for each in ("services", "services?sort=up")),
    ]
    assert counts == [0 if is_deleted else 1] * 3
    assert site.node.registry.service("orders") is not None  # for the lookups of Java clients


# Imports


def import_values(site, size, count=1_000, code=0, flags=""):
    rows = [{"key": f"k{number}", "value": encoded(b"%d" % size + bytes(size))} for number in range(count)]
    Path("keys.json").write_text(json.dumps(rows))
    return site.run(f"kv import keys.json {flags}", code)


def limit_versions(site, size):
    asyncio.run(site.node.propose(SetKeyVersions(KeyVersionSettings(key_versions_bytes=size)), timeout_ms=1_000))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "budget", "fits"),
    [
        (1_000, 1_001, 1_000_000, False),
        (1_000, 1_001, 1_500_000, True),
        (10, 1_000, 1_000_000, False),
        (10, 1_000, 1_500_000, True),
        (1_000, 10, 1_400_000, False),
        (1_000, 10, 1_500_000, True),
    ],
)
def test_an_import_is_refused_or_else_its_advice_works(site, old, new, budget, fits):
    limit_versions(site, budget)
    assert "warning" not in import_values(site, old)
    before = site.keys()
    if not fits:
        assert "overwrites 1000 keys, and cannot be undone completely" in import_values(site, new, code=1)
        assert site.keys() == before
    printed = import_values(site, new, flags="" if fits else "--force")
    advice = re.search(r"one by one: (.*)", printed)
    assert (advice is not None) == fits
    for revision in advice[1].split() if fits else ():
        site.run(f"kv undo {revision}")
    assert (site.keys() == before) == fits


@pytest.mark.slow
def test_an_import_of_the_same_values_needs_no_force(site):
    limit_versions(site, 600_000)
    import_values(site, 1_000)
    assert "warning" not in import_values(site, 1_000)


@pytest.mark.slow
def test_a_backup_is_advised_only_for_overwritten_keys(site):
    limit_versions(site, 102_400)
    assert "--from-backup" not in import_values(site, 10)
    printed = import_values(site, 11, code=1)
    assert "--from-backup" in import_values(site, 11, flags="--force")
    assert 0 < int(re.search(r"key_versions_bytes is (\d+) KiB", printed)[1]) <= 100


@pytest.mark.slow
def test_no_undo_is_advised_without_versions(site):
    limit_versions(site, 0)
    printed = import_values(site, 10) + import_values(site, 11)
    assert ("one by one" in printed, "warning" in printed) == (False, False)


def store_keys(site, names):
    for start in range(0, len(names), 1_000):
        site.commit(Transaction((), (WriteKeys(tuple(PutKey(name, b"v") for name in names[start : start + 1_000])),)))


def import_without_values(site, monkeypatch, names):
    """Return what the import prints, and the number of keys in each page that it has listed."""
    sizes, handle = [], site._handle

    def counting(request):
        response = handle(request)
        if request.url.path == "/api/keys":
            sizes.append(len(json.loads(b"".join(response.stream))["entries"]))
        return response

    monkeypatch.setattr(site, "_handle", counting)
    Path("keys.json").write_text(json.dumps([{"key": name} for name in names]))
    return site.run("kv import keys.json", 2 if set(names) & set(site.keys()) else 0), sizes


def test_an_import_waits_for_a_slow_listing(site, monkeypatch):
    def handle(request):
        if request.url.path == "/api/keys" and request.extensions["timeout"]["read"] < 10:
            raise httpx.ReadTimeout("timed out")
        return site._handle(request)

    def connect(urls, policy, *_):
        return ArtemisClient(urls, policy=replace(policy, backoff_max_s=0.001), transport=httpx.MockTransport(handle))

    store_keys(site, ["a", "b"])
    monkeypatch.setattr(site, "_connect", connect)
    Path("keys.json").write_text(json.dumps([{"key": "a"}, {"key": "b"}]))
    assert "2 keys with content would be emptied" in site.run("kv import keys.json", 2)


OTHERS = [f"data/{number:04}" for number in range(5_000)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "names",
    [
        [f"{folder}/{number}" for folder in ("app", "web") for number in range(5)],
        ["data", "data/", "data/4999", "data/9"],
        OTHERS[::500],
        [f"{name}/x" for name in OTHERS[::500]],
    ],
    ids=["around", "prefixes of others", "spread", "new and spread"],
)
def test_a_small_import_lists_few_other_keys_wherever_they_are(site, monkeypatch, names):
    store_keys(site, OTHERS)
    _, sizes = import_without_values(site, monkeypatch, names)
    assert 0 < len(sizes) <= len(names)
    assert sum(sizes) <= 100


@pytest.mark.slow
@pytest.mark.parametrize(("names", "pages"), [(OTHERS[::10], 5), (OTHERS[::50], 5), (OTHERS[:300] + OTHERS[-300:], 2)])
def test_a_large_import_needs_no_more_requests_than_one_listing(site, monkeypatch, names, pages):
    store_keys(site, OTHERS)
    printed, sizes = import_without_values(site, monkeypatch, names)
    assert (len(sizes), f"{len(names)} keys with content would be emptied" in printed) == (pages, True)


@pytest.mark.slow
@pytest.mark.ci_sample(2)
@pytest.mark.parametrize("seed", range(5))
def test_an_import_finds_every_key_that_it_overwrites(site, monkeypatch, seed):
    monkeypatch.setattr(kv_impact, "SHORT_PAGE_ROWS", 1 + seed)
    rng = Random(seed)
    letters = " a/b\xa0\ud7ff\ue000\U0010ffff"
    names = sorted({"k" + "".join(rng.choices(letters, k=rng.randint(0, 3))) for _ in range(500)})
    stored, imported = rng.sample(names, 150), rng.sample(names, 40)
    store_keys(site, stored)
    printed, _ = import_without_values(site, monkeypatch, imported)
    assert f"{len(set(stored) & set(imported))} keys with content would be emptied" in printed


# Progress


@pytest.mark.slow
@pytest.mark.parametrize(("is_terminal", "flag"), [(True, ""), (True, "--quiet"), (False, "")])
@pytest.mark.parametrize("command", ["kv import keys.json", "kv export", "apply -f team"])
def test_long_commands_show_a_bar_only_in_a_terminal(site, monkeypatch, command, is_terminal, flag):
    Path("keys.json").write_text(json.dumps([{"key": f"k{number}", "value": ""} for number in range(200)]))
    write(Path("team"), keys=[{"key": f"k{number}", "value": ""} for number in range(501)])
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    printed = site.run(f"{command} {flag}").removeprefix(site.stdout)
    assert ("[####" in printed, "\r" in printed) == (is_terminal and not flag,) * 2
    assert "\r" not in site.stdout


# Commands on one instance of a large service


def register_workers(site):
    workers = [member(f"w-{pid}", region_id="far", metadata={"artemis.worker-of": "w"}) for pid in (1, 2)]
    site.post("registry/register", instances=[*workers, member("w-other")])


def test_the_list_of_instances_finds_workers_by_their_configured_id(site):
    register_workers(site)
    for query, expected in ("", []), ("&workers=true", ["w-1", "w-2"]):
        found = site.get(f"instances?service=orders&instance=W{query}")["instances"]
        assert [each["instance_id"] for each in found] == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a", "w"])
def test_draining_an_instance_reads_neither_its_service_nor_the_rules(site, name):
    register_workers(site)
    site.run("rule set orders canary default=1 --reason r")
    urls = []
    site.before_request = lambda request: urls.append(request.url)
    site.run(f"pull-out orders {name} --reason r")
    site.run(f"bring-back orders {name} --reason r")
    assert not [url for url in urls if url.path in ("/api/instances", "/api/traffic")]
    assert (site.get("traffic?rules=false")["rules"], site.get("traffic")["out"]) == ([], [])


@pytest.mark.slow
def test_an_empty_list_asks_for_another_spelling_only_if_its_service_has_no_instance(site):
    paths = []
    site.before_request = lambda request: paths.append(request.url.path)
    site.run("traffic orders")
    assert "/api/why" not in paths
    assert "Did you mean 'orders'?" in site.run("traffic order")
