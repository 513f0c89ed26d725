"""Nothing that the previous release documented is gone, unless the changelog has an upgrade step for it."""

import re
import shutil

import pytest

from jepsen_lite.cluster import free_ports
from tests.releases import surface
from tests.releases.installation import WORKING_TREE, Installation, as_cases
from tests.releases.introspect import signature_facts
from tests.releases.removals import name_of, unaccepted
from tools.releases import ROOT, previous_release

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module")
def current_writes(current, tmp_path_factory):
    return surface.observe_writes(current, tmp_path_factory.mktemp("writes"), free_ports(2))


def test_nothing_public_was_removed(comparison, current_writes):
    now = comparison.new.declared | comparison.after.facts | current_writes
    broken = unaccepted(comparison.release, surface.breaks(comparison.old_surface, now))
    listing = "\n".join(f"`{name_of(fact)}`: {fact}" for fact in broken)
    assert not broken, f"restore these, or list them as removed in the upgrade steps of CHANGELOG.md:\n{listing}"


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("any_comparison", as_cases([previous_release(), WORKING_TREE]), indirect=True)
def test_every_operation_in_the_openapi_document_of_the_release_is_compared(any_comparison):
    facts = any_comparison.old_surface
    documented = {fact.removeprefix("operation ") for fact in facts if fact.startswith("operation ")}
    compared = {re.match(r"route (\w+ [^?#: ]*)", fact)[1] for fact in facts if fact.startswith("route ")}
    assert len(documented) > 20
    assert documented - compared - {"GET /metrics", "GET /openapi.json"} == set()


RENAMES = {
    # Each name is replaced throughout a copy of the product, which removes it wherever it is implemented.
    "exit_on_sigterm": "client exit_on_sigterm",
    "register_all": "client ArtemisClient.register_all",
    "prefer_zone": "client ServiceView.pick takes prefer_zone=",
    "last_error": "client Registration.last_error",
    '"convert-config"': "command artemis convert-config",
    "--raft-port-offset": "flag artemis convert-config --raft-port-offset",
    "keep_alive_s": "setting keep_alive_s",
    "ARTEMIS_CACERT": "variable artemis ARTEMIS_CACERT",
    "is-zone-down": "route POST /api/management/zone/is-zone-down.json#orders zoneKey: 200",
    "all-instance-change": "route WebSocket /ws/discovery/all-instance-change",
    "allServerOperations": "field GET /api/management/all-server-operations.json: .allServerOperations",
    "x-artemis-known-leader": "header GET /api/discovery/services.json: x-artemis-known-leader",
    "artemis_protection_active": "metric artemis_protection_active is a gauge",
    "artemis.discovery_filters": "entry point artemis.discovery_filters",
}


@pytest.fixture(scope="module")
def planted_breaks(comparisons, tmp_path_factory):
    directory, comparison = tmp_path_factory.mktemp("planted"), comparisons[previous_release()]
    shutil.copytree(ROOT / "artemis", directory / "artemis", ignore=shutil.ignore_patterns("__pycache__"))
    for path in (directory / "artemis").rglob("*.py"):
        text = path.read_text("utf-8")
        for name in RENAMES:
            text = text.replace(name, re.sub(r"\w(?=\W*$)", "q", name))
        path.write_text(text, "utf-8")
    planted = Installation(environment={"PYTHONPATH": str(directory)})
    facts = planted.declared | surface.observe_writes(planted, directory / "writes", free_ports(2))
    facts |= surface.observe_reads(planted, comparison.data, directory / "reads", comparison.ports).facts
    return surface.breaks(comparison.old_surface, facts)


@pytest.mark.repetition(of="releases/test_removals.py::test_a_documented_name_may_go_only_if_a_step_has_it")
@pytest.mark.parametrize("fact", RENAMES.values(), ids=lambda fact: f"{previous_release().version}-{fact}")
def test_a_planted_removal_is_reported(planted_breaks, fact):
    assert fact in unaccepted(previous_release(), planted_breaks)


@pytest.mark.parametrize(
    ("now", "reported"),
    [
        (lambda service, zone=None, *, rule=None: None, []),
        (lambda service, zone: None, ["required f zone"]),
        (lambda service, zone=None, *, rule: None, ["required f rule"]),
        (lambda service, *, zone=None: None, ["client f takes zone at position 1"]),
        (lambda service, /, zone=None: None, ["client f takes service="]),
    ],
)
def test_only_incompatible_signatures_are_reported(now, reported):
    before = set(signature_facts("f", lambda service, zone=None: None))
    assert surface.breaks(before, set(signature_facts("f", now))) == reported
