"""The Prometheus metrics served at ``/metrics``.

Counting must add almost nothing to a request, and a ``prometheus_client`` histogram takes a lock and ten times as long
as a plain counter. So values are counted on the event loop's thread and become metric families only at a scrape.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate
from operator import itemgetter
from platform import python_version
from typing import ParamSpec

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
    SummaryMetricFamily,
)
from prometheus_client.registry import Collector

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.sockets import OpenSockets
from artemis.api.jobs.backups import VERSION, BackupSchedule
from artemis.api.jobs.checks.job import CheckJob
from artemis.api.jobs.imports.job import ImportJob
from artemis.api.jobs.supervisor import ChildState
from artemis.api.load.limits import ResourceLimit, ResourceLimits
from artemis.api.load.meter import THRESHOLD_S, StallLog
from artemis.api.protocols.artemis.push.sessions import KINDS, PushSessions
from artemis.api.protocols.common.deployment import Deployment
from artemis.api.protocols.common.views import Views
from artemis.api.protocols.dns.process import DnsProcess
from artemis.api.protocols.xds.process import XdsProcess
from artemis.api.server import stderr
from artemis.api.service.access.audit import AuditLog
from artemis.api.service.discovery.imports import import_status
from artemis.api.service.discovery.watches import WatchService
from artemis.api.service.findings import HealthFinding
from artemis.api.service.history.recorder import Recorder
from artemis.api.service.outages.lost_services import featured
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.reports.cluster_limits import cluster_limits
from artemis.consensus.status import UNKNOWN_MS, DurationHistogram, NodeStatus
from artemis.consensus.tls.certificates import Certificates
from artemis.consensus.transport.settings import TransportCounters
from artemis.coordination.model import EventType
from artemis.leases.table import LATENESS_BUCKETS_MS
from artemis.registry import Registry

LAG_BUCKETS_S = (0.005, 0.01, 0.02, 0.03, 0.04, 0.05, 0.075, 0.1, 0.2, 0.3, 0.5, 1.0, 2.5)
LARGEST_SERVICES = 50
"""How many services get a series of their own. Clients choose the names, so their number is capped."""
LABEL_CHARACTERS_MAX = 200
"""Services with longer names get no series: fifty of the longest names would take 0.1 s to encode."""

_ROLES = ("leader", "follower", "candidate")
_RUST_COUNTERS: tuple[tuple[str, str, tuple[str, ...]], ...] = (
    ("artemis_register_requests", "Register requests.", ("register",)),
    ("artemis_heartbeat_requests", "Heartbeat requests.", ("heartbeat",)),
    ("artemis_discovery_requests", "Discovery requests.", ("lookup", "service", "services", "delta")),
)
"""Counters that the Rust server documented, each with the operations that it sums."""

Labels = tuple[str, ...]
P = ParamSpec("P")


def _buckets(bounds_s: Iterable[float], counts: Iterable[int]) -> list[tuple[str, float]]:
    """Convert counts to Prometheus's cumulative buckets. The last count is the ``+Inf`` bucket."""
    return list(zip((*map(str, bounds_s), "+Inf"), accumulate(counts), strict=True))


def _histogram(name: str, text: str, durations: DurationHistogram) -> Metric:
    buckets = _buckets(durations.bounds_s, durations.counts)
    return HistogramMetricFamily(name, text, buckets=buckets, sum_value=durations.seconds)


def _gauges(*rows: tuple[str, str, float | None]) -> Iterator[Metric]:
    """Yield a gauge per (name, help, value). A value of None gives a metric without a sample."""
    for name, text, value in rows:
        yield GaugeMetricFamily(name, text, value=value)


def _counters(*rows: tuple[str, str, float | None]) -> Iterator[Metric]:
    for name, text, value in rows:
        yield CounterMetricFamily(name, text, value=value)


def _labelled(family: CounterMetricFamily | GaugeMetricFamily, values: Iterable[tuple[str | Labels, float]]) -> Metric:
    """Add a sample to ``family`` for each (label or labels, value), and return it."""
    for labels, value in sorted(values, key=itemgetter(0)):
        family.add_metric((labels,) if isinstance(labels, str) else labels, value)
    return family


