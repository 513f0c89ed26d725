"""All settings of a node, each declared once with its name, type, range, description and default.

A field's name is the TOML key; with dashes it is the flag, and in capitals after ``ARTEMIS_`` the environment variable.
The string in its annotation appears in ``--help`` and ``docs/configuration.md``. To add a setting, add a field. Rules
that involve several settings are in ``config/rules.py``.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Literal

from msgspec import Meta, Struct

from artemis.api.config.addresses import NAME, NAME_RULE, Address, IpAddress, IpNetwork, Url
from artemis.api.config.rate_limits import DEFAULT_LIMITS, LIMIT_MAX, WINDOW_S
from artemis.catalog.commands import Quota
from artemis.consensus.settings import Timing
from artemis.consensus.tls.certificates import ClientCertificates
from artemis.leases.protection import ProtectionSettings
from artemis.management.model import LogBounds

SERVICE_ID_CHARACTERS_MAX = 1_024
"""Maximum length of a subscribed service id. Sessions store these ids, so their size must be bounded."""

DAY_MS = 86_400_000
_TIMING = Timing()

Consistency = Literal["linearizable", "session", "stale"]
HELD_BYTES_MAX = 256 * 1024 * 1024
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
        "Maximum size of a message to a Java client. Its default buffer has 8192 bytes.",
    ] = 7_680
    # A Java client looks a service up before it subscribes, and would miss a change in between.
    reload_on_subscribe: Annotated[
        bool,
        "Tell a Java client to look up a service again when it subscribes to it, so that it misses no change. The"
        " earlier servers did not.",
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
        "Certificate of this node, followed by those between it and its CA. With it, listen accepts TLS only.",
    ] = None
    key_file: Annotated[File | None, "Key of the certificate, readable by its owner only, without a password."] = None
    ca_file: Annotated[
        File | None, "CAs that sign the certificates of the members and of clients. Without it, those of the system."
    ] = None
    crl_file: Annotated[
        File | None,
        "Revocation lists of these CAs. Certificates in them open no connection, of clients or of members.",
    ] = None
    members: Annotated[
        Literal["off", "accept", "send", "require"],
        "TLS between members: accept it beside plain links, also send with it, or require it. Each certificate must"
        " name the node_id of its member.",
    ] = "off"
    client_certificates: Annotated[
        ClientCertificates, "Whether clients may or must show a certificate signed by one of tls_ca_file."
    ] = "ignored"


class AccessSettings(Struct, frozen=True, kw_only=True, rename={"mode": "access"}):
    """The access mode, and the networks that need no token."""

    mode: Annotated[
        Literal["off", "warn", "enforce"],
        "With enforce, clients need rights. With warn, missing rights are logged and counted.",
    ] = "off"
    anonymous_read: Annotated[IpNetworks, "Clients that may look up and watch services without a token."] = ()
    anonymous_register: Annotated[IpNetworks, "Clients that may also register instances without a token."] = ()


class CheckSettings(Struct, frozen=True, kw_only=True, rename="check_{}".format):
    """The probes of health checks."""

    networks: Annotated[
        IpNetworks,
        "Networks that health checks may probe; the same on every member. Without it, nothing is probed, and HTTP, TCP"
        " and gRPC checks are refused. Loopback must be listed separately.",
    ] = ()
    ca_file: Annotated[
        File | None, "CAs that sign the certificates of checked instances. Without it, those of the system."
    ] = None


class AuditSettings(Struct, frozen=True, kw_only=True, rename="audit_{}".format):
    """Settings of the audit log."""

    file: Annotated[File | None, "File for a JSON line of each change and each refusal, or - for standard output."] = (
        None
    )
    full: Annotated[
        Literal["drop", "refuse"], "What to do when lines cannot be written: drop them, or refuse changes with 503."
    ] = "drop"


class BackupSettings(Struct, frozen=True, kw_only=True, rename="backup_{}".format):
    """Settings of scheduled backups."""

    dir: Annotated[
        File | None,
        "Directory for backups of the state, on another disk than data_dir. Without it, this node makes none.",
    ] = None
    every_s: Annotated[int, Meta(ge=60, le=366 * 86_400), "Time between two backups."] = 21_600
    keep: Annotated[Count, "Number of backups of this node to keep. Older ones are deleted."] = 28


class HttpSettings(Struct, frozen=True, kw_only=True, rename={"region_id": "region", "zone_id": "zone"}):
    """Settings of the HTTP API."""

    region_id: Annotated[Text, "Region of this node."] = ""
    zone_id: Annotated[Text, "Zone of this node."] = ""
    any_region: Annotated[bool, "Serve requests for other regions. If false, refuse them with no-permission."] = True
    any_zone: Annotated[bool, "Serve requests for other zones. If false, refuse them with no-permission."] = True
    contexts: Annotated[
        Contexts, "Additional path prefixes for /api/…, such as the servlet context of a 1.x server."
    ] = ()
    allowed_origins: Annotated[
        Origins,
        "Web pages of other origins that may use the API and its WebSockets. Clients other than browsers always may.",
    ] = ()
    allowed_hosts: Annotated[
        HostNames,
        "Names by which browsers may reach this node, besides IP addresses, names without a dot, and the hosts in"
        " advertise of all members.",
    ] = ()
    plain_listen: Annotated[
        HostPort | None,
        "A second address without TLS, for clients that cannot use it yet. They are told the addresses of the other"
        " members with this port and http://.",
    ] = None
    probe_listen: Annotated[
        HostPort | None,
        "An address with /livez, /readyz, /health and /metrics only, without TLS and tokens, for Kubernetes and"
        " Prometheus.",
    ] = None
    console: Annotated[bool, "Serve web pages for operators under /ui/."] = True
    snake_default: Annotated[
        bool,
        "Answer in snake_case under /api/… if the request shows no style of its own. If false, in camelCase, which"
        " clients made from /openapi.json do not read.",
    ] = True
    reads_default: Annotated[Consistency, "Consistency of reads that do not ask for one."] = "linearizable"
    reads_without_quorum: Annotated[
        Literal["refuse", "stale"],
        "Reads that do not ask for a consistency, when there is no majority: refuse them or return stale data.",
    ] = "refuse"
    fast_path: Annotated[
        bool, "Serve lookups, heartbeats and registrations without the router. Affects only speed."
    ] = True
    consul: Annotated[bool, "Answer clients of Consul, under /v1/."] = False
    consul_trusted_proxies: Annotated[
        IpNetworks, "Proxies whose X-Forwarded-For names the host that registers through the Consul API."
    ] = ()
    consul_remove_after_ms: Annotated[
        int,
        Meta(ge=60_000, le=366 * DAY_MS),
        "Remove a Consul service whose check has failed for this long, unless it has DeregisterCriticalServiceAfter.",
    ] = 3 * DAY_MS
    rate_limiting: Annotated[bool, "Enforce rate_limits."] = True
    rate_limits: Annotated[RateLimits, f"Maximum number of requests of one client in {WINDOW_S} s, by operation."] = {}
    # Below the 2 s within which a node without a quorum must respond.
    request_timeout_ms: Annotated[Milliseconds, "Timeout of requests that do not ask for one."] = 1_800
    request_timeout_ms_max: Annotated[Milliseconds, "Maximum timeout a request may ask for."] = 30_000
    body_bytes_max: Annotated[
        int,
        Meta(ge=1, le=1 << 30),
        "Maximum size of a request body, before and after decompression. One write may take 1 MiB.",
    ] = 2 * 1024 * 1024
    # A write is atomic, so each node applies it without yielding. Clients rely on the default: do not lower it.
    items_max: Annotated[
        Count, "Maximum number of instances or keys in one request. A lookup may name as many services, or 5,000."
    ] = 5_000
    cache_bytes_max: Annotated[Bytes, "Size of the cache of look-up responses."] = 64 * 1024 * 1024
    held_bytes_max: Annotated[
        Bytes,
        "Memory for what clients leave unfinished: incomplete and waiting requests, responses they do not read, and the"
        " services they watch. Beyond it, requests get 503, and the oldest unread responses are dropped.",
    ] = HELD_BYTES_MAX
    client_percent_max: Annotated[
        int,
        Meta(ge=1, le=100),
        "The part of connections_max, sockets_max and held_bytes_max that one client address may use. Each of"
        " rate_limits is the same part of what all clients together may send.",
    ] = 50
    client_percent_exempt: Annotated[
        IpNetworks, "Balancers, proxies and NAT gateways, which may use the whole for the clients behind them."
    ] = ()
    sockets_max: Annotated[
        int, Meta(ge=0, le=1_000_000), "Maximum number of WebSockets. Further ones are refused with 503."
    ] = 8_000
    watch_wait_ms_max: Annotated[Milliseconds, "Maximum time a long poll may ask to wait."] = 300_000
    watch_bookmark_ms: Annotated[
        Milliseconds, "Interval between progress messages on an idle watch over a WebSocket, plus or minus 25 %."
    ] = 10_000
    change_cache_bytes_max: Annotated[Bytes, "Size of the cache of changes for watches."] = 8 * 1024 * 1024

    default_ttl_ms: Annotated[Ttl, "Lease of an instance that does not ask for one."] = 20_000
    java_registry_ttl_ms: Annotated[
        Ttl, "The same for an instance whose metadata has java_registry."  # ``java-http.md`` 5.2
    ] = 90_000
    snake_ttl_ms: Annotated[
        Ttl, "The same for an instance registered by a client of the earlier Rust server, which renews every 30 s."
    ] = 90_000
    ttl_ms_min: Annotated[Ttl, "Shortest lease an instance may ask for."] = 1_000
    ttl_ms_max: Annotated[Ttl, "Longest lease an instance may ask for."] = 7 * DAY_MS

    push: PushSettings = PushSettings()
    access: AccessSettings = AccessSettings()
    checks: CheckSettings = CheckSettings()


class DnsSettings(Struct, frozen=True, kw_only=True, rename="dns_{}".format):
    """Settings of the DNS server."""

    listen: Annotated[
        HostPort | None, "Address on which this node answers DNS questions, over UDP and TCP. Without it, it does not."
    ] = None
    domain: Annotated[DomainName, "Domain of the names that this node answers."] = "artemis."
    allowed: Annotated[
        IpNetworks, "Networks whose DNS questions are answered. Those from the machine of the node always are."
    ] = ()
    ttl_s: Annotated[int, Meta(ge=0, le=86_400), "Time for which resolvers may keep an answer."] = 0


class Config(Struct, frozen=True, kw_only=True):
    """The configuration of a node. ``sources.complete`` derives the fields without a default from other settings."""

    node_id: Annotated[Name, "Name of this node in the cluster."]
    peers: Annotated[Peers, "All members with their Raft addresses, this node included; the same on every member."]
    raft_listen: Annotated[HostPort | None, "Address on which this node accepts the other members."] = None
    read_replica: Annotated[
        bool, "Never ask for a vote, if this member is added to a cluster. It answers look-ups, and passes writes on."
    ] = False
    bootstrap: Annotated[
        bool,
        "Bootstrap a new cluster if this node and all its peers are empty. If false, wait for an existing one.",
    ] = True
    auto_rejoin: Annotated[
        bool, "Rejoin as a learner if this node is empty and the cluster knows it with other data. Safe on all members."
    ] = False
    data_dir: Annotated[File, "Directory of the log and the snapshots."]
    cluster_name: Annotated[Name, "Name of the cluster. Members of other clusters are refused."] = "artemis"
    secret_file: Annotated[
        Files,
        "File with the secret all members share: at least 16 bytes, readable by its owner only (chmod 600; 640 is"
        " accepted for a file of root's if the node runs as another user). While it changes, several: this member uses"
        " the first, and accepts all.",
    ] = ()
    insecure: Annotated[
        bool, "Allow addresses other than loopback without a secret between members, and without rights for clients."
    ] = False

    listen: Annotated[HostPort, "Address on which this node accepts clients."] = Address("127.0.0.1:8080")
    advertise: Annotated[
        Annotated[Url, _format("URL", "an http:// or https:// URL with a host, a port and a path at most")],
        "URL at which clients reach this node.",
    ]
    connections_max: Annotated[
        Count, "Maximum number of client connections, including WebSockets. Beyond it, requests get 503."
    ] = 10_000
    keep_alive_s: Annotated[int, Meta(ge=1, le=86_400), "Time after which an idle client connection is closed."] = 90
    shutdown_timeout_s: Annotated[int, Meta(ge=0, le=600), "Time for open requests to finish when the node stops."] = 5
    readers: Annotated[
        int,
        Meta(ge=0, le=16),
        "Further processes that answer look-ups on connections without TLS. Each needs a core, and memory for a copy"
        " of the registry.",
    ] = 0
    http: HttpSettings = HttpSettings()
    tls: TlsSettings = TlsSettings()
    protection: ProtectionSettings = ProtectionSettings()
    quota: Quota = Quota()
    operation_log: LogBounds = LogBounds()
    dns: DnsSettings = DnsSettings()
    audit: AuditSettings = AuditSettings()
    backup: BackupSettings = BackupSettings()

    heartbeat_ms: Annotated[int, Meta(ge=10, le=60_000), "Heartbeat interval of the leader."] = _TIMING.heartbeat_ms
    election_timeout_ms: Annotated[
        int,
        Meta(ge=50, le=600_000),
        "Minimum election timeout; the maximum is twice this. Must exceed three times heartbeat_ms.",
    ] = _TIMING.election_timeout_ms_min

    log_level: Annotated[Literal["debug", "info", "warning", "error"], "Minimum log level."] = "info"
    log_format: Annotated[Literal["text", "json"], "Log format. The log goes to stderr."] = "text"
