"""Assembles an ``artemis-node`` process: binds the sockets, then runs the node and its servers in one event loop."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import faulthandler
import logging
import os
import resource
import socket
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from random import Random

import msgspec
import uvloop
from prometheus_client import CollectorRegistry
from starlette.types import ASGIApp

from artemis.access.tokens import Token
from artemis.api.common.endpoints import address_of
from artemis.api.config.addresses import Address
from artemis.api.config.machine import RESERVED_FILES, this_machine
from artemis.api.config.permissions import write_failure
from artemis.api.config.rules import port_mapping_warning, secret_warnings, weaknesses, xds_addresses
from artemis.api.config.settings import Config
from artemis.api.config.sources import LiveSettings
from artemis.api.config.tls import check_import_certificate, config_error, load_certificates
from artemis.api.jobs.backups import BackupSchedule
from artemis.api.jobs.capacity import CapacityJob
from artemis.api.jobs.checks.job import CheckJob
from artemis.api.jobs.cluster_settings import SettingsJob
from artemis.api.jobs.imports.job import ImportJob
from artemis.api.jobs.imports.transport import connector
from artemis.api.jobs.protection_log import ProtectionLog
from artemis.api.load.limits import ResourceLimits
from artemis.api.load.meter import StallLog
from artemis.api.node.app import create_app, wall_clock_ms
from artemis.api.node.metrics import (
    CallbackCollector,
    EventLoopMetrics,
    backup_metrics,
    certificate_metrics,
    check_metrics,
    child_process_metrics,
    dns_metrics,
    handshake_metrics,
    history_metrics,
    import_metrics,
    link_metrics,
    log_metrics,
    stderr_metrics,
    worker_metrics,
    xds_metrics,
)
from artemis.api.node.reload import Reloader, member_info, member_meta
from artemis.api.node.service_status import ServiceStatus
from artemis.api.node.workers.pool import WorkerPool
from artemis.api.protocols.common.targets import SkippedInstances
from artemis.api.protocols.dns.consul_names import ConsulNames
from artemis.api.protocols.dns.process import DnsProcess, DnsSockets
from artemis.api.protocols.xds.messages import Port
from artemis.api.protocols.xds.process import XdsProcess
from artemis.api.server import logs, stderr, systemd
from artemis.api.server.interpreter import GrowthCollector, tune_interpreter
from artemis.api.server.lifecycle import EXIT_FATAL, EXIT_REMOVED, ListeningSocket, Parts, StartError, serve
from artemis.api.service.access.admin.findings import issuer_findings
from artemis.api.service.access.audit import AuditLog
from artemis.api.service.access.auth import OWN_FILE, Authorizer, own_token
from artemis.api.service.discovery.filters import DiscoveryFilters, installed
from artemis.api.service.findings import HealthFinding
from artemis.api.service.history.disk import make_room
from artemis.api.service.history.recorder import Recorder
from artemis.api.service.history.store import Store
from artemis.consensus.node import ConsensusNode, NodeConfig
from artemis.consensus.settings import StartPolicy, Timing
from artemis.consensus.storage.disk import FileDisk
from artemis.consensus.storage.recovery import recovery_bytes
from artemis.consensus.tls.certificates import Certificates
from artemis.consensus.transport.tls import LinkTls
from artemis.errors import InvalidInput

logger = logging.getLogger(__name__)


def bind(address: Address, key: str, kind: socket.SocketKind = socket.SOCK_STREAM) -> socket.socket:
    """Return a socket that is bound but not yet listening. Raises ``StartError``, which names the setting ``key``."""
    try:
        found = socket.getaddrinfo(address.host, address.port, type=kind, flags=socket.AI_PASSIVE)
        family, _, protocol, _, where = found[0]
        bound = socket.socket(family, kind, protocol)
        try:
            if kind is socket.SOCK_STREAM:  # for UDP, SO_REUSEADDR would let two processes share the address
                bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            bound.bind(where)
        except OSError:
            bound.close()
            raise
    except OSError as exc:
        raise StartError(f"{key} = {address}: cannot listen there: {exc.strerror or exc}") from exc
    bound.setblocking(False)
    return bound


def run_node(live: LiveSettings, *, rejoin: bool = False) -> int:
    """Run until the node stops and return the exit code. Raises ``ConfigError`` or ``StartError``."""
    config = live.config
    certificates = load_certificates(config)
    check_import_certificate(config)
    listeners = [ListeningSocket(bind(config.listen, "listen"), certificates)]
    if config.http.plain_listen is not None:
        listeners.append(ListeningSocket(bind(config.http.plain_listen, "plain_listen")))
    if config.http.probe_listen is not None:
        listeners.append(ListeningSocket(bind(config.http.probe_listen, "probe_listen")))
    raft_socket = None if config.raft_listen is None else bind(config.raft_listen, "raft_listen")
    dns_sockets = None if config.dns.listen is None else _bind_dns(config.dns.listen)
    xds_ports = [_check_xds_address(key, address) for key, address in xds_addresses(config).items()]
    _create_data_dir(config.data_dir)
    logs.configure(config.log_level, config.log_format)
    _make_room_for_log(config)
    if warning := port_mapping_warning(config):
        logger.warning("%s", warning)
    for weakness in weaknesses(config):
        logger.warning("insecure: %s", weakness)
    for problem in (*secret_warnings(config, live.secrets), *(certificates.problems() if certificates else ())):
        logger.warning("%s", problem)
    config = _fit_to_file_limit(config)
    audit = _open_audit_log(config)
    reloader = Reloader(live, certificates, audit)
    node_config = _node_config(config, live, reloader.link_tls, raft_socket, rejoin=rejoin)
    parts = _parts(config, listeners, node_config, dns_sockets, xds_ports, audit, reloader)
    tune_interpreter()
    faulthandler.enable()  # logs a traceback when systemd's watchdog aborts a hung process
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        try:
            code = runner.run(serve(parts))
        finally:
            if audit is not None:
                audit.close()
        if code in (EXIT_FATAL, EXIT_REMOVED):
            # A hung disk may block a thread forever, and a normal exit would wait for that thread.
            stderr.drain()
            os._exit(code)
    return code


def _bind_dns(address: Address) -> DnsSockets:
    """Bind the UDP and TCP sockets for DNS. Raises ``StartError``."""
    sockets = DnsSockets(bind(address, "dns_listen", socket.SOCK_DGRAM), bind(address, "dns_listen"))
    try:
        sockets.tcp.listen()
    except OSError as exc:
        raise StartError(f"dns_listen = {address}: cannot listen there: {exc.strerror}") from exc
    return sockets


def _check_xds_address(key: str, address: Address) -> Port:
    """Resolve an xDS address, and check that the xDS process will be able to bind it. Raises ``StartError``."""
    with bind(address, key) as bound:
        return Port(key, address_of(bound.getsockname()[0], address.port))


def _node_config(
    config: Config,
    live: LiveSettings,
    tls: LinkTls | None,
    raft_socket: socket.socket | None,
    *,
    rejoin: bool,
) -> NodeConfig:
    return NodeConfig(
        node_id=config.node_id,
        peers={name: (address.host, address.port) for name, address in config.peers.items()},
        raft_socket=raft_socket,
        data_dir=config.data_dir,
        cluster=config.cluster_name,
        secrets=live.secrets,
        tls=tls,
        policy=StartPolicy(bootstrap=config.bootstrap, auto_rejoin=config.auto_rejoin, rejoin=rejoin),
        member=member_info(config),
        timing=Timing(
            heartbeat_ms=config.heartbeat_ms,
            election_timeout_ms_min=config.election_timeout_ms,
            election_timeout_ms_max=2 * config.election_timeout_ms,
            promotion_ms=None if config.read_replica else Timing().promotion_ms,
        ),
        meta=member_meta(config),
        cluster_settings=live.cluster_settings,
        upgrade_hold=config.held_format,
    )


def _open_audit_log(config: Config) -> AuditLog | None:
    if (path := config.audit.file) is None:
        return None
    try:
        return AuditLog(config.audit, config.node_id, wall_clock_ms)
    except OSError as exc:
        raise StartError(f"audit_file = {path}: {write_failure(path, exc, is_directory=False)}") from exc


def _own_token(config: Config) -> Token:
    try:
        token = own_token(config.data_dir, config.node_id)
        # Keep the token file open for good. If data_dir is deleted, the operator can then still read the token through
        # /proc, and use it to download a backup.
        os.open(config.data_dir / OWN_FILE, os.O_RDONLY)
        return token
    except OSError as exc:
        raise _start_error(config, exc) from exc


def _start_background_jobs(
    config: Config,
    node: ConsensusNode,
    reloader: Reloader,
    certificates: Certificates | None,
    metrics: CollectorRegistry,
) -> Iterator[asyncio.Future[None]]:
    """Start the polls of files, backups, health checks and imports, and register the collectors of the process."""
    metrics.register(CallbackCollector(link_metrics, node.transport_counters))
    metrics.register(CallbackCollector(log_metrics, node.journal_syncs, node.commits, node.disk_bytes))
    metrics.register(CallbackCollector(certificate_metrics, certificates))
    metrics.register(CallbackCollector(child_process_metrics, reloader.deployment.children))
    yield asyncio.ensure_future(reloader.watch_certificates())
    yield asyncio.ensure_future(reloader.watch_secrets())
    settings = SettingsJob(node)
    reloader.deployment.job_findings.append(settings.findings)
    yield asyncio.ensure_future(settings.run())
    backups = None
    if config.backup.dir is not None:
        backups = BackupSchedule(node, config.backup, config.backup.dir, config.cluster_name, wall_clock_ms)
        reloader.deployment.job_findings.append(
            lambda: [HealthFinding("backup", "warning", text, config.node_id) for text in backups.warnings()]
        )
        yield asyncio.ensure_future(backups.run())
    metrics.register(CallbackCollector(backup_metrics, backups))
    checks = CheckJob(node, reloader.probing)
    metrics.register(CallbackCollector(check_metrics, node, checks))
    yield asyncio.ensure_future(reloader.probing.run())
    yield asyncio.ensure_future(checks.run())
    imports = ImportJob(node, connector(config.imports), wall_clock_ms, Random(), insecure=config.insecure)
    reloader.deployment.links = imports
    metrics.register(CallbackCollector(import_metrics, node, imports, wall_clock_ms))
    yield asyncio.ensure_future(imports.run())


async def _start_node(
    config: Config,
    node_config: NodeConfig,
    on_recovered: Callable[[ConsensusNode], None],
    on_fatal: Callable[[str], None],
) -> ConsensusNode:
    try:
        return await ConsensusNode.start(node_config, on_fatal=on_fatal, on_recovered=on_recovered)
    except InvalidInput as exc:
        raise config_error(config, exc) from exc
    except OSError as exc:
        raise _start_error(config, exc) from exc


def _parts(
    config: Config,
    listeners: Sequence[ListeningSocket],
    node_config: NodeConfig,
    dns_sockets: DnsSockets | None,
    xds_ports: Sequence[Port],
    audit: AuditLog | None,
    reloader: Reloader,
) -> Parts[ConsensusNode]:
    """Return the callbacks with which ``serve`` starts the node and builds the application."""
    workers = WorkerPool(config, listeners, reloader.deployment, audit) if config.readers else None
    loop_metrics, metrics = EventLoopMetrics(StallLog(logger)), CollectorRegistry()
    process_metrics = CollectorRegistry() if workers else metrics
    process_metrics.register(loop_metrics)
    process_metrics.register(CallbackCollector(stderr_metrics, reloader.deployment.children))
    process_metrics.register(CallbackCollector(handshake_metrics, listeners[0].certificates))
    # Keeps the tasks alive, because the event loop holds only weak references. They are cancelled when the loop closes.
    tasks: list[asyncio.Future[None]] = []
    recorder: Recorder | None = None

    def start_recording(node: ConsensusNode) -> None:
        nonlocal recorder
        store = Store(config.data_dir, config.history_bytes, node.has_journal_failed) if config.history_bytes else None
        recorder = Recorder(node, wall_clock_ms, store)
        reloader.deployment.job_findings.append(partial(_history_findings, recorder, config.node_id))
        metrics.register(CallbackCollector(history_metrics, recorder))
        tasks.append(asyncio.ensure_future(recorder.run()))

    async def drain() -> None:
        if workers is not None:
            await workers.stop()
        if recorder is not None:
            await recorder.flush()

    def make_app(node: ConsensusNode) -> ASGIApp:
        logger.info("node %s has loaded its data and serves %s", config.node_id, config.advertise)
        limits = config.connections_max, config.http.sockets_max, config.http.held_bytes_max
        logger.info("limits: connections_max = %d, sockets_max = %d, held_bytes_max = %d", *limits)
        tasks.extend(_start_background_jobs(config, node, reloader, listeners[0].certificates, metrics))
        GrowthCollector().start()
        ProtectionLog(node)
        skipped, filters, token = SkippedInstances(), installed(), _own_token(config)
        authorizer = Authorizer(node, config.http.access, wall_clock_ms, own=token, audit=audit)
        if dns_sockets is not None:
            consul = ConsulNames(node, lambda: authorizer.mode == "enforce") if config.http.consul else None
            dns = DnsProcess(node, skipped, dns_sockets, config.dns, config.http, DiscoveryFilters(filters), consul)
            reloader.deployment.children.append(dns.child)
            metrics.register(CallbackCollector(dns_metrics, dns))
            tasks.append(asyncio.ensure_future(dns.run()))
        reloader.deployment.member_queries = node.queries
        app = create_app(
            node,
            config.http,
            now_ms=wall_clock_ms,
            metrics=metrics,
            deployment=reloader.deployment,
            skipped=skipped,
            filters=filters,
            authorizer=authorizer,
            process_metrics=process_metrics,
            processes=workers,
            recorder=recorder,
            lines_bytes_max=this_machine().lines_bytes_max(readers=config.readers),
        )
        metrics.register(CallbackCollector(worker_metrics, workers.children if workers else (), app.resources))
        if xds_ports:
            xds = XdsProcess(app.state.deps, app.state.views, xds_ports, listeners[0].certificates)
            reloader.deployment.children.append(xds.child)
            reloader.deployment.job_findings.append(xds.findings)
            reloader.deployment.xds_watchers = xds.list_watchers
            metrics.register(CallbackCollector(xds_metrics, xds))
            tasks.append(asyncio.ensure_future(xds.run()))
        refresher = app.state.deps.layer.key_refresher
        reloader.deployment.job_findings.append(lambda: issuer_findings(refresher.failures(), config.node_id))
        tasks.append(asyncio.ensure_future(refresher.run()))
        tasks.append(_start_capacity_job(node, app.resources, reloader, metrics))
        if workers is not None:
            workers.start(node, token, skipped)
            tasks.append(asyncio.ensure_future(app.state.deps.layer.credentials.run()))
        reloader.attach(node, app, workers)
        return app

    return Parts(
        listeners=() if workers else listeners,
        start_node=partial(_start_node, config, node_config, start_recording),
        make_app=make_app,
        on_stall=loop_metrics.observe_stall,
        on_lag=loop_metrics.observe_lag,
        connections_max=config.connections_max,
        keep_alive_s=config.keep_alive_s,
        shutdown_timeout_s=config.shutdown_timeout_s,
        in_terminal=sys.stderr.isatty(),
        reload=reloader.on_hangup,
        report=partial(_while_serving, reloader, config.http.request_timeout_ms),
        stopping=workers.stopping if workers else asyncio.Event(),
        drain=drain,
        on_wake=ConsensusNode.on_peer_message,
    )


def _history_findings(recorder: Recorder, node_id: str) -> list[HealthFinding]:
    return [HealthFinding("history", "warning", text, node_id) for text in recorder.problems()]


def _start_capacity_job(
    node: ConsensusNode, resources: ResourceLimits, reloader: Reloader, metrics: CollectorRegistry
) -> asyncio.Future[None]:
    job = CapacityJob(
        node,
        resources,
        reloader.deployment.children,
        Random(),
        has_unusable_certificate=reloader.has_unusable_certificate,
    )
    reloader.deployment.job_findings.append(lambda: job.findings)
    metrics.register(CallbackCollector(job.metrics))
    return asyncio.ensure_future(job.run())


async def _while_serving(reloader: Reloader, request_timeout_ms: int, node: ConsensusNode) -> None:
    """Run the jobs that must end as soon as shutdown begins."""
    jobs = [reloader.serve_hangups()]
    if address := os.environ.get("NOTIFY_SOCKET"):
        status = ServiceStatus(node, reloader.deployment.children, request_timeout_ms)
        jobs.append(systemd.report(address, status.text))
    await asyncio.gather(*jobs)


def _create_data_dir(path: Path) -> None:
    """Create the directory, private because it holds all metadata. An existing one keeps its mode."""
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
    except FileExistsError as exc:
        raise StartError(f"data_dir = {path}: is not a directory") from exc
    except OSError as exc:
        reason = write_failure(path, exc, is_directory=True)
        raise StartError(f"data_dir = {path}: cannot be created: {reason}") from exc


def _make_room_for_log(config: Config) -> None:
    """Delete the history if the log cannot be opened beside it."""
    if not config.history_bytes:
        return
    disk = FileDisk(config.data_dir)
    with contextlib.suppress(OSError):  # the start then fails too, and explains why
        disk.lock()  # otherwise a second process could delete the history of a running member
        try:
            for path in make_room(config.data_dir, recovery_bytes(config.data_dir)):
                logger.warning("deleted %s, because the disk of data_dir is nearly full", path.name)
        finally:
            disk.unlock()


def _start_error(config: Config, exc: OSError) -> StartError:
    """Explain an ``OSError`` at start in terms of the setting to fix: ``raft_listen`` or ``data_dir``."""
    reason = write_failure(config.data_dir, exc, is_directory=True)
    if exc.errno == errno.EADDRINUSE:
        return StartError(f"raft_listen = {config.raft_listen}: cannot listen there: {reason}")
    if exc.errno in (errno.ENOSPC, errno.EDQUOT):
        reason += "; make room for 64 MiB there, and delete nothing in it"
    file = Path(str(exc.filename)).name if exc.filename is not None else ""
    named = "" if file in ("", config.data_dir.name) else f"{file}: "
    return StartError(f"data_dir = {config.data_dir}: {named}{reason}")


def _fit_to_file_limit(config: Config) -> Config:
    """Raise the limit of open files, usually 1,024, to fit ``connections_max``.

    If the hard limit is too low, lower ``connections_max`` instead, so that clients cannot starve the journal and the
    peers of file descriptors. The file limit applies per process, so each worker adds room for connections.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = config.connections_max + RESERVED_FILES
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return config
    limit = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    connections_max = (limit - RESERVED_FILES) * max(1, config.readers)
    if connections_max >= config.connections_max:
        return config
    if connections_max < 1:
        raise StartError(
            f"the limit of open files is {limit}; more than {RESERVED_FILES} are needed, and one for each of"
            f" connections_max = {config.connections_max}: raise it (ulimit -n, LimitNOFILE= of systemd)"
        )
    logger.warning(
        "connections_max is %d and not %d, because the limit of open files is %d: raise that (ulimit -n, LimitNOFILE="
        " of systemd)",
        connections_max,
        config.connections_max,
        limit,
    )
    http = msgspec.structs.replace(config.http, sockets_max=min(config.http.sockets_max, connections_max * 4 // 5))
    return msgspec.structs.replace(config, connections_max=connections_max, http=http)