class CallbackCollector(Collector):
    """A collector that calls a function at each scrape."""

    def __init__(self, read: Callable[P, Iterator[Metric]], *of: P.args, **named: P.kwargs) -> None:
        self._read = partial(read, *of, **named)

    def collect(self) -> Iterator[Metric]:
        return self._read()


class HttpMetrics(Collector):
    """Counts requests by operation and outcome. Both are fixed sets, so the number of series is bounded.

    Durations are labelled by operation only. Each histogram has at least sixteen series, so with an outcome label, a
    client could provoke enough series to make a scrape take 0.1 s.
    """

    def __init__(self) -> None:
        self._counts: Counter[Labels] = Counter()
        self._durations: defaultdict[str, DurationHistogram] = defaultdict(DurationHistogram)

    def observe(self, operation: str, outcome: str, seconds: float) -> None:
        self._counts[operation, outcome] += 1
        self._durations[operation].observe(seconds)

    def collect(self) -> Iterator[Metric]:
        labels = ("operation", "outcome")
        requests = CounterMetricFamily("artemis_http_requests", "Requests by operation and outcome.", labels=labels)
        yield _labelled(requests, self._counts.items())
        text = "Time from the arrival of a request to the last byte of its response."
        family = HistogramMetricFamily("artemis_http_request_duration_seconds", text, labels=["operation"])
        for operation, durations in sorted(self._durations.items()):
            family.add_metric([operation], _buckets(durations.bounds_s, durations.counts), durations.seconds)
        yield family
        for name, text, operations in _RUST_COUNTERS:
            counts = (sum(self._durations[of].counts) for of in operations if of in self._durations)
            yield from _counters((name, text, sum(counts)))


class EventLoopMetrics(Collector):
    """Delays of the event loop, measured by ``StallMonitor``. Stalls also go to ``log``."""

    def __init__(self, log: StallLog) -> None:
        self._log = log
        self._stalls = 0
        self._stalled_s = 0.0
        self._lags = DurationHistogram(LAG_BUCKETS_S)
        self._work_lags = DurationHistogram(LAG_BUCKETS_S)

    def observe_stall(self, seconds: float) -> None:
        self._stalls += 1
        self._stalled_s += seconds
        self._log.add(seconds)

    def observe_lag(self, late_s: float, worked_s: float) -> None:
        """Record how late a timer fired, and how much of that delay the event loop spent working."""
        self._lags.observe(late_s)
        self._work_lags.observe(worked_s)

    def collect(self) -> Iterator[Metric]:
        text = f"Event-loop stalls longer than {THRESHOLD_S * 1000:.0f} ms."
        name = "artemis_event_loop_stall_seconds"
        yield SummaryMetricFamily(name, text, count_value=self._stalls, sum_value=self._stalled_s)
        for name, text, lags in (
            ("lag_seconds", "Event-loop lag: how late a periodic timer fires.", self._lags),
            ("work_lag_seconds", "The part of the event-loop lag during which the loop was busy.", self._work_lags),
        ):
            yield _histogram(f"artemis_event_loop_{name}", text, lags)


def link_metrics(counters: TransportCounters) -> Iterator[Metric]:
    """Counters of the connections between members."""
    yield from _counters(
        ("artemis_raft_link_accepted", "Authenticated connections from peers.", counters.accepted),
        ("artemis_raft_link_connects", "Connections established to peers.", counters.connects),
        ("artemis_raft_link_reconnects", "Reconnections to peers.", counters.reconnects),
        ("artemis_raft_link_frames_received", "Frames received from peers.", counters.frames_in),
        ("artemis_raft_link_frames_sent", "Frames sent to peers.", counters.frames_out),
        (
            "artemis_raft_link_received_bytes",
            "Bytes received on the Raft port, including from unauthenticated peers.",
            counters.bytes_in,
        ),
        ("artemis_raft_link_sent_bytes", "Bytes sent to peers.", counters.bytes_out),
        (
            "artemis_raft_link_messages_dropped",
            "Messages dropped because the peer was not connected.",
            counters.messages_dropped,
        ),
    )
    refused = "Connections refused on the Raft port, by reason."
    lost = "Connections to peers that failed, by reason."
    for name, text, reasons in (("refused", refused, counters.refused), ("lost", lost, counters.lost)):
        family = CounterMetricFamily(f"artemis_raft_link_{name}", text, labels=("reason",))
        yield _labelled(family, reasons.items())


