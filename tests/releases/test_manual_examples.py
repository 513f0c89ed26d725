"""The command lines in the manual of the previous release have the same results against a node of this version.

They run with that release's commands, which people keep while they upgrade their nodes, and with those of this version.
"""

import re

import pytest

from tests.releases import manual_examples, surface
from tests.releases.installation import Installation
from tools.releases import ROOT, ReleaseUnavailable, previous_release

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.needs("curl")]

RELEASE = previous_release()
CHANGED = {"artemis snapshot inspect artemis.backup": "cannot read the backups of a finalized upgrade"}
"""The examples whose result this version changes on purpose, each with some words of its upgrade step."""
CHANGED_OUTPUT = {
    r'(?<=weight = \d), zone_id = "z1"': "`artemis export` omits their zones",
    r"(zone=\w*/|group=)(?=next )": "such a pull-out has `all_zones` and no `zone_id`",
    r"(?s:\[\[(issuers|tokens)]].*)": "`artemis export` leaves out tokens and issuers",
}
"""As ``CHANGED``, for patterns in the output of any example. They are removed before the comparison."""
VOLATILE = re.compile(
    r"artemis_[\w-]+|\b[0-9a-f]{12,}\b|\d+(?= bytes)"  # secrets, ids, and the size of a backup
    r"|\d{4}-\d\d-\d\d([T ][\d:.]+Z?)?|\b(\d+(\.\d+)? ?(ms|[smhd]))+\b|(?<=_ms: )\d+"  # times and durations
    r"|(?<= )-(?= )"  # a table's empty cell, which is also a duration of 0
    r"|(?<=127\.0\.0\.1:)\d+|\b0\.\d+\.\d+\b|(?<=revision )\d+"  # the node's port and version, and revisions
)
"""What differs between two runs."""


def pages():
    try:
        return manual_examples.examples(RELEASE)
    except ReleaseUnavailable:
        return {}  # pytest skips a test without cases


def facts(results):
    """Return the exit codes, and the fields or lines of stdout. Stderr is for people, so its wording may change."""
    found = set()
    for number, result in enumerate(results):
        if result.line in CHANGED:
            continue
        label = f"{number} {result.line}"
        masked = VOLATILE.sub("…", re.sub("|".join(CHANGED_OUTPUT), "", result.stdout))
        lines = {f"output {label}: {' '.join(line.split())}" for line in masked.splitlines()}
        found |= {f"exit {label}: {result.code}", *(surface.json_facts(label, result.stdout) or lines)}
    return found


@pytest.mark.parametrize(("page", "lines"), [pytest.param(*each, id=each[0]) for each in pages().items()])
def test_the_examples_of_a_page_have_the_same_results(page, lines, current, tmp_path):
    old = Installation(RELEASE.install())
    expected = manual_examples.run(RELEASE, lines, old, old, tmp_path / "expected")
    failed = [result for result in expected if result.code]
    assert len(failed) <= len(lines) / 3, f"the node lacks what {page} assumes: {failed}"
    for name, commands in ("old-commands", old), ("new-commands", current):
        results = manual_examples.run(RELEASE, lines, commands, current, tmp_path / name)
        broken = surface.breaks(facts(expected), facts(results))
        differing = [str(result) for result in results if any(result.line in fact for fact in broken)]
        assert not broken, "\n".join([f"{name} no longer give:", *broken, "They give:", *differing])


def test_each_changed_example_has_an_upgrade_step():
    unreleased = (ROOT / "CHANGELOG.md").read_text("utf-8").partition(f"\n## {RELEASE.version} ")[0]
    examples = {line for lines in pages().values() for line in lines}
    assert len(examples) > 100
    assert {line for line, step in CHANGED.items() if line not in examples or step not in unreleased} == set()
    assert [step for step in CHANGED_OUTPUT.values() if step not in unreleased] == []
