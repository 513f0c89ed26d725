"""Each alert and each finding leads to an entry of ``docs/troubleshooting.md``."""

from __future__ import annotations

import re

import yaml

from artemis.api.common.text import region_warnings
from tests.support.paths import ROOT

PAGE = "docs/troubleshooting.md"
TEXT = (ROOT / PAGE).read_text("utf-8")
ALERTS = [ROOT / "configs" / name for name in ("alerts.yml", "service-alerts.yml")]


def sections() -> dict[str, str]:
    """The text under each heading, including its subsections, by link."""
    found = {}
    for heading in re.finditer(r"(?m)^(#+) (.+)", TEXT):
        body = re.split(rf"(?m)^#{{1,{len(heading[1])}}} ", TEXT[heading.end() :])[0]
        found[f"{PAGE}#{heading[2].lower().replace(' ', '-')}"] = body
    return found


def explained(text: str) -> dict[str, str]:
    """The severity of each finding that ``text`` explains."""
    items = re.findall(r"(?m)^- (`.+?`) \((critical|error|warning)\):", text)
    return {code.strip("`"): severity for codes, severity in items for code in codes.split(", ")}


def test_each_alert_links_to_the_entry_of_its_findings() -> None:
    entries = sections()
    groups = [group for path in ALERTS for group in yaml.safe_load(path.read_text("utf-8"))["groups"]]
    for rule in (rule for group in groups for rule in group["rules"] if "alert" in rule):
        link = rule["annotations"].get("runbook_url")
        assert link in entries, rule["alert"]
        for codes in re.findall(r'code=~?"(.+?)"', rule["expr"]):
            assert set(codes.split("|")) <= explained(entries[link]).keys(), rule["alert"]


def test_the_alerts_have_no_copy_that_could_lack_the_links() -> None:
    assert sorted(path for path in ROOT.glob("configs/**/*.*") if "- alert:" in path.read_text("utf-8")) == ALERTS


def test_the_entries_are_the_findings_of_the_source() -> None:
    source = "".join(path.read_text("utf-8") for path in ROOT.glob("api/**/*.py"))
    found = re.findall(r'Finding\(\s*"([a-z-]+)",\s*(?:"(critical|error|warning)"|_?severity)', source)
    # The codes of these are in variables.
    found += [("no-report", "critical"), *((code, "warning") for code, _ in region_warnings(["eu"], 1, ["orders"]))]
    assert set(re.findall(r'HealthFinding\(\s*"([a-z-]+)"', source)) <= dict(found).keys()

    entries = explained(TEXT)
    assert entries.keys() == dict(found).keys()
    assert {(code, severity) for code, severity in found if severity} <= entries.items()