def log_metrics(
    journal_syncs: DurationHistogram, commits: DurationHistogram, disk_bytes: Callable[[], Mapping[str, int]]
) -> Iterator[Metric]:
    """Write latency and disk usage of the replicated log."""
    text = "Time to write to the journal, fsync included."
    yield _histogram("artemis_journal_sync_duration_seconds", text, journal_syncs)
    text = "Time for an entry proposed by this leader to be committed and applied."
    yield _histogram("artemis_raft_commit_duration_seconds", text, commits)
    size = GaugeMetricFamily("artemis_disk_bytes", "Size of the files in data_dir, by kind.", labels=("kind",))
    yield _labelled(size, disk_bytes().items())


def history_metrics(recorder: Recorder) -> Iterator[Metric]:
    """Disk usage of the history. Its problems are findings."""
    yield from _gauges(("artemis_history_bytes", "Size of the history's files in data_dir.", recorder.disk_bytes))


def stderr_metrics(children: Sequence[ChildState]) -> Iterator[Metric]:
    """The log lines that this process has dropped, and those that ``children`` have reported to it."""
    dropped = stderr.dropped_lines() + sum(child.dropped_log_lines for child in children)
    yield from _counters(("artemis_log_lines_dropped", "Log lines that stderr did not accept.", dropped))


def dns_metrics(process: DnsProcess) -> Iterator[Metric]:
    """The counters that the DNS process last reported, at most a second ago. They reset when it restarts."""
    report = process.report
    answers = CounterMetricFamily("artemis_dns_answers", "DNS responses, by response code.", labels=("code",))
    yield _labelled(answers, report.answers.items())
    text = "DNS queries that were dropped or got a truncated response, by reason."
    yield _labelled(CounterMetricFamily("artemis_dns_ignored", text, labels=("reason",)), report.ignored.items())
    yield from _gauges(
        ("artemis_dns_connections", "Open TCP connections for DNS.", report.connections),
        ("artemis_dns_cache_bytes", "Size of the caches of the DNS process.", report.cache_bytes),
    )


def xds_metrics(process: XdsProcess) -> Iterator[Metric]:
    """The counters that the xDS process last reported, at most a second ago. They reset when it restarts."""
    report = process.report
    yield from _gauges(("artemis_xds_streams", "Open xDS streams.", report.streams))
    yield from _counters(
        ("artemis_xds_responses", "xDS responses that were sent.", report.responses),
        ("artemis_xds_rejections", "xDS responses that a client has rejected.", report.rejections),
    )
    text = "xDS streams that this node refused or closed, by gRPC status code."
    yield _labelled(CounterMetricFamily("artemis_xds_refused", text, labels=("code",)), report.refused.items())


def worker_metrics(workers: Sequence[ChildState], resources: ResourceLimits) -> Iterator[Metric]:
    """State of the worker processes."""
    current, failures = sum(each.problem is None for each in workers), sum(each.failures for each in workers)
    connections = sum(each.used for each in resources.all if each.setting == "connections_max") if workers else 0
    yield from _gauges(
        ("artemis_readers", "Worker processes that keep up with the node.", current),
        ("artemis_reader_connections", "Client connections that workers serve.", connections),
    )
    yield from _counters(
        ("artemis_reader_failures", "Workers that exited, fell behind or whose state diverged.", failures)
    )


def child_process_metrics(children: Sequence[ChildState]) -> Iterator[Metric]:
    """State of the supervised child processes."""
    up = GaugeMetricFamily("artemis_child_process_up", "1 if the child process is serving.", labels=("process",))
    yield _labelled(up, [(child.name, child.problem is None) for child in children])
    text = "Times a child process could not be started, exited or stopped responding."
    failures = CounterMetricFamily("artemis_child_process_failures", text, labels=("process",))
    yield _labelled(failures, [(child.name, child.failures) for child in children])


