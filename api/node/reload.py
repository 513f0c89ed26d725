"""Applies changed settings and certificates to a running node.

SIGHUP is deferred during start-up and ignored during shutdown. A reload that changes ``advertise`` or ``tls_members``
to something that the certificate does not cover is rejected as a whole.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Collection, Iterator

from artemis.api.config.rules import read_private, read_secrets
from artemis.api.config.settings import Config
from artemis.api.config.sources import LiveSettings, ReloadResult
from artemis.api.config.table import ConfigError
from artemis.api.config.tls import read_check_cas, tls_policy
from artemis.api.http.application import Application
from artemis.api.jobs.checks.process import ProbingProcess
from artemis.api.jobs.cluster_settings import reset_dropped
from artemis.api.node.workers.pool import WorkerPool
from artemis.api.protocols.common.deployment import of_config
from artemis.api.server import logs
from artemis.api.service.access.audit import AuditLog
from artemis.api.service.findings import HealthFinding, expiry_findings
from artemis.cluster.upgrade_hold import too_late
from artemis.consensus.node import ConsensusNode, MemberMeta
from artemis.consensus.tls.certificates import Certificates
from artemis.consensus.transport.tls import LinkTls
from artemis.model import Member

logger = logging.getLogger(__name__)

CERTIFICATE_POLL_S = 60.0
SECRET_POLL_S = 10.0


class Reloader:
    """Handles SIGHUP, the reload route and the polling of certificate and secret files, one reload at a time."""

    def __init__(self, live: LiveSettings, certificates: Certificates | None, audit: AuditLog | None) -> None:
        self._live = live
        self._audit = audit
        self._hangup = asyncio.Event()
        self._certificates = certificates
        self.link_tls = None if certificates is None else LinkTls(certificates, live.config.tls.members)
        self.deployment = of_config(live.config)
        self.deployment.reload = self.reload
        self.deployment.certificates = certificates
        self.probing = ProbingProcess(on_first_use=self.deployment.children.append)
        self._check_cas = read_check_cas(live.config)
        self.probing.configure(live.config.http.checks.networks, self._check_cas)
        self.deployment.probe = self.probing.probe
        self._secret_error: str | None = None
        self._attached = asyncio.Event()
        self._lock = asyncio.Lock()

    def attach(self, node: ConsensusNode, app: Application, workers: WorkerPool | None) -> None:
        """Provide the components to reconfigure, once they exist. Earlier reloads wait for this."""
        self._node = node
        self._app = app
        self._workers = workers
        self.deployment.job_findings.append(self._findings)
        self._warn_of_late_hold()
        self._attached.set()

    async def reload(self) -> ReloadResult:
        """Read all sources and apply the changes. Raises ``ConfigError``, and applies none, if any is invalid."""
        await self._attached.wait()
        if self._audit is not None:
            self._audit.reopen()  # first, so that invalid settings do not prevent it
        async with self._lock:
            certificates = self._certificates
            contexts = certificates and certificates.current
            former_settings = self._live.cluster_settings
            result = await asyncio.to_thread(self._live.reload, self._reload_files)
            config = self._live.config
            self.probing.configure(config.http.checks.networks, self._check_cas)
            if certificates is not None:
                replaced = certificates.current is not contexts
                result = result._replace(certificates=replaced, error=certificates.error)
            if result.changed:
                self._apply(config, result.changed)
            if self._node.rotation_laggards():  # a reload revokes the previous secret at once
                self._node.reconnect(self._live.secrets)
            await self._update_workers()
            staying = await reset_dropped(self._node, former_settings.keys() - self._live.cluster_settings.keys())
        result = result._replace(changed=[key for key in result.changed if key not in staying])
        for warning in staying.values():
            logger.warning("%s", warning)
        if result.changed:
            logger.info("applied changed settings: %s", ", ".join(result.changed))
        if result.waiting:
            logger.warning("these changed settings need a restart: %s", ", ".join(result.waiting))
        warnings = filter(None, [self._warn_of_late_hold(), *staying.values()])
        return result._replace(warning=". ".join(warnings) or None, staying=tuple(staying.items()))

    def _warn_of_late_hold(self) -> str | None:
        """Log and return a warning if this node's data has a newer format than ``upgrade_hold`` allows."""
        warning = too_late(self._live.config.held_format, self._node.status().stored_format)
        if warning is not None:
            logger.warning(warning)
        return warning

    def on_hangup(self) -> None:
        """Request a reload. All signals that arrive before the reload begins are coalesced into one."""
        self._hangup.set()

    async def serve_hangups(self) -> None:
        """Reload after each ``on_hangup`` and log the outcome, until cancelled."""
        while True:
            await self._hangup.wait()
            self._hangup.clear()
            logger.info("SIGHUP: reloading settings and certificate files")
            await _log_failure(self.reload())

    async def watch_certificates(self) -> None:
        """Poll the certificate files for changes, until cancelled."""
        while self._certificates is not None:
            await asyncio.sleep(CERTIFICATE_POLL_S)
            async with self._lock:
                await _log_failure(asyncio.to_thread(self._reload_certificates, self._live.config))
                await self._update_workers()

    async def watch_secrets(self) -> None:
        """Poll the secret files for changes, until cancelled."""
        await self._attached.wait()
        while True:
            await asyncio.sleep(SECRET_POLL_S)
            async with self._lock:
                if self._live.config.secret_file:
                    await _log_failure(self._rotate_secrets())

    async def _rotate_secrets(self) -> None:
        """Start a rotation if the secret files have changed. Unusable files leave the current secrets in effect."""
        try:
            secrets = await asyncio.to_thread(read_secrets, self._live.config)
        except ConfigError as exc:
            if str(exc) != self._secret_error:
                logger.error("the secret is unchanged: %s", exc)
            self._secret_error = str(exc)
            return
        self._secret_error = None
        if secrets != self._live.secrets:
            logger.info("secret_file has changed; the previous secret stays valid until all members use the new one")
            self._live.secrets = secrets
            self._node.rotate_secrets(secrets)

    def has_unusable_certificate(self) -> bool:
        """Whether the certificate certainly keeps clients from connecting."""
        return any(finding.severity == "critical" for finding in self.certificate_findings())

    def certificate_findings(self) -> Iterator[HealthFinding]:
        """Yield the problems of the certificate in use, and of the files that are to replace it."""
        certificates, config = self._certificates, self._live.config
        if certificates is None:
            return
        yield from expiry_findings(config.node_id, certificates.current.not_after - time.time())
        if certificates.error is not None:
            text = f"it has rejected its TLS files, which a restart would use or fail on: {certificates.error}"
            yield HealthFinding("certificate-rejected", "warning", text, config.node_id)
        if certificates.lacks_host:
            text = f"its certificate does not name the advertised host {certificates.policy.host}"
            # Any other address may be that of a proxy, which has a certificate of its own.
            if config.advertise.address == config.listen.lower():
                yield HealthFinding("certificate-name", "critical", f"{text}, so clients reject it", config.node_id)
            else:
                text += ", which works only if a proxy there ends TLS"
                yield HealthFinding("certificate-proxy", "warning", text, config.node_id)

    def _findings(self) -> Iterator[HealthFinding]:
        yield from self.certificate_findings()
        for text in self._secret_warnings():
            yield HealthFinding("secret", "warning", text, self._live.config.node_id)

    def _secret_warnings(self) -> list[str]:
        warnings = [] if self._secret_error is None else [f"the next start would fail: {self._secret_error}"]
        if laggards := self._node.rotation_laggards():
            warnings.append(f"the previous secret is still accepted, until {', '.join(laggards)} can use the new one")
        return warnings

    async def _update_workers(self) -> None:
        if self._workers is not None:
            await self._workers.use(self._live.config)

    def _reload_files(self, config: Config) -> None:
        """Read the certificate files that ``config`` names. Raises ``ConfigError``."""
        check_cas = read_check_cas(config)
        self._reload_certificates(config)
        self._check_cas = check_cas

    def _reload_certificates(self, config: Config) -> None:
        """Raises ``ConfigError`` if ``config`` changes how the certificate is used and that cannot be applied."""
        if self._certificates is None or config.tls.key_file is None:
            return
        policy = tls_policy(config)
        try:
            read_private("tls_key_file", config.tls.key_file)  # check the file mode, as the next start will
        except ConfigError as exc:
            self._certificates.reject(str(exc))
        else:
            self._certificates.reload(policy)
        if self._certificates.policy != policy:
            raise ConfigError(self._certificates.error)

    def _apply(self, config: Config, changed: Collection[str]) -> None:
        logs.configure(config.log_level, config.log_format)
        if self.link_tls is not None:
            self.link_tls.mode = config.tls.members
        if "secret_file" in changed or "tls_members" in changed:
            self._node.reconnect(self._live.secrets)
        if "upgrade_hold" in changed:
            self._node.set_upgrade_hold(config.held_format)
        self._node.announce_later(member_info(config), member_meta(config), self._live.cluster_settings)
        self._app.use(config.http)
        previous_weaknesses = set(self.deployment.weaknesses)
        self.deployment.become(of_config(config))
        for weakness in self.deployment.weaknesses:
            if weakness not in previous_weaknesses:
                logger.warning("insecure: %s", weakness)


async def _log_failure(reload: Awaitable[object]) -> None:
    """Await a background reload, and log its exception instead of raising it, so that the calling loop continues."""
    (outcome,) = await asyncio.gather(reload, return_exceptions=True)
    if isinstance(outcome, ConfigError):
        logger.error("the settings are unchanged: %s", outcome)
    elif isinstance(outcome, BaseException):
        logger.error("the reload failed", exc_info=outcome)


def member_info(config: Config) -> Member:
    """Return the description of this member that is published to peers and clients."""
    return Member(
        node_id=config.node_id,
        url=str(config.advertise),  # msgspec cannot encode a subclass of str
        region_id=config.http.region_id,
        zone_id=config.http.zone_id,
    )


def member_meta(config: Config) -> MemberMeta:
    """Return the metadata of this member as a Consul node."""
    return tuple(sorted(config.http.consul_node_meta.items()))
