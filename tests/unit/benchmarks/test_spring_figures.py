"""The sizing guide shows the stored results of the Spring estates."""

from __future__ import annotations

import msgspec

from benchmarks.scratch import MEASURED
from benchmarks.spring.figures import PAGE, SpringReport


def test_the_guide_has_the_stored_figures() -> None:
    report = msgspec.json.decode((MEASURED / "spring.json").read_bytes(), type=SpringReport)
    page = PAGE.read_text("utf-8")
    assert report.in_page(page) == page
    assert not any(row.is_overloaded for row in report.rows if row.registry == "Artemis")
