"""Planted bugs in overload holds: a member reports the heartbeats it missed, and the cluster postpones expiry."""

from artemis.api.load import verdict
from artemis.api.service.registration import missed
from artemis.catalog import part as catalog
from artemis.leases import overload
from artemis.leases.evidence import Evidence
from tests.simulation.mutants.mutant import Named, mutant
from tests.simulation.mutants.of_probes import wrap

STATE = "unit/artemis/leases/test_overload_hold.py::test_"
EXACT = Named(STATE + "exactly_what_was_missed_is_held_and_its_member_is_named")
VERDICT = "unit/api/load/test_verdict.py::test_"
SLOWNESS = Named(VERDICT + "only_the_slowness_of_the_node_is_an_overload")
REQUEST = "unit/api/http/test_missed_heartbeats.py::test_a_failed_request_names_what_it_would_have_renewed"


@mutant("P5", "evidence.Evidence.subjects", EXACT)
def hold_everything_for_one_heartbeat(patch):
    patch.setattr(Evidence, "subjects", lambda *_: [overload.ALL])


@mutant("P5", "evidence.Evidence.subjects", EXACT)
def let_a_flood_hold_instances_of_unknown_origin(patch):
    wrap(patch, Evidence, "subjects", lambda subjects, *arguments: [*subjects(*arguments), ("origin", None)])


@mutant("P4", "part.Catalog.put", EXACT)
def forget_the_origin_of_an_instance(patch):
    patch.setattr(catalog, "origin_of", lambda _: None)


@mutant("P8", "overload.Overload.reporters", EXACT)
def end_the_finding_before_the_hold(patch):
    wrap(patch, overload.Overload, "reporters", lambda find, *arguments: find(*arguments[:-1], None))


@mutant("P4", "missed.MissedRenewals.record", Named(REQUEST + "[heartbeat-late]"))
def ignore_how_long_a_heartbeat_was_queued(patch):
    wrap(patch, missed.MissedRenewals, "record", lambda record, *arguments: record(*arguments[:-1], 0.0))


@mutant("P4", "missed.MissedRenewals.of_registration", Named(REQUEST + "[registration-uncommitted]"))
def hold_nothing_for_a_failed_registration(patch):
    patch.setattr(missed.MissedRenewals, "of_registration", lambda *_: [])


@mutant("P5", "missed.MissedRenewals.record", Named(REQUEST + "[tiny-timeout-late]"))
def take_a_tiny_timeout_for_an_overload(patch):
    patch.setattr(missed, "TIMEOUT_MS_MIN", 0)


@mutant("P5", "verdict.OverloadDetector._slowness", SLOWNESS)
def take_an_outage_for_an_overload(patch):
    wrap(patch, verdict.OverloadDetector, "_slowness", lambda judge, *arguments: judge(*arguments) or "throttled")


@mutant("P4", "verdict.OverloadDetector._slowness", SLOWNESS)
def report_no_lack_of_cpu(patch):
    patch.setattr(verdict.Pressure, "on_lag", lambda *_: None)


@mutant(
    "P4",
    "verdict.OverloadDetector._slowness",
    Named(VERDICT + "lasting_lag_is_an_overload_but_an_election_or_a_partition_is_not"),
)
def report_no_lasting_lag(patch):
    patch.setattr(verdict, "LAG_MS", 10**9)


@mutant("P4", "verdict.OverloadDetector.evidence", SLOWNESS)
def report_evidence_only_once(patch):
    patch.setattr(verdict, "REPORT_SAMPLES", 1)


@mutant("P5", "verdict.OverloadDetector.evidence", SLOWNESS)
def hold_everything_for_two_addresses(patch):
    patch.setattr(verdict, "ADDRESSES_MAX", 1)


@mutant("P4", "verdict.OverloadDetector.evidence", SLOWNESS)
def hold_only_the_addresses_that_were_seen(patch):
    patch.setattr(verdict, "ADDRESSES_MAX", 10**9)


@mutant("P4", "verdict.Failures.add", Named(VERDICT + "a_full_report_names_the_addresses_of_known_instances"))
def drop_what_does_not_fit_into_a_report(patch):
    wrap(patch, verdict.Failures, "add", lambda add, self, renewal, _: add(self, renewal, None))
