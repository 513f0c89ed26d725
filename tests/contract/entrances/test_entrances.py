"""The node decides, so every entrance gives the same verdict and the same state, and a dry run predicts both.

The situations are in the files ``rows_*.py``. Each runs in the current log format, and while an upgrade is held.
"""

import pytest

from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT
from artemis.commands import LOG_FORMAT
from artemis.common.overrides import OVERRIDES, with_advice
from tests.contract.entrances.table import ROWS
from tests.support.entrances import Site


@pytest.mark.sample(12)
@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.name)
@pytest.mark.parametrize("log_format", [LOG_FORMAT, PREVIOUS_FORMAT])
def test_every_entrance_gives_the_same_verdict_and_state(row, log_format, tmp_path):
    states = {}
    for entrance in row.entrances:
        site = Site(log_format, tmp_path)
        row.given(site)
        before = site.state()

        predicted = site.enter(entrance, row, dry_run=True)
        assert site.state() == before, f"{entrance}: the dry run has changed something"
        verdict = site.enter(entrance, row, dry_run=False)

        for each in filter(None, (predicted, verdict)):
            assert_is_as_expected(each, row, entrance)
        if row.refusal:
            assert site.state() == before, entrance
        elif predicted is not None:
            assert predicted.report == verdict.report, entrance
        if row.then is not None:
            assert row.then(site) == row.expected, entrance
        if entrance != "apply" and not row.has_random_state:
            states[entrance] = site.state()
            assert states[entrance] == states["http"], entrance


def assert_is_as_expected(verdict, row, entrance):
    assert verdict.is_accepted == (row.refusal is None), f"{entrance}: {verdict.text}"
    if row.refusal is None:
        return
    assert row.refusal in verdict.text, entrance
    if entrance in ("http", "python") or (entrance == "command" and row.reason_code in OVERRIDES):
        assert verdict.reason_code == row.reason_code, entrance
    if row.reason_code in OVERRIDES:
        advice = with_advice("", row.reason_code, "command" if entrance == "apply" else entrance)
        assert advice in verdict.text, entrance
