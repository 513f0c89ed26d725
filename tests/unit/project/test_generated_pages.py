"""The generated reference pages are current, and are plain Markdown."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from artemis.api.common.foreign.metadata import BRIDGE_METADATA
from tests.support.paths import ROOT
from tools import reference


def page(name: str) -> str:
    return reference.PAGE.with_name(f"{name}.md").read_text("utf-8")


def test_the_pages_are_current() -> None:
    # In another process, because importing the client's pytest plugin changes the environment.
    command = [sys.executable, "-m", "tools.reference"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=170, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("name", reference.GENERATORS)
def test_a_page_has_no_markup_that_only_sphinx_renders(name: str) -> None:
    assert re.findall(r"(?m)^`+\{.*|^\.\. .*|^: .*|^\(.*\)=$|(?:\{[\w:]+\}|:(?:class|meth|func):)`\w", page(name)) == []


def test_every_metric_in_the_source_of_a_node_is_listed() -> None:
    """The generator sees only what its node exports, so a metric may need another flag or request there."""
    paths = [
        path for path in ROOT.glob("api/**/*.py") if not {"bridge", "kubernetes"} & {*path.relative_to(ROOT).parts}
    ]
    named = {name for path in paths for name in re.findall(r'"(artemis_[a-z_]+)"', path.read_text("utf-8"))}
    assert {"artemis_node_ready", "artemis_service_instances", "artemis_team_share_used"} <= named
    assert named - set(re.findall(r"(?m)^- `(\w+?)(?:_total)?`", page("metrics"))) == {BRIDGE_METADATA}


@pytest.mark.parametrize(
    "line",
    [
        "`artemis_node_ready` (gauge):",
        "`artemis_http_request_duration_seconds` (histogram; by `operation`):",
        # An idle node has no sample of these two.
        "`artemis_check_probes_total` (counter; by `type`, `result`):",
        "`artemis_service_failover_instances` (gauge; by `service_id`, `always`):",
    ],
)
def test_a_metric_is_listed_with_its_labels(line: str) -> None:
    assert f"- {line}" in page("metrics")
