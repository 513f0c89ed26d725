"""A replica with shortcuts for registering checked instances and reporting their results."""

from __future__ import annotations

from artemis.checks.commands import CheckedRegistration, CheckResult, RegisterChecked, Report, ReportTtl, TtlResult
from artemis.checks.definitions import CheckDefinition
from tests.support.replica import Replica

TCP = CheckDefinition(type="tcp")
PASSING_TCP = CheckDefinition(type="tcp", initial="passing")
TTL = CheckDefinition(type="ttl", name="beat", ttl_ms=10_000)


class CheckedReplica(Replica):
    def add(self, instance, *checks, ttl_ms=0, **options):
        """Register an instance, by default a permanent one. Returns the outcome."""
        return self.propose(RegisterChecked((CheckedRegistration(instance, ttl_ms, checks, **options),)))

    def check(self, instance, position=0):
        return self.registry.checks.checks_of(self.registry.find(instance.key))[position]

    def probe(self, instance, member, kind, reason=None, *, position=0, alone=False, code=0):
        check = self.check(instance, position)
        return self.propose(Report(member, (CheckResult(check.id, check.step, kind, reason, code),), alone))

    def fail(self, instance, reason="refused", position=0):
        """Two members see the check fail."""
        self.probe(instance, "n1", "fail", reason, position=position)
        self.probe(instance, "n2", "fail", reason, position=position)

    def report(self, instance, verdict="passing", note="", name=None):
        return self.propose(ReportTtl((TtlResult(instance.key, name, verdict, note),)))

    def listed(self, service_id="orders"):
        view = self.registry.service(service_id)
        return [] if view is None else [record.instance_id for record in view.records]

    def events(self, revision, *, hidden=False):
        return [(change.type, change.because) for change in self.registry.changes_since(revision, hidden=hidden)]
