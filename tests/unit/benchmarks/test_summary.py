"""The comparison and the chart in the manual are what the stored results give."""

from __future__ import annotations

from pathlib import Path
from xml.etree import ElementTree

import msgspec
import pytest

from artemis.cluster.upgrade_hold import PREVIOUS_RELEASE
from benchmarks import peers, summary
from benchmarks.cpu_cost import CostReport, CostRow
from benchmarks.eureka_api import EurekaReport, Options, Side
from benchmarks.fleet.command import STEADY_CPU, FleetReport
from benchmarks.scratch import MEASURED
from benchmarks.wrk import BenchmarkError

ABOUT = "A processor, 2 cores, data on ext4, fsync on, commit 1234567"
SVG = "{http://www.w3.org/2000/svg}"


@pytest.fixture
def results(tmp_path: Path) -> Path:
    """A directory with an invented result of each benchmark."""
    sizes = {"response_bytes": 1, "baseline_response_bytes": 1}
    reads = [
        CostRow(name=name, cpu_us=[160, 900, 200], baseline_cpu_us=[800, 3_000, 800], target=0.4, **sizes)
        for name in ("keys & values", "keys & values, with tokens")
    ]
    side = Side(**dict.fromkeys(Side.__struct_fields__, 0) | {"name": "Artemis", "cpu_percent": 30})
    options = Options(clients=2_000, instances=9, redeployed=1, seconds=1, warm_up=0, heartbeats=True, settle=True)
    requests = [
        CostRow(name=name, cpu_us=ours, baseline_cpu_us=[400, 800, 400], release_cpu_us=released, target=None, **sizes)
        for name, ours, released in (
            ("register", [600, 1_000, 640], [1_200, 2_000, 1_600]),
            ("noise", [100, 2_000, 400], [1, 1, 1]),
            ("noise in the release", [200, 400, 200], [200, 400, 20]),
        )
    ]
    stored = {
        "consul-api": CostReport(about=ABOUT, baseline="Consul 1.0", size=10, connections=1, rows=reads),
        "eureka-api": EurekaReport(
            about=ABOUT,
            options=options,
            artemis=side,
            eureka=msgspec.structs.replace(side, name="Eureka 2.0", cpu_percent=60),
        ),
        "etcd-api": CostReport(
            about=ABOUT, baseline="etcd 3.0", size=10, connections=1, rows=requests, release=PREVIOUS_RELEASE
        ),
        "fleet": FleetReport(about=ABOUT, figures={1_000: {STEADY_CPU: {"Artemis": [30], "etcd 3.0": [40]}}}),
    }
    for name, result in stored.items():
        (tmp_path / f"{name}.json").write_bytes(msgspec.json.encode(result))
    return tmp_path


@pytest.mark.skipif(not MEASURED.exists(), reason="no results are stored")
def test_the_manual_shows_the_stored_results() -> None:
    stored, page = summary.load(MEASURED), peers.PAGE.read_text("utf-8")
    assert stored.in_page(page) == page, "run python -m benchmarks summary"
    assert msgspec.json.decode((MEASURED / "peers.json").read_bytes(), type=peers.Comparison).in_page(page) == page
    assert stored.svg() == summary.CHART.read_text("utf-8"), "run python -m benchmarks summary"


def test_the_table_replaces_the_text_between_the_markers(results: Path) -> None:
    page = summary.load(results).in_page(f"before\n{summary.BEGIN}outdated\n{summary.END}after\n")
    assert page.splitlines() == [
        "before",
        summary.BEGIN.strip(),
        "",
        f"| compared with | workload | CPU, Artemis | ratio | ratio to {PREVIOUS_RELEASE} |",
        "|---|---|---|---|---|",
        "| Consul 1.0 | keys & values | 200 µs | 0.25 (0.20 to 0.30) |  |",
        "| Eureka 2.0 | 2,000 clients poll every second during a deploy | 30 % of a core | 0.50 |  |",
        "| etcd 3.0 | register | 640 µs | 1.50 (1.25 to 1.60) | 0.50 (0.40 to 0.50) |",
        "| etcd 3.0 | noise in the release | 200 µs | 0.50 |  |",
        "| etcd 3.0 | 1,000 applications renew leases and watch | 30 % of a core | 0.75 |  |",
        "",
        "Measured on: A processor, 2 cores, data on ext4.",
        "",
        summary.END.strip(),
        "after",
    ]


def test_the_bars_are_proportional_to_the_ratios(results: Path) -> None:
    image = ElementTree.fromstring(summary.load(results).svg())
    bars = [each for each in image.iter(f"{SVG}rect") if each.get("fill") != summary.chart.BACKGROUND]
    parity = float(next(image.iter(f"{SVG}line")).attrib["x1"]) - float(bars[0].attrib["x"])
    ratios = [float(bar.attrib["width"]) / parity for bar in bars]
    assert ratios == pytest.approx([0.25, 0.5, 1.5, 0.5, 0.75], abs=0.01)
    assert "keys & values" in [each.text for each in image.iter(f"{SVG}text")]


def test_results_of_different_machines_are_refused(results: Path) -> None:
    file = results / "fleet.json"
    file.write_text(file.read_text().replace("A processor", "Another processor"))
    with pytest.raises(BenchmarkError, match="different machines"):
        summary.load(results)


def test_a_missing_result_names_its_command(results: Path) -> None:
    (results / "eureka-api.json").unlink()
    with pytest.raises(BenchmarkError, match="benchmarks eureka-api --write"):
        summary.load(results)