def check_metrics(node: ReplicatedRegistry, job: CheckJob) -> Iterator[Metric]:
    """The health checks of the cluster, and this node's share of probing them."""
    checks = GaugeMetricFamily("artemis_checks", "Health checks in the registry, by verdict.", labels=("verdict",))
    yield _labelled(checks, node.registry.checks.table.verdict_counts.items())
    delay_text = "How long the most overdue probe of this node has been waiting to start."
    yield from _gauges(
        ("artemis_check_probers", "Members that probe health checks.", len(job.probers)),
        ("artemis_check_probers_required", "Probers that must agree before a check fails.", job.probers_required),
        ("artemis_check_delay_seconds", delay_text, job.process.delay_ms / 1000),
    )
    text = "Probes of this node, by type and result. The result none means that the probing process was overloaded."
    probes = CounterMetricFamily("artemis_check_probes", text, labels=("type", "result"))
    yield _labelled(probes, job.process.probes.items())
    text = "Probes that this node skipped because it could not keep up. Checks then run less often."
    yield CounterMetricFamily("artemis_check_probes_skipped", text, job.process.skipped)
    text = "Failures that another member reported and this node could not confirm, by reporting member."
    yield _labelled(CounterMetricFamily("artemis_check_overruled", text, labels=("member",)), job.overruled.items())


def import_metrics(node: ReplicatedRegistry, job: ImportJob, now_ms: Callable[[], int]) -> Iterator[Metric]:
    """Metrics of the instances imported from other regions, of failover to them, and of this node's import jobs."""
    imports, followers = node.registry.imports, job.followers.items()
    links = imports.by_name.values()
    ages = [(each.name, import_status(node, each.name, now_ms()).age_ms) for each in links]
    failover = node.registry.failover
    in_use = Counter(
        use.region
        for service_id, uses in failover.in_use.items()
        if (policy := failover.policy_of(service_id)) is not None and policy.min_up is not None
        for use in uses
    )
    gauges: dict[tuple[str, str], Iterable[tuple[str, float]]] = {
        ("artemis_import_age_seconds", "Age of the data imported from the region. +Inf while it is unknown."): [
            (name, age_ms / 1000 if age_ms < UNKNOWN_MS else float("inf")) for name, age_ms in ages
        ],
        ("artemis_import_stale", "1 if the link to the region is stale."): [(each.name, each.stale) for each in links],
        ("artemis_import_instances", "Instances imported from the region."): [
            (name, imports.instance_count(name)) for name in imports.by_name
        ],
        ("artemis_failover_services", "Services that have failed over to the region, other than with --always."): [
            (name, in_use[name]) for name in imports.by_name
        ],
    }
    for (name, text), values in gauges.items():
        yield _labelled(GaugeMetricFamily(name, text, labels=("region",)), values)
    labels = ("region", "reason")
    resyncs = CounterMetricFamily(
        "artemis_import_resyncs", "Full resyncs of an import by this node, by reason.", labels=labels
    )
    yield _labelled(resyncs, [((name, why), n) for name, each in followers for why, n in each.resyncs.items()])
    errors = CounterMetricFamily(
        "artemis_import_errors", "Failed attempts of this node to update an import, by reason.", labels=labels
    )
    yield _labelled(errors, [((name, why), n) for name, each in followers for why, n in each.errors.items()])
    text = "Instances that this node did not import because they are too large."
    skipped = CounterMetricFamily("artemis_import_skipped", text, labels=("region",))
    yield _labelled(skipped, [(name, each.skipped) for name, each in followers])


def backup_metrics(found: BackupSchedule | None) -> Iterator[Metric]:
    """State of the scheduled backups. Without ``backup_dir``, the metrics have no samples."""
    age, interval, failures = (found.age_s, found.interval_s, found.failures) if found else (None,) * 3
    text = "Time since the last backup of this node, or since its start if there is none."
    yield from _gauges(
        ("artemis_backup_age_seconds", text, age),
        ("artemis_backup_interval_seconds", "Interval between backups.", interval),
    )
    yield from _counters(("artemis_backup_failures", "Backups that could not be written.", failures))


