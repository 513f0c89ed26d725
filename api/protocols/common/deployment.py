"""Settings and location of a node, for ``status/config.json`` and ``status/deployment.json``."""

from __future__ import annotations

import re
import socket
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from urllib.parse import urlsplit

from artemis.api.common.checks.targets import CheckTarget
from artemis.api.config.addresses import DEFAULT_CLUSTER_NAME
from artemis.api.config.rules import weaknesses
from artemis.api.config.settings import Config, HttpSettings
from artemis.api.config.sources import ReloadResult
from artemis.api.config.table import flatten, format_value
from artemis.api.http.dependencies import Dependencies
from artemis.api.jobs.supervisor import ChildState
from artemis.api.protocols.common.watchers import Listener
from artemis.api.service.access.admin.findings import token_findings
from artemis.api.service.checks.results import ProbeResult
from artemis.api.service.findings import HealthFinding
from artemis.api.service.regions.links import Links
from artemis.consensus.queries import MemberQueries
from artemis.consensus.tls.certificates import Certificates

XDS_HEADER = "x-artemis-xds"
"""In the responses of ``/readyz``: ``on`` if the node has an xDS process, otherwise ``off``."""
HIDDEN = "(hidden)"
_SECRET = re.compile(r"secret|password|token|key")

SOURCES: Mapping[str, int] = {"flags": 1, "environment": 2, "file": 3, "defaults": 4}
"""The sources of settings by priority, numbered as on the Java server: the lower number wins."""


@dataclass(slots=True)
class Deployment:
    """The location and the settings of a node."""

    location: Mapping[str, str | int | None]
    """Where the node runs, with the field names of the Java server: ``appId``, ``ip``, …."""
    properties: Mapping[str, str]
    """Every setting by name, as a string. Secrets are hidden."""
    weaknesses: Sequence[str] = ()
    """Warnings about insecure settings."""
    children: list[ChildState] = field(default_factory=list)
    job_findings: list[Callable[[], Iterable[HealthFinding]]] = field(default_factory=list)
    """For each background job, a function that returns its current problems that need an operator's attention."""

    certificates: Certificates | None = None
    """The TLS files that this process serves clients with."""

    reload: Callable[[], Awaitable[ReloadResult]] | None = None
    """Reads the settings again. Raises ``ConfigError``."""
    probe: Callable[[CheckTarget], Awaitable[ProbeResult]] | None = None
    """Probes the target of a health check once from this node, and changes nothing. Raises ``Unavailable``."""
    links: Links | None = None
    """The background job that imports services from other regions."""
    xds_watchers: Callable[[str], Awaitable[tuple[int, list[Listener]]]] | None = None
    """Counts and lists the xDS streams that subscribe to a service."""
    member_queries: MemberQueries | None = None
    """Sends queries to the other members. Set only in the process that runs Raft, not in HTTP workers."""

    @property
    def cluster_name(self) -> str:
        return self.properties.get("cluster_name", DEFAULT_CLUSTER_NAME)

    @property
    def dns_resolves_hosts(self) -> bool:
        """The setting ``dns_resolve_hosts``. HTTP workers know it only from ``properties``."""
        return self.properties.get("dns_resolve_hosts") == "true"

    def properties_in_effect(self, cluster_settings: Mapping[str, int]) -> dict[str, str]:
        """Return ``properties``, with the values that the cluster has stored in place of this node's."""
        stored = {key: _shown(key, value) for key, value in cluster_settings.items() if key in self.properties}
        return {**self.properties, **stored}

    def findings(self, deps: Dependencies, *, services: bool = True) -> list[HealthFinding]:
        """Return all problems known to this node that need an operator's attention.

        ``services``: also report services that have lost all their instances, and teams that near their share.
        """
        node_id = deps.node.status().node_id
        found = list(deps.layer.reports.findings(services=services))
        for child in self.children:
            for text in filter(None, (child.warning, child.recent_failure())):
                found.append(HealthFinding("child-process", "warning", text, node_id))
        found += token_findings(deps.layer.tokens.expiries(), deps.layer.clock.now_ms())
        found += self.collect_job_findings()
        found += [HealthFinding("insecure", "warning", f"insecure: {each}", node_id) for each in self.weaknesses]
        return found

    def collect_job_findings(self) -> list[HealthFinding]:
        """Return the findings of background jobs, such as failing backups."""
        return [finding for current in self.job_findings for finding in current()]

    def become(self, other: Deployment) -> None:
        """Copy the fields that depend on settings from ``other``, after a reload."""
        self.location, self.properties, self.weaknesses = other.location, other.properties, other.weaknesses


def of_config(config: Config) -> Deployment:
    """Describe a node that runs with ``config``."""
    url = urlsplit(config.advertise)
    properties = {key: _shown(key, value) for key, value in flatten(config).items()}
    location = {
        "appId": config.cluster_name,
        "ip": url.hostname,
        "path": url.path or None,
        "port": url.port or (443 if url.scheme == "https" else 80),
        "protocol": url.scheme,
    }
    return _deployment(location, properties, config.http, weaknesses(config))


def _shown(key: str, value: object) -> str:
    return HIDDEN if _SECRET.search(key) else format_value(value)


def of_http_settings(node_id: str, given: HttpSettings) -> Deployment:
    """Describe an application that runs without a configured process, as in tests."""
    location = {"appId": None, "ip": None, "path": None, "port": 0, "protocol": "http"}
    return _deployment(location, {"node_id": node_id}, given, ())


def _deployment(
    location: Mapping[str, str | int | None], properties: Mapping[str, str], given: HttpSettings, weak: Sequence[str]
) -> Deployment:
    region_id, zone_id = given.region_id, given.zone_id
    own = {"machineName": socket.gethostname(), "regionId": region_id or None, "zoneId": zone_id or None}
    # Scripts for the Java and Rust servers expect these names.
    return Deployment({**location, **own}, {**properties, "region_id": region_id, "zone_id": zone_id}, weak)
