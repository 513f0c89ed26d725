"""All settings of a node, each declared once with its name, type, range, description and default.

A field's name is the TOML key; with dashes it is the flag, and in capitals after ``ARTEMIS_`` the environment variable.
The string in its annotation appears in ``--help`` and ``docs/reference/settings.md``. To add a setting, add a field.
Rules that involve several settings are in ``config/rules.py``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Literal

from msgspec import Meta, Struct

from artemis.api.config.addresses import DEFAULT_CLUSTER_NAME, NAME, NAME_RULE, Address, IpAddress, IpNetwork, Url
from artemis.api.config.rate_limits import DEFAULT_LIMITS, LIMIT_MAX, WINDOW_S
from artemis.catalog.commands import Quota
from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT, PREVIOUS_RELEASE
from artemis.consensus.settings import Timing
from artemis.consensus.tls.certificates import ClientCertificates
from artemis.coordination.model import CoordinationQuota
from artemis.keys.versions import KeyVersionSettings
from artemis.leases.protection import ProtectionSettings
from artemis.traffic.model import LogBounds

SERVICE_ID_CHARACTERS_MAX = 1_024
"""Maximum length of a subscribed service id. Sessions store these ids, so their size must be bounded."""

DEFAULT_LISTEN = Address("127.0.0.1:8080")
DAY_MS = 86_400_000
_TIMING = Timing()

Consistency = Literal["linearizable", "session", "stale"]
HELD_BYTES_MAX = 256 * 1024 * 1024
CONNECTIONS_MAX = 10_000
"""This and ``HELD_BYTES_MAX`` are the lowest defaults. ``config/machine.py`` derives higher ones."""
CONSISTENCIES: tuple[Consistency, ...] = ("linearizable", "session", "stale")

Milliseconds = Annotated[int, Meta(ge=1, le=DAY_MS)]
Ttl = Annotated[int, Meta(ge=1, le=366 * DAY_MS)]
Count = Annotated[int, Meta(ge=1, le=1_000_000)]
Bytes = Annotated[int, Meta(ge=1, le=1 << 40)]


def _format(metavar: str, allowed: str, pattern: str | None = None) -> Meta:
    """Describe a string-like type: its placeholder in ``--help``, its allowed values in words, and its pattern."""
    return Meta(pattern=pattern and rf"^(?:{pattern})\Z", extra={"metavar": metavar, "allowed": allowed})


Name = Annotated[str, _format("NAME", NAME_RULE, NAME)]
Text = Annotated[
    str,
    _format(
        "TEXT", "up to 255 printable characters, without spaces at the ends", r"(?! )[^\x00-\x1f\x7f-\xa0]{0,255}(?<! )"
    ),
]
EarlierVersion = Annotated[
    str,
    _format(
        "VERSION",
        f"{PREVIOUS_RELEASE}, or empty. If the cluster is held at an older release, first finalize its upgrade with"
        f" version {PREVIOUS_RELEASE}",
        f"|{re.escape(PREVIOUS_RELEASE)}",
    ),
]
HostPort = Annotated[Address, _format("HOST:PORT", "host:port, port 1 to 65535 (IPv6: [host]:port)")]
File = Annotated[Path, _format("PATH", "a path")]
Files = Annotated[tuple[Path, ...], _format("PATH,…", "a path, or several separated by commas")]
Peers = Annotated[
    Mapping[Name, Address],
    _format("ID=HOST:PORT,…", "id=host:port,id=host:port,… with every member, this node included"),
]
Contexts = Annotated[
    tuple[Annotated[str, Meta(pattern=r"^(?:/[A-Za-z0-9._~-]+)+\Z")], ...],
    _format("/PREFIX,…", "path prefixes such as /artemis-service, without a slash at the end, separated by commas"),
]
Origins = Annotated[
    tuple[Annotated[str, Meta(pattern=r"^(?:\*|https?://[A-Za-z0-9.:\[\]_-]+)\Z")], ...],
    _format("ORIGIN,…", "origins such as https://tools.example.com, without a path, separated by commas; * for all"),
]
HostNames = Annotated[
    tuple[Annotated[str, Meta(pattern=r"^[A-Za-z0-9._-]+\Z")], ...],
    _format("NAME,…", "host names without ports, separated by commas"),
]
RateLimits = Annotated[
    Mapping[
        Annotated[str, Meta(pattern=rf"^(?:{'|'.join(DEFAULT_LIMITS)})\Z")], Annotated[int, Meta(ge=1, le=LIMIT_MAX)]
    ],
    _format("OPERATION=N,…", f"operation=number,… with numbers from 1 to {LIMIT_MAX}"),
]
NodeMeta = Annotated[
    Mapping[Annotated[str, Meta(pattern=r"^(?!consul-)[A-Za-z0-9_-]{1,128}\Z")], Annotated[str, Meta(max_length=512)]],
    Meta(max_length=64),
    _format("KEY=VALUE,…", "up to 64 of key=value; keys have letters, digits, - and _, and do not begin with consul-"),
]
IpAddresses = Annotated[tuple[IpAddress, ...], _format("IP,…", "IP addresses separated by commas")]

IpNetworks = Annotated[
    tuple[IpNetwork, ...], _format("IP,…", "IP addresses and networks such as 10.0.0.0/8, separated by commas")
]


DomainName = Annotated[
    str,
    _format(
        "DOMAIN",
        "a domain name of up to 100 letters, digits, '-' and dots",
        r"(?=.{1,100}\Z)[A-Za-z0-9-]{1,63}(?:\.[A-Za-z0-9-]{1,63})*\.?",
    ),
]


class PushSettings(Struct, frozen=True, kw_only=True, rename="push_{}".format):
    """Settings of the WebSockets for Java and Rust clients."""

    # Java clients replace their connection after 5 minutes (``java-http.md`` 7).
    session_ms: Annotated[
        int,
        Meta(ge=1_000, le=18_000_000),
        "Maximum age of a Java client's WebSocket. Clients reconnect every 300000 ms.",
    ] = 360_000
    subscriptions_max: Annotated[Count, "Maximum number of services one WebSocket may subscribe to."] = 10_000
    # Longer than for HTTP, because these clients do not block on the response and switch nodes when it is
    # ``service-unavailable``. Shorter than their 5 s heartbeat interval.
    heartbeat_timeout_ms: Annotated[
        int,
        Meta(ge=1, le=60_000),
        "Time a WebSocket heartbeat waits for a leader before it fails with service-unavailable.",
    ] = 4_000
    message_bytes_max: Annotated[
        int,
        Meta(ge=1_024, le=1 << 20),
        "Maximum size of a message to a Java client. The client's default buffer is 8192 bytes.",
    ] = 7_680
    # A Java client looks a service up before it subscribes, and would miss a change in between.
    reload_on_subscribe: Annotated[
        bool,
        "Tell a Java client to look up a service again when it subscribes to it, so that it misses no change. The Java "
        "and Rust servers do not send this.",
    ] = True
    heartbeat_denied: Annotated[IpAddresses, "Clients that may not open a heartbeat WebSocket."] = ()
    discovery_denied: Annotated[IpAddresses, "Clients that may not open a WebSocket for changes of one service."] = ()
    discoveries_denied: Annotated[
        IpAddresses, "Clients that may not open a WebSocket for changes of all services."
    ] = ()


class TlsSettings(Struct, frozen=True, kw_only=True, rename="tls_{}".format):
    """TLS settings. All files are PEM, and are reloaded when they change."""

    cert_file: Annotated[
        File | None,
        "Certificate of this node, followed by any intermediate certificates. If set, listen accepts only TLS.",
    ] = None
    key_file: Annotated[File | None, "Unencrypted private key of the certificate, readable only by its owner."] = None
    ca_file: Annotated[
        File | None, "CAs that sign member and client certificates. If unset, the system's CAs are used."
    ] = None
    crl_file: Annotated[
        File | None,
        "Revocation lists (CRLs) of the CAs in tls_ca_file. Revoked client and member certificates are rejected.",
    ] = None
    members: Annotated[
        Literal["off", "accept", "send", "require"],
        "TLS between members. accept allows it alongside plaintext, send also uses it for outgoing connections, and"
        " require refuses plaintext. Each certificate must name the node_id of its member.",
    ] = "off"
    client_certificates: Annotated[
        ClientCertificates, "Whether clients may or must present a certificate signed by a CA in tls_ca_file."
    ] = "ignored"


class AccessSettings(Struct, frozen=True, kw_only=True, rename={"mode": "access"}):
    """The access mode, and the networks that need no token."""

    mode: Annotated[
        Literal["off", "warn", "enforce"],
        "With enforce, requests without the required permission are rejected. With warn, they are allowed, logged and "
        "counted.",
    ] = "off"
    anonymous_read: Annotated[IpNetworks, "Clients that may look up and watch services without a token."] = ()
    anonymous_register: Annotated[
        IpNetworks, "Clients that may look up, watch and register instances without a token."
    ] = ()


class CheckSettings(Struct, frozen=True, kw_only=True, rename="check_{}".format):
    """The probes of health checks."""

    networks: Annotated[
        IpNetworks,
        "Networks that health checks may probe; the same on every member. If unset, nothing is probed, and HTTP, TCP"
        " and gRPC checks are refused. Loopback must be listed separately.",
    ] = ()
    ca_file: Annotated[
        File | None, "CAs that sign the certificates of probed instances. If unset, the system's CAs are used."
    ] = None


class ImportSettings(Struct, frozen=True, kw_only=True, rename="import_{}".format):
    """How this node connects to the regions that it imports."""

    cert_file: Annotated[
        File | None, "Client certificate for exporting regions that require one. Read for each new connection."
    ] = None
    key_file: Annotated[File | None, "Unencrypted private key of import_cert_file, readable only by its owner."] = None


class AuditSettings(Struct, frozen=True, kw_only=True, rename="audit_{}".format):
    """Settings of the audit log."""

    file: Annotated[
        File | None, "Audit log file, with one JSON line per change or denied request; - for standard output."
    ] = None
    full: Annotated[
        Literal["drop", "refuse"],
        "What to do when audit lines cannot be written: drop them, or refuse changes with 503.",
    ] = "drop"


class BackupSettings(Struct, frozen=True, kw_only=True, rename="backup_{}".format):
    """Settings of scheduled backups."""

    dir: Annotated[
        File | None,
        "Directory for periodic backups; use a different disk from data_dir. If unset, this node writes none.",
    ] = None
    every_s: Annotated[int, Meta(ge=60, le=366 * 86_400), "Interval between backups."] = 21_600
    keep: Annotated[Count, "Number of backups of this node to keep. Older ones are deleted."] = 28


class HttpSettings(Struct, frozen=True, kw_only=True, rename={"region_id": "region", "zone_id": "zone"}):
    """Settings of the HTTP API."""

    region_id: Annotated[Text, "Region of this node."] = ""
    zone_id: Annotated[Text, "Zone of this node."] = ""
    any_region: Annotated[bool, "Serve requests for other regions. If false, refuse them with no-permission."] = True
    any_zone: Annotated[bool, "Serve requests for other zones. If false, refuse them with no-permission."] = True
    contexts: Annotated[
        Contexts, "Additional path prefixes for /api/…, such as the servlet context of a Java 1.x server."
    ] = ()
    allowed_origins: Annotated[
        Origins,
        "Origins whose pages may use the API and its WebSockets (CORS). Does not affect non-browser clients.",
    ] = ()
    allowed_hosts: Annotated[
        HostNames,
        "Additional host names by which browsers may reach this node. IP addresses, names without a dot, and the host"
        " of each member's advertise URL are always allowed.",
    ] = ()
    plain_listen: Annotated[
        HostPort | None,
        "Additional plaintext address for clients that do not support TLS yet. Other members are advertised to these "
        "clients with this port and http://.",
    ] = None
    probe_listen: Annotated[
        HostPort | None,
        "Address that serves only /livez, /readyz, /health and /metrics, without TLS or tokens, for Kubernetes and"
        " Prometheus.",
    ] = None
    console: Annotated[bool, "Serve the web console under /ui/."] = True
    snake_default: Annotated[
        bool,
        "Respond in snake_case under /api/… if the request does not indicate a style. If false, respond in camelCase, "
        "which clients generated from /openapi.json cannot read.",
    ] = True
    reads_default: Annotated[Consistency, "Default consistency level of reads."] = "linearizable"
    reads_without_quorum: Annotated[
        Literal["refuse", "stale"],
        "Without a quorum, whether reads that specify no consistency level are refused or return stale data.",
    ] = "refuse"
    fast_path: Annotated[
        bool, "Serve lookups, heartbeats, registrations and WebSockets without the router. Affects only speed."
    ] = True
    consul: Annotated[bool, "Serve the Consul API under /v1/."] = False
    consul_trusted_proxies: Annotated[
        IpNetworks, "Proxies whose X-Forwarded-For names the host that registers through the Consul API."
    ] = ()
    consul_remove_after_ms: Annotated[
        int,
        Meta(ge=60_000, le=366 * DAY_MS),
        "Remove a Consul service whose check has failed for this long, unless it has DeregisterCriticalServiceAfter.",
    ] = 3 * DAY_MS
    consul_node_meta: Annotated[
        NodeMeta, "Metadata of this member's node in the Consul API, for node-meta filters."
    ] = {}
    rate_limiting: Annotated[bool, "Enforce rate_limits."] = True
    rate_limits: Annotated[RateLimits, f"Maximum number of requests per client in {WINDOW_S} s, by operation."] = {}
    # Below the 2 s within which a node without a quorum must respond.
    request_timeout_ms: Annotated[Milliseconds, "Default request timeout. Slow disks or links extend it."] = 1_800
    request_timeout_ms_max: Annotated[
        Milliseconds, "Maximum request timeout, whether a client asks for it or slow disks or links extend it."
    ] = 30_000
    body_bytes_max: Annotated[
        int,
        Meta(ge=1, le=1 << 30),
        "Maximum size of a request body, before and after decompression. A single write is also limited to 1 MiB.",
    ] = 2 * 1024 * 1024
    # Bounds how long a write blocks the event loop, since each node applies it atomically. Clients rely on the default:
    # do not lower it.
    items_max: Annotated[
        Count,
        "Maximum number of instances or keys in one request. It also limits the services in one lookup, but never to"
        " fewer than 5,000.",
    ] = 5_000
    cache_bytes_max: Annotated[Bytes, "Size of the lookup response cache."] = 64 * 1024 * 1024
    held_bytes_max: Annotated[
        Bytes,
        "Memory limit for incomplete and queued requests, unread responses and watch subscriptions. Beyond it, "
        "requests get 503, and the oldest unread responses are dropped.",
    ] = HELD_BYTES_MAX
    client_percent_max: Annotated[
        int,
        Meta(ge=1, le=100),
        "Percentage of connections_max, sockets_max and held_bytes_max that one client address may use. It also "
        "sets the rate limits of all clients together: at 50, they are twice the per-client rate_limits.",
    ] = 50
    client_percent_exempt: Annotated[
        IpNetworks, "Load balancers, proxies and NAT gateways, which are exempt from the per-client limits."
    ] = ()
    sockets_max: Annotated[
        int, Meta(ge=0, le=1_000_000), "Maximum number of WebSockets. Further ones are refused with 503."
    ] = 8_000
    watch_wait_ms_max: Annotated[Milliseconds, "Maximum time a long poll may ask to wait."] = 300_000
    watch_bookmark_ms: Annotated[
        Milliseconds, "Interval between progress messages on an idle watch over a WebSocket, plus or minus 25 %."
    ] = 10_000
    change_cache_bytes_max: Annotated[Bytes, "Size of the change cache for watches."] = 8 * 1024 * 1024

    default_ttl_ms: Annotated[Ttl, "Default lease TTL, unless java_registry_ttl_ms or snake_ttl_ms applies."] = 20_000
    java_registry_ttl_ms: Annotated[
        Ttl, "Default lease TTL of an instance whose metadata contains java_registry."  # ``java-http.md`` 5.2
    ] = 90_000
    snake_ttl_ms: Annotated[
        Ttl, "Default lease TTL of snake_case registrations and of clients of the Rust server, which renew every 30 s."
    ] = 90_000
    ttl_ms_min: Annotated[Ttl, "Minimum lease TTL an instance may request."] = 1_000
    ttl_ms_max: Annotated[Ttl, "Maximum lease TTL an instance may request."] = 7 * DAY_MS

    push: PushSettings = PushSettings()
    access: AccessSettings = AccessSettings()
    checks: CheckSettings = CheckSettings()


class DnsSettings(Struct, frozen=True, kw_only=True, rename="dns_{}".format):
    """Settings of the DNS server."""

    listen: Annotated[
        HostPort | None, "Address on which this node serves DNS, over UDP and TCP. If unset, DNS is disabled."
    ] = None
    domain: Annotated[DomainName, "DNS domain for which this node is authoritative."] = "artemis."
    allowed: Annotated[
        IpNetworks, "Networks that may send DNS queries. Queries from the node's own machine are always allowed."
    ] = ()
    ttl_s: Annotated[int, Meta(ge=0, le=86_400), "TTL of DNS records: how long resolvers may cache a response."] = 0
    resolve_hosts: Annotated[
        bool,
        "Resolve the host names of instances with the system's resolver, and serve their addresses in DNS. Without"
        " it, HAProxy, nginx, CoreDNS and dnsmasq cannot use instances that have only a host name.",
    ] = True


class Config(Struct, frozen=True, kw_only=True):
    """The configuration of a node. ``sources.complete`` derives the fields without a default from other settings."""

    node_id: Annotated[Name, "Name of this node in the cluster."]
    peers: Annotated[Peers, "All members with their Raft addresses, this node included; the same on every member."]
    raft_listen: Annotated[HostPort | None, "Address on which this node listens for other members."] = None
    read_replica: Annotated[
        bool, "Stay a learner (non-voter) after being added to a cluster. A learner serves lookups and forwards writes."
    ] = False
    bootstrap: Annotated[
        bool,
        "Bootstrap a new cluster if this node and all its peers are empty. If false, wait for an existing one. Give it"
        " to a node with raft_listen and no other peer for its first start only.",
    ]
    auto_rejoin: Annotated[
        bool, "Rejoin as a learner if this member has lost its data and starts empty. Safe to set on all members."
    ] = False
    upgrade_hold: Annotated[
        EarlierVersion,
        "Keep the cluster's data readable by this earlier version, so that an upgrade can be rolled back. Removing it"
        " from all members finalizes the upgrade.",
    ] = ""
    data_dir: Annotated[File, "Directory of the log, the snapshots and the history."]
    history_bytes: Annotated[
        int,
        Meta(ge=0, le=1 << 40),
        "Disk space in data_dir for this member's history of up to 30 days: at least 8 MiB, or 0 to record none.",
    ] = 256 * 1024 * 1024
    cluster_name: Annotated[Name, "Name of the cluster. Members of other clusters are refused."] = DEFAULT_CLUSTER_NAME
    secret_file: Annotated[
        Files,
        "File with the secret all members share: at least 16 bytes, readable by its owner only (chmod 600; 640 is"
        " accepted if root owns it and the node runs as another user). To rotate the secret, list several files: this "
        "member uses the first and accepts all.",
    ] = ()
    insecure: Annotated[
        bool,
        "Allow non-loopback addresses without a shared secret between members and without access control for clients.",
    ] = False

    listen: Annotated[HostPort, "Address on which this node listens for clients."] = DEFAULT_LISTEN
    advertise: Annotated[
        Annotated[Url, _format("URL", "an http:// or https:// URL with a host, and optionally a port and a path")],
        "URL at which clients reach this node.",
    ]
    connections_max: Annotated[
        Count, "Maximum number of client connections, including WebSockets. Beyond it, requests get 503."
    ] = CONNECTIONS_MAX
    keep_alive_s: Annotated[int, Meta(ge=1, le=86_400), "Time after which an idle client connection is closed."] = 90
    shutdown_timeout_s: Annotated[int, Meta(ge=0, le=600), "Time for open requests to finish when the node stops."] = 5
    readers: Annotated[
        int,
        Meta(ge=0, le=16),
        "Worker processes that serve all clients; with 0 the node has one process. Each needs a core, and memory for a"
        " copy of the registry.",
    ] = 0
    http: HttpSettings = HttpSettings()
    tls: TlsSettings = TlsSettings()
    protection: ProtectionSettings = ProtectionSettings()
    quota: Quota = Quota()
    coordination_quota: CoordinationQuota = CoordinationQuota()
    key_versions: KeyVersionSettings = KeyVersionSettings()
    operation_log: LogBounds = LogBounds()
    dns: DnsSettings = DnsSettings()
    xds_listen: Annotated[
        HostPort | None,
        "Address on which this node serves xDS to gRPC applications and Envoy, with the TLS and access rules of listen."
        " Requires the package extra 'xds'. If unset, xDS is disabled.",
    ] = None
    xds_tls_listen: Annotated[
        HostPort | None,
        "Additional xDS address with TLS but without client certificates, for gRPC Java, which cannot present one.",
    ] = None
    xds_plain_listen: Annotated[
        HostPort | None, "Additional xDS address without TLS, for gRPC Node, which cannot use TLS for xDS."
    ] = None
    audit: AuditSettings = AuditSettings()
    backup: BackupSettings = BackupSettings()
    imports: ImportSettings = ImportSettings()

    heartbeat_ms: Annotated[int, Meta(ge=10, le=60_000), "Heartbeat interval of the leader."] = _TIMING.heartbeat_ms
    election_timeout_ms: Annotated[
        int,
        Meta(ge=50, le=600_000),
        "Minimum election timeout; the maximum is twice this. Must exceed three times heartbeat_ms.",
    ] = _TIMING.election_timeout_ms_min

    log_level: Annotated[Literal["debug", "info", "warning", "error"], "Minimum log level."] = "info"
    log_format: Annotated[Literal["text", "json"], "Log format. The log goes to stderr."] = "text"

    @property
    def held_format(self) -> int | None:
        """The log format of the release that ``upgrade_hold`` names, or None without a hold."""
        return PREVIOUS_FORMAT if self.upgrade_hold else None