def certificate_metrics(found: Certificates | None) -> Iterator[Metric]:
    """State of the node's certificate. Without TLS, the metrics have no samples."""
    ends, failures = (found.current.not_after, found.failures) if found else (None, None)
    text = "Expiry of this node's certificate or its CA, as a Unix timestamp."
    yield from _gauges(("artemis_tls_not_after_seconds", text, ends))
    yield from _counters(("artemis_tls_reload_failures", "Changed certificate files that cannot be used.", failures))


def handshake_metrics(found: Certificates | None) -> Iterator[Metric]:
    """TLS errors on the client connections of this process."""
    errors = None if found is None else found.client_errors
    yield from _counters(("artemis_tls_client_errors", "Client connections closed because of a TLS error.", errors))


def node_metrics(deps: Dependencies, views: Views, deployment: Deployment) -> Iterator[Metric]:
    """State of the registry, Raft and the shared limits. With workers, the consensus process reports it."""
    build = GaugeMetricFamily(
        "artemis_build_info", "Always 1; the labels give the versions.", labels=("version", "python")
    )
    yield _labelled(build, [((VERSION, python_version()), 1)])
    registry, status = deps.node.registry, deps.node.status()
    losses = deps.layer.losses.current()
    # A generator, so that it is evaluated at the same moment as the service sizes. An empty service may get an instance
    # while earlier metrics are rendered, and would then be listed twice.
    empty = (loss.spelling for loss in featured(losses) if not registry.whole_service(loss.key.service_id))
    yield _findings(deployment.findings(deps))
    yield from _registry(registry, empty)
    text = "Earliest expiry of a token in use, in Unix time. artemis status names it. Absent if none expires."
    expiry = GaugeMetricFamily("artemis_token_expiry_seconds", text)
    yield _labelled(expiry, [((), ends_at_ms / 1000) for ends_at_ms, _ in deps.layer.tokens.expiries()[:1]])
    yield from _gauges(
        ("artemis_http_held_bytes", "Memory that counts towards held_bytes_max.", deps.resources.memory.used)
    )
    yield from _resources(deps.resources.all)
    audit = deps.layer.authorizer.audit
    text = "Lines of the audit log that were not written."
    yield from _counters(("artemis_audit_lost", text, audit.lost if isinstance(audit, AuditLog) else None))
    yield from _cluster_limits(registry)
    yield from _leases(registry, status)
    yield from _coordination(registry)
    yield from _raft(status)
    text = "Instances that a view cannot show, by view and reason. The log names them."
    skipped = CounterMetricFamily("artemis_view_left_out_instances", text, labels=("view", "reason"))
    yield _labelled(skipped, views.skipped.counts.items())


def client_metrics(deps: Dependencies, sessions: PushSessions, sockets: OpenSockets, views: Views) -> Iterator[Metric]:
    """What one process counts about its clients. With workers, ``metric_totals`` adds it up."""
    cache_bytes = deps.responses.size_bytes + deps.service_cache.size_bytes + views.line_cache.size_bytes
    yield from _gauges(("artemis_http_cache_bytes", "Size of the response caches.", cache_bytes))
    text = "Times a node-wide or per-client (client_percent_max) limit was reached."
    reached = CounterMetricFamily("artemis_limit_reached", text, labels=("setting", "of"))
    limits = deps.resources.all
    yield _labelled(reached, [((each.setting, of), count) for each in limits for of, count in each.reached.items()])
    waits = "Times the scheduler throttled a client for using too much of the node's time."
    yield from _counters(("artemis_client_waits", waits, deps.resources.queue.throttled_steps))
    shed = "New connections that were turned away because the node was overloaded."
    yield from _counters(("artemis_connections_shed", shed, deps.resources.shed))
    text = "Requests and instances that lacked a permission, whether denied or, with access = warn, allowed."
    refused = CounterMetricFamily("artemis_access_refused", text, labels=("reason",))
    yield _labelled(refused, deps.layer.authorizer.refused.items())
    text = "Warning headers sent for ignored fields and unusable values in registrations."
    warnings = CounterMetricFamily("artemis_registration_warnings", text, labels=("reason",))
    yield _labelled(warnings, deps.layer.registration.warnings.items())
    yield from _sessions(sessions)
    yield from _sockets(sockets)
    readers = "Subscriptions to the change feed: watches and pushes."
    yield from _gauges(("artemis_watch_subscriptions", readers, deps.layer.feed.subscriptions))
    yield from _watches(deps.layer.watches)
    text = "Requests that wait for a change of a session, of a key or of a prefix."
    waiting = GaugeMetricFamily("artemis_coordination_waiting_requests", text, labels=("kind",))
    yield _labelled(waiting, deps.layer.wakeups.waiting.items())


