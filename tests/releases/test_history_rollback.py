"""A history survives an upgrade, a rollback during which the release writes and evicts, and a second upgrade.

The history files of 0.8.0, which lack the outages, open too.
"""

import sqlite3
from contextlib import closing

import pytest

from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.releases import recipes
from tests.releases.histories import SIZE_BYTES, SIZE_FLAG, history, outage, run_jobs, set_status
from tests.releases.installation import Installation
from tools.releases import previous_release

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def traffic(node, action):
    body = {"instance": {"service_id": "drained", "instance_id": "a"}, "by": "ann", "reason": "retired"}
    assert node.http.post(f"/api/{action}", json=body).json()["response_status"]["status"] == "success"


def test_each_version_reads_and_continues_what_the_other_has_recorded(current, tmp_path):
    release = previous_release()
    old, ports = Installation(release.install()), free_ports(2)
    with old.node(tmp_path, ports, SIZE_FLAG) as node:
        run_jobs(node, "first", 10)
        outage(node, "before")
        recorded = {"before": history(node, service="before")["events"]}

    with current.node(tmp_path, ports, SIZE_FLAG, f"--upgrade-hold={release.version}") as node:
        assert history(node, service="before")["events"] == recorded["before"]
        outage(node, "upgraded")
        recorded["upgraded"] = history(node, service="upgraded")["events"]
        set_status(node, "up", "drained")
        traffic(node, "pull-out")
        assert outages(node)[0]["drained"] == [(False, False, True)]
        # A move and a removal are indexed by address, and have a field and a flag that the release does not know.
        moved = {"region_id": "lab", "service_id": "moved", "instance_id": "a", "ip": "10.9.9.9"}
        for port in (81, 82):
            node.http.post("/api/registry/register", json={"instances": [moved | {"port": port}]})
        node.http.post("/api/instances/unregister", json={"service_id": "moved", "instance_id": "a"})
        recorded["moved"] = history(node, service="moved")["events"]
        assert [each["event"] for each in recorded["moved"]] == ["unregistered", "replaced", "registered"]

    with old.node(tmp_path, ports, SIZE_FLAG) as node:
        assert {name: history(node, service=name)["events"] for name in recorded} == recorded
        traffic(node, "bring-back")
        assert outages(node)[0]["drained"] == [(False, False, False)]
        run_jobs(node, "second", 12)
        outage(node, "rolled-back")
        recorded["rolled-back"] = history(node, service="rolled-back")["events"]
        latest, evicted = history(node), history(node, service="first-0-0")
        assert (evicted["events"], evicted["complete_since"] > 0) == ([], True)

    with current.node(tmp_path, ports, SIZE_FLAG) as node:
        assert {name: history(node, service=name)["events"] for name in recorded} == recorded
        found = history(node)
        assert (found["events"], found["complete_since"]) == (latest["events"], latest["complete_since"])
        (row,) = node.http.get("/api/outages?service=drained").json()["outages"]
        assert (row["drain"], row["by"], "until" in row) == (True, "ann", True)
        run_jobs(node, "third", 12)
        outage(node, "again")
        assert "gaps" not in history(node, service="again")
        assert history(node, limit=1)["complete_since"] > latest["complete_since"]
        assert sum(path.stat().st_size for path in node.data_dir.glob("history*")) <= SIZE_BYTES

    assert not (node.data_dir / "history-previous.sqlite").exists()
    assert "history" not in " ".join(line for line in node.log_path.read_text().splitlines() if "WARN" in line.upper())
    with closing(sqlite3.connect(node.data_dir / "history.sqlite")) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def outages(node):
    """For each service, the latest first: whether start and end are unknown, and whether it is open. Then the gaps."""
    found = until(lambda: None if "degraded" in (page := node.http.get("/api/outages").json()) else page)
    periods = {}
    for row in found["outages"]:
        states = ("start_unknown" in row, "end_unknown" in row, "until" not in row)
        periods.setdefault(row["service_id"], []).append(states)
    return periods, found.get("gaps", [])


@recipes.cases(recipes.full_history)
def test_the_file_of_0_8_0_opens_without_its_passwords_and_takes_new_events(data):
    with data.current.node(data.directory, data.ports, SIZE_FLAG) as node:
        assert history(node, service="before")["events"] == data.facts["before"]
        assert {each["url"] for each in history(node, service="cache")["events"]} == {"redis://cache.example"}
        periods, (gap,) = outages(node)
        assert (periods["early"], gap["since"]) == ([(True, False, True)], 0)
        run_jobs(node, "second", 12)
        outage(node, "upgraded")
        assert history(node, service="first-0-0")["events"] == []
        assert sum(path.stat().st_size for path in node.data_dir.glob("history*")) <= SIZE_BYTES
    assert not (node.data_dir / "history-previous.sqlite").exists()


@recipes.cases(recipes.history_after_rollback)
def test_the_outages_have_a_gap_for_each_time_that_0_8_0_ran(data):
    with data.current.node(data.directory, data.ports) as node:
        periods, (_, gap) = outages(node)
        assert periods == {
            "early": [(True, False, True)],
            "lasts": [(False, False, True)],
            "ends": [(False, True, False)],
            "begins": [(True, False, True)],
        }
        assert gap["since"] <= data.facts["brief_ms"] <= gap["until"]
        assert "gaps" not in history(node)
        printed = data.current.run("artemis", "outages", **node.cli_environment).stderr
        assert "so outages of that time may be missing" in printed
        set_status(node, "up", "early", "lasts", "begins")
        assert not any(is_open for each in outages(node)[0].values() for _, _, is_open in each)
    assert not (node.data_dir / "history-previous.sqlite").exists()
