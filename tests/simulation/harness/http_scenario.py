"""A variant of ``scenario.Run`` whose clients use the HTTP API."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from artemis.api.config.settings import HttpSettings
from artemis.changes import Change
from tests.simulation.harness.clients import FOREVER_MS, SERVICES
from tests.simulation.harness.history import Operation, violations_text
from tests.simulation.harness.http import Frontends
from tests.simulation.harness.http_clients import Caller, Heartbeat, HttpClient, HttpLeaseOwner, Shared, TroubleRates
from tests.simulation.harness.http_delta import DeltaReader
from tests.simulation.harness.http_watch import HttpWatch
from tests.simulation.harness.http_watcher import Watcher
from tests.simulation.harness.invariants import ObservedEngine
from tests.simulation.harness.lease_owners import LeaseReader
from tests.simulation.harness.scenario import Report, Run
from tests.simulation.harness.settings import Settings, log_uniform, swarm, with_leases
from tests.simulation.harness.world import World

REPEATED_AT_THE_END = 100

BUDGET_SLACK_S = 1.0
"""Tolerance of the write deadline check. Deadlines are enforced on the lease clock, which lags by up to three steps.
Network latency and clock drift add to that.
"""


@dataclass(kw_only=True)
class HttpWays:
    """Latency and fault rates of the client connections in one run."""

    latency_max: float = 0.002
    rates: TroubleRates = field(default_factory=TroubleRates)


class HttpRun(Run):
    def __init__(
        self,
        seed: int | str,
        settings: Settings,
        ways: HttpWays | None = None,
        engine_class: type[ObservedEngine] = ObservedEngine,
    ) -> None:
        ways = ways or HttpWays()
        super().__init__(seed, replace(settings, clients=0, lease_owners=0), engine_class)
        self.settings = settings
        self.rates = ways.rates
        self.frontends = Frontends(self.cluster, HttpSettings(default_ttl_ms=FOREVER_MS), ways.latency_max)
        self.http = HttpWatch(self.frontends, settings)
        self.shared = Shared()
        self.clients.extend(self.client(f"c{number}") for number in range(settings.clients))
        drift = None if "clock-rate" in settings.faults else settings.clock_drift
        self.owners.extend(
            HttpLeaseOwner(f"owner{number}", self.door, drift, self._caller(f"owner{number}"))
            for number in range(settings.lease_owners)
        )
        self.cluster.watch.on_deleted.extend(owner.on_deleted for owner in self.owners)
        self.delta_reader = DeltaReader(
            "delta reader", self.world, self.cluster.members, self._caller("delta reader"), self.history
        )
        self.watchers = [
            Watcher(name, services, self.world, self.cluster.members, self._caller(name), self.history)
            for name, services in (("watcher of all", SERVICES), ("watcher of one", SERVICES[:1]))
        ]
        self.revisions: dict[tuple[str, str], int] = {}
        """("add" or "remove", element) -> revision at which the element was first added or removed."""
        self.cluster.watch.on_changed.append(self._changed)
        self.lease_reader = LeaseReader(self.door, self.owners, max(0.5, settings.think))

    def client(self, name: str, home: str | None = None) -> HttpClient:
        return HttpClient(
            name,
            self.door,
            self.history,
            self.settings.think,
            caller=self._caller(name),
            watch=self.http,
            shared=self.shared,
            home=home,
        )

    def run(self, seconds: float) -> Report:
        try:
            return super().run(seconds)
        finally:
            self.frontends.close()

    def start(self) -> None:
        super().start()
        if self.clients:
            self.delta_reader.start()
            for watcher in self.watchers:
                watcher.start()

    def finish(self) -> None:
        """Run the final checks, and also check that every request completed and that resent writes have no effect."""
        self._check_heartbeats()
        self._check_budgets()
        self.nemesis.stop()
        self.delta_reader.stop()
        for watcher in self.watchers:
            watcher.stop()
        for client in self.clients:
            client.stop()
        self.cluster.calm()
        self._require(lambda: all(client.idle for client in self.clients), "a request was never answered")
        self._require(lambda: self.delta_reader.idle, "a request for changes was never answered")
        self._require(lambda: all(watcher.idle for watcher in self.watchers), "a watch was never answered")
        self._require(self._caught_up, "the nodes do not agree after all faults ended")
        self._repeat()
        super().finish()
        self.world.run_for(self.http.allowed(3000))
        stuck = self.http.open_requests()
        if stuck:
            self._violate(f"requests are never answered: {', '.join(stuck[:5])}")

    def _caller(self, name: str) -> Caller:
        return Caller(self.frontends, self.world.stream(f"caller/{name}"), self.rates)

    def _repeat(self) -> None:
        repeater = self.client("repeater")
        repeater.stop()
        for operation, request in self.shared.repeatable[-REPEATED_AT_THE_END:]:
            repeater.repeat(operation, request)
            self._require(lambda: repeater.idle, f"{operation}: repeated, it is never answered")

    def _changed(self, change: Change) -> None:
        kind = "remove" if change.type == "delete" else "add"
        self.revisions.setdefault((kind, change.instance.instance_id), change.revision)

    def _check_budgets(self) -> None:
        if "clock-rate" in self.settings.faults:
            return
        found = list(overdue(self.history.operations, self.revisions, self.shared.budgets_end))
        if found:
            self._violate(violations_text(found))

    def _check_heartbeats(self) -> None:
        found = list(contradictions(self.shared.heartbeats, self.history.operations))
        if found:
            self._violate(violations_text(found))


def contradictions(heartbeats: list[Heartbeat], operations: list[Operation]) -> Iterator[str]:
    """Yield a violation for each heartbeat that renewed an absent instance or missed a present one."""
    added: dict[str, Operation] = {}
    removed: dict[str, Operation] = {}
    for operation in operations:
        if operation.kind in ("add", "remove") and operation.outcome != "fail":
            by_element = added if operation.kind == "add" else removed
            by_element.update(dict.fromkeys(operation.elements, operation))
    for heartbeat in heartbeats:
        for element in heartbeat.present:
            add, remove = added.get(element), removed.get(element)
            if add is None or add.called_at > heartbeat.returned_at:
                yield f"{heartbeat} renews {element}, which nobody added by then"
            elif remove is not None and remove.outcome == "ok" and remove.returned_at < heartbeat.called_at:
                yield f"{heartbeat} renews {element} after {remove}"
        for element in heartbeat.absent:
            add, remove = added.get(element), removed.get(element)
            there = add is not None and add.outcome == "ok" and add.returned_at < heartbeat.called_at
            if there and (remove is None or remove.called_at > heartbeat.returned_at):
                yield f"{heartbeat} does not find {element}, acknowledged by {add}"


def overdue(
    operations: list[Operation], revisions: dict[tuple[str, str], int], budgets_end: dict[int, float]
) -> Iterator[str]:
    """Yield a violation for each write that was ordered after an acknowledged write invoked past its deadline.

    This matters because a client may time out and then write the opposite.
    """
    writes = [operation for operation in operations if operation.kind in ("add", "remove")]
    acknowledged = sorted((o for o in writes if o.outcome == "ok"), key=lambda o: o.revision)
    happened = [(revisions[o.kind, e], o) for o in writes for e in o.elements if (o.kind, e) in revisions]
    latest: Operation | None = None
    position = 0
    for revision, operation in sorted(happened, key=lambda pair: pair[0]):
        while position < len(acknowledged) and acknowledged[position].revision < revision:
            if latest is None or acknowledged[position].called_at > latest.called_at:
                latest = acknowledged[position]
            position += 1
        if latest is not None and latest.called_at > budgets_end[operation.number] + BUDGET_SLACK_S:
            yield f"{operation} takes effect at revision {revision}, overdue after {latest}"


def drawn(seed: int, engine_class: type[ObservedEngine] = ObservedEngine) -> HttpRun:
    """Build the random HTTP run for a seed."""
    rng = World(seed).stream("http")
    ways = HttpWays(latency_max=log_uniform(rng, 0.0002, 0.03))
    # Exercising requests, heartbeats and watchers takes more load than exercising the consensus layer.
    busy = with_leases(swarm(World(seed).stream("swarm"), lulls=False))
    busy = replace(busy, clients=busy.clients + 3, think=min(busy.think, 0.25))
    return HttpRun(seed, busy, ways, engine_class)