def _resources(resources: Iterable[ResourceLimit]) -> Iterator[Metric]:
    """Usage of the resource limits that clients share, labelled by setting."""
    used = GaugeMetricFamily("artemis_limit_used", "Current usage of a limit, by setting.", labels=("setting",))
    yield _labelled(used, [(limit.setting, limit.used) for limit in resources])
    most = GaugeMetricFamily("artemis_limit_max", "Maximum for all clients together, by setting.", labels=("setting",))
    yield _labelled(most, [(limit.setting, limit.capacity) for limit in resources])


def _findings(findings: Iterable[HealthFinding]) -> Metric:
    text = "1 for each finding of this node. artemis status shows the messages."
    family = GaugeMetricFamily("artemis_finding", text, labels=("code", "severity", "member", "service"))
    series = {
        (each.code, each.severity, each.member or "", (each.service or "")[:LABEL_CHARACTERS_MAX]) for each in findings
    }
    return _labelled(family, [(labels, 1) for labels in series])


def _registry(registry: Registry, lost_services: Iterable[str]) -> Iterator[Metric]:
    instances = registry.instance_count
    yield from _gauges(
        ("artemis_active_instances", "Instances in the registry.", instances),
        ("artemis_registry_instances", "Instances in the registry.", instances),
        ("artemis_registry_leases", "Running leases.", registry.lease_count),
        ("artemis_registry_services", "Services with at least one instance.", registry.service_count),
        ("artemis_registry_bytes", "Size of all instances, as it counts towards the quota.", registry.size_bytes),
        ("artemis_registry_instances_quota", "Maximum number of instances.", registry.quota.instances),
        ("artemis_registry_bytes_quota", "Maximum total size of all instances.", registry.quota.bytes),
        ("artemis_registry_revision", "Revision of the applied state.", registry.revision),
        ("artemis_lease_clock_seconds", "Lease clock of the applied state.", registry.clock_ms / 1000),
    )
    text = (
        f"Instances of the {LARGEST_SERVICES} largest services, except those with very long ids. 0 for lost services."
    )
    largest = GaugeMetricFamily("artemis_registry_service_instances", text, labels=("service",))
    sizes = registry.largest_services(LARGEST_SERVICES) + [(name, 0) for name in lost_services]
    yield _labelled(largest, [(name, size) for name, size in sizes if len(name) <= LABEL_CHARACTERS_MAX])


def _cluster_limits(registry: Registry) -> Iterator[Metric]:
    limits = cluster_limits(registry)
    used = GaugeMetricFamily("artemis_quota_used", "Usage of a cluster-wide limit, by quota.", labels=("quota",))
    yield _labelled(used, [(each.name, each.used) for each in limits])
    most = GaugeMetricFamily("artemis_quota_limit", "The usage beyond which writes are refused.", labels=("quota",))
    yield _labelled(most, [(each.name, each.limit) for each in limits])


def _leases(registry: Registry, status: NodeStatus) -> Iterator[Metric]:
    """Lease counters since this node started, and the state of protection against mass eviction.

    The counters grow equally on all nodes, except that a node does not count what it receives in a snapshot.
    """
    stats = registry.lease_stats
    yield from _counters(
        ("artemis_lease_registrations", "Instances registered.", stats.registrations),
        ("artemis_lease_renewals", "Leases renewed.", stats.renewals),
        ("artemis_lease_evictions", "Leases that expired.", stats.evictions),
        ("artemis_lease_held", "Expired leases kept by protection.", stats.held),
    )
    yield HistogramMetricFamily(
        "artemis_lease_expiry_lateness_seconds",
        "Time on the lease clock from a lease's deadline to its removal, including held leases.",
        buckets=_buckets([bound / 1000 for bound in LATENESS_BUCKETS_MS], stats.lateness_ms),
        sum_value=stats.lateness_ms_sum / 1000,
    )
    protection = registry.protection
    yield from _gauges(
        (
            "artemis_lease_clock_age_seconds",
            "Real time since the lease clock advanced on this node. Leases are extended for as long as it is paused.",
            status.lease_clock_age_ms / 1000,
        ),
        (
            "artemis_protection_enabled",
            "1 if protection against mass eviction is enabled.",
            protection.settings.enabled,
        ),
        ("artemis_protection_active", "1 if the whole registry is protected.", protection.since_ms is not None),
        ("artemis_protection_services", "Services that are protected individually.", len(protection.services)),
        ("artemis_protection_held_leases", "Overdue leases that protection currently holds.", protection.held),
    )


def _coordination(registry: Registry) -> Iterator[Metric]:
    """Sessions, locks, primaries and keys. No label has a name that a client chose."""
    sessions, locks, keys = registry.sessions, registry.locks, registry.keys
    yield from _gauges(
        ("artemis_sessions", "Sessions, which own locks and keys.", len(sessions.by_id)),
        ("artemis_sessions_quota", "Maximum number of sessions, and of holders and waiters.", sessions.quota.sessions),
        ("artemis_locks", "Locks that have holders or waiters.", len(locks.by_name)),
        ("artemis_lock_holders", "Holders of all locks, including revoked ones.", locks.holder_count),
        ("artemis_lock_waiters", "Waiters of all locks.", locks.waiter_count),
        ("artemis_locks_blocked", "1 while lock grants are suspended after a restore.", locks.blocked_until_ms > 0),
        (
            "artemis_sessions_unbounded_holders",
            "Consul sessions that hold a key but have neither a TTL nor a check, so the lock outlasts a dead client.",
            len(sessions.unbounded_ids.intersection(keys.of_session)),
        ),
        ("artemis_keys", "Keys in the store.", len(keys.by_name)),
        ("artemis_keys_quota", "Maximum number of keys.", sessions.quota.keys),
        ("artemis_key_bytes", "Size of all keys and their values.", keys.size_bytes),
        ("artemis_key_bytes_quota", "Maximum total size of all keys and their values.", sessions.quota.key_bytes),
        (
            "artemis_key_versions_bytes",
            "Size of the retained versions of keys.",
            registry.key_versions.table.size_bytes,
        ),
    )
    yield from _counters(("artemis_key_writes", "Keys that were stored or deleted.", keys.write_count))
    text = "Lock events, by type: granted, revoked, released, expired or forced."
    events = CounterMetricFamily("artemis_lock_events", text, labels=("type",))
    kinds: tuple[EventType, ...] = ("granted", "revoked", "released", "expired", "forced")
    yield _labelled(events, [(kind, sessions.event_counts[kind]) for kind in kinds])
    counts = Counter((each.kind, each.primary is None) for each in registry.primaries.elections.values())
    for name, text, is_vacant in (
        ("artemis_primaries", "Services that have a primary, by the kind of their election.", False),
        ("artemis_primaries_vacant", "Services that have an election but no primary.", True),
    ):
        services = [(kind, counts[kind, is_vacant]) for kind in ("lock", "cluster")]
        yield _labelled(GaugeMetricFamily(name, text, labels=("kind",)), services)


def _raft(status: NodeStatus) -> Iterator[Metric]:
    lag_s = math.inf if status.apply_lag_ms >= UNKNOWN_MS else status.apply_lag_ms / 1000
    yield from _gauges(
        ("artemis_raft_term", "Current term.", status.term),
        ("artemis_raft_commit_index", "Last committed index.", status.commit_index),
        ("artemis_raft_applied_index", "Last applied index.", status.applied_index),
        ("artemis_raft_last_log_index", "Last index in the log.", status.last_log_index),
        ("artemis_raft_first_log_index", "First index in the log.", status.first_log_index),
        ("artemis_raft_snapshot_index", "Index of the latest snapshot.", status.snapshot_index),
        ("artemis_raft_apply_lag_seconds", "Upper bound on the staleness of the applied state.", lag_s),
        ("artemis_raft_known_leader", "1 if a leader is known.", status.known_leader),
        ("artemis_raft_is_leader", "1 if this node is the leader.", status.role == "leader"),
        ("artemis_state_quarantined", "1 if this node's state differs from its peers'.", status.quarantined),
        (
            "artemis_state_verified_index",
            "Last log index at which this node's state matched a quorum's.",
            status.verified_index,
        ),
        (
            "artemis_state_differing_peers",
            "Members whose state differs from a quorum's.",
            len(status.differing),
        ),
        ("artemis_node_ready", "1 if the node is ready.", status.ready),
    )
    role = GaugeMetricFamily("artemis_raft_role", "1 for the current role of this node.", labels=("role",))
    yield _labelled(role, [(name, status.role == name) for name in _ROLES])
    peers = GaugeMetricFamily("artemis_raft_peer_connected", "1 if the peer is connected.", labels=("peer",))
    yield _labelled(peers, [(peer.node_id, peer.connected) for peer in status.peers])


def _sessions(sessions: PushSessions) -> Iterator[Metric]:
    """Counters of the push WebSockets of Java and Rust clients."""
    is_open = GaugeMetricFamily(
        "artemis_push_sessions", "Open push sessions (WebSockets of Java and Rust clients).", labels=("kind",)
    )
    yield _labelled(is_open, [(kind, sessions.count(kind)) for kind in KINDS])
    for name, text, labels, values in (
        ("sessions_opened", "Push sessions accepted.", ("kind",), [(kind, sessions.opened[kind]) for kind in KINDS]),
        ("messages", "Messages sent to push sessions.", ("kind",), [(kind, sessions.sent[kind]) for kind in KINDS]),
        ("closes", "Push sessions ended, by reason.", ("kind", "reason"), sessions.closed.items()),
        ("refused", "Push WebSocket handshakes refused.", ("kind", "reason"), sessions.refused.items()),
        ("reloads", "Reload messages sent to push sessions, by cause.", ("cause",), sessions.reloads.items()),
        ("heartbeats", "Heartbeats over WebSocket, by outcome.", ("outcome",), sessions.heartbeats.items()),
    ):
        yield _labelled(CounterMetricFamily(f"artemis_push_{name}", text, labels=labels), values)


def _sockets(sockets: OpenSockets) -> Iterator[Metric]:
    is_open = GaugeMetricFamily("artemis_sockets", "Open WebSockets by kind.", labels=("kind",))
    yield _labelled(is_open, sockets.open.items())
    refused = "WebSockets refused because of sockets_max."
    yield from _counters(
        ("artemis_sockets_refused", refused, sum(sockets.limit.reached.values())),
        ("artemis_sockets_stalled", "WebSockets closed because their client did not read.", sockets.stalled),
    )


def _watches(watches: WatchService) -> Iterator[Metric]:
    lag = "Revisions that the slowest watch is behind."
    yield from _gauges(("artemis_watch_lag_revisions", lag, watches.lag_revisions))
    counters = watches.counters
    for name, text, by_kind in (
        ("batches", "Watch responses and messages with changes.", counters.batches),
        ("changes", "Changes sent to watches.", counters.changes),
        ("bookmarks", "Watch responses and messages without changes.", counters.bookmarks),
    ):
        yield _labelled(CounterMetricFamily(f"artemis_watch_{name}", text, labels=("kind",)), by_kind.items())
    compacted = "Watches that started at a compacted revision."
    yield from _counters(
        ("artemis_watch_compacted", compacted, counters.compacted),
        ("artemis_watch_resyncs", "Watches that fell behind the oldest retained change.", counters.resyncs),
    )
