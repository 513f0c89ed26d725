"""The operations that clients can request, and the rules of each: permission, rate limit and audit.

An operation is declared once, without a path, a transport or a dialect. A protocol binds it to its routes in its
``urls.py``, and the ``Guard`` applies its rules. Eureka, Consul and the replication routes have operations of their own
only because they have their own names in the metrics and in the audit log.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from artemis.access.tokens import PREFIX_PERMISSIONS, PrefixPermission, TokenPermission
from artemis.api.config.rate_limits import DEFAULT_LIMITS
from artemis.api.load.queue import Kind

_NOT_AUDITED = (None, "read", "export")


class Operation(Struct, frozen=True, kw_only=True):
    """One thing that a client can request. Raises ``ValueError`` if the declaration is incomplete."""

    name: str
    """The label in the metrics and in the audit log. It is public, and similar operations may share it."""
    permission: TokenPermission | PrefixPermission | None
    """What the caller needs. None makes the operation public."""
    alternative: TokenPermission | PrefixPermission | None = None
    """A second permission that also admits the caller. The service layer then checks what the caller may do."""
    per_service: bool = False
    """For ``operate``: whether the service layer enforces a token's limit to certain services. If False, the guard
    refuses such tokens, so that a new operation is safe by default."""
    read_limit: Literal["refused", "applied", "unaffected"] = "refused"
    """How the operation treats a token that may read only some services. ``applied``: other services are denied or
    omitted, also in errors and warnings. ``unaffected``: the response has no service data. ``refused``: the guard
    rejects the token, so that a new operation is safe by default."""
    writes: bool = False
    """Whether it changes something. Every failure then says whether the change may still happen."""
    is_heartbeat: bool = False
    """Whether it keeps instances alive. An overloaded node serves it first, and it is not audited."""
    waits: bool = False
    """Whether it may block until something changes. The wait ends as soon as the caller loses its permission."""
    rate_limit: str | None = None
    """The key of its limit in the setting ``rate_limits``."""
    audit_subject: tuple[str, ...] = ()
    """The audit fields that can name what a write changes. ``CallContext.describe`` returns at least one of them."""
    openapi: str | None = None
    """The ``operationId`` of its entry in the OpenAPI document. None leaves it out."""

    def __post_init__(self) -> None:
        if self.rate_limit is not None and self.rate_limit not in DEFAULT_LIMITS:
            raise ValueError(f"the rate limit {self.rate_limit} of the operation {self.name} has no default")
        if self.writes and self.is_audited and not self.audit_subject:
            raise ValueError(f"the operation {self.name} writes, so it needs an audit_subject")

    @property
    def kind(self) -> Kind:
        """The kind of work, which sets the priority of the operation in the work queue."""
        if self.is_heartbeat:
            return "renewal"
        return "registration" if self.rate_limit == "register" else "request"

    @property
    def is_audited(self) -> bool:
        """Whether each call gets an audit line. That includes privileged reads, such as a backup."""
        if self.is_heartbeat or self.permission in _NOT_AUDITED:
            return False
        return self.writes or self.permission not in PREFIX_PERMISSIONS


INSTANCES = ("instances", "failed")
"""The audit subject of a write to instances: lists of ``region/service/instance``."""


# Registration

REGISTER = Operation(
    name="register",
    permission="register",
    read_limit="applied",
    writes=True,
    rate_limit="register",
    audit_subject=INSTANCES,
    openapi="registerInstances",
)
HEARTBEAT = Operation(
    name="heartbeat",
    permission="register",
    read_limit="applied",
    writes=True,
    is_heartbeat=True,
    rate_limit="heartbeat",
    openapi="renewLeases",
)
UNREGISTER = Operation(
    name="unregister",
    permission="register",
    read_limit="applied",
    writes=True,
    rate_limit="unregister",
    audit_subject=INSTANCES,
    openapi="unregisterInstances",
)
MIRROR_WRITE = Operation(
    name="mirror-write", permission="register", writes=True, rate_limit="register", audit_subject=INSTANCES
)
MIRROR_READ = Operation(name="mirror-read", permission="read")

# Discovery

LOOKUP = Operation(name="lookup", permission="read", read_limit="applied", openapi="lookUpServices")
GET_SERVICE = Operation(name="service", permission="read", read_limit="applied", openapi="getService")
GET_SERVICES = Operation(name="services", permission="read", read_limit="applied", openapi="listServices")
GET_DELTA = Operation(name="delta", permission="read")
WATCH = Operation(name="watch", permission="read", read_limit="applied", waits=True, openapi="watchChanges")
LIST_REGISTRY_NODES = Operation(
    name="nodes", permission="read", read_limit="unaffected", rate_limit="up-registry-nodes", openapi="listNodes"
)
LIST_DISCOVERY_NODES = Operation(
    name="nodes", permission="read", read_limit="unaffected", rate_limit="up-discovery-nodes"
)
PROMETHEUS = Operation(name="prometheus", permission="read", read_limit="applied")
TRAEFIK = Operation(name="traefik", permission="read", read_limit="applied")
ENVOY = Operation(name="envoy", permission="read", read_limit="applied")
XDS = Operation(name="xds", permission="read", read_limit="applied", waits=True)

# Health checks

LIST_CHECKS = Operation(name="list-checks", permission="read", read_limit="applied", openapi="listChecks")
REPORT_CHECK = Operation(
    name="report-check",
    permission="register",
    read_limit="applied",
    writes=True,
    is_heartbeat=True,
    rate_limit="heartbeat",
    openapi="reportCheck",
)
RUN_CHECKS = Operation(
    name="run-checks",
    permission="operate",
    read_limit="applied",
    per_service=True,
    writes=True,
    rate_limit="manage",
    audit_subject=("instance_id",),
    openapi="runChecks",
)

# Traffic

_TARGET = ("instance", "machine", "zone", "group")
PULL_OUT = Operation(
    name="pull-out",
    permission="operate",
    read_limit="applied",
    per_service=True,
    writes=True,
    rate_limit="manage",
    audit_subject=_TARGET,
    openapi="pullOut",
)
BRING_BACK = Operation(
    name="bring-back",
    permission="operate",
    read_limit="applied",
    per_service=True,
    writes=True,
    rate_limit="manage",
    audit_subject=_TARGET,
    openapi="bringBack",
)
SET_RULE = Operation(
    name="set-rule",
    permission="operate",
    read_limit="applied",
    per_service=True,
    writes=True,
    rate_limit="manage",
    audit_subject=("rule",),
    openapi="setRule",
)
RELEASE_RULE = Operation(
    name="release",
    permission="operate",
    read_limit="applied",
    per_service=True,
    writes=True,
    rate_limit="manage",
    audit_subject=("rule",),
    openapi="release",
)
PROMOTE_GROUP = Operation(
    name="promote-group",
    permission="operate",
    read_limit="applied",
    per_service=True,
    writes=True,
    rate_limit="manage",
    audit_subject=("rule",),
    openapi="promoteGroup",
)
ROLL_BACK_RULE = Operation(
    name="rollback",
    permission="operate",
    read_limit="applied",
    per_service=True,
    writes=True,
    rate_limit="manage",
    audit_subject=("rule",),
    openapi="rollBackRule",
)
DELETE_RULE = Operation(
    name="delete-rule",
    permission="operate",
    read_limit="applied",
    per_service=True,
    writes=True,
    rate_limit="manage",
    audit_subject=("rule",),
    openapi="deleteRule",
)
GET_TRAFFIC = Operation(name="traffic", permission="read", read_limit="applied", openapi="getTraffic")

# Reports

GET_HISTORY = Operation(name="history", permission="read", read_limit="applied", openapi="getHistory")
GET_AVAILABILITY = Operation(name="availability", permission="read", read_limit="applied", openapi="getAvailability")
LIST_OUTAGES = Operation(name="list-outages", permission="read", read_limit="applied", openapi="listOutages")
EXPLAIN = Operation(name="why", permission="read", read_limit="applied", openapi="explain")
LIST_SERVICES = Operation(name="list-services", permission="read", read_limit="applied", openapi="listServiceCounts")
LIST_INSTANCES = Operation(name="list-instances", permission="read", read_limit="applied", openapi="listInstances")
LIST_MACHINES = Operation(name="list-machines", permission="read", read_limit="applied", openapi="listMachines")
LIST_LOST_SERVICES = Operation(
    name="list-lost-services", permission="read", read_limit="applied", openapi="listLostServices"
)
DISMISS_LOSSES = Operation(
    name="dismiss-losses",
    permission="operate",
    read_limit="applied",
    per_service=True,
    writes=True,
    rate_limit="manage",
    audit_subject=("services",),
    openapi="dismissLosses",
)

# Regions

READ_EXPORT = Operation(name="export", permission="export", waits=True, openapi="readExport")
LIST_REGIONS = Operation(name="list-regions", permission="read", read_limit="applied", openapi="listRegions")
EXPORT_REGION = Operation(
    name="export-region", permission="admin", writes=True, audit_subject=("exported_to",), openapi="exportToRegion"
)
UNEXPORT_REGION = Operation(
    name="unexport-region", permission="admin", writes=True, audit_subject=("unexported",), openapi="deleteExport"
)
IMPORT_REGION = Operation(
    name="import-region", permission="admin", writes=True, audit_subject=("imported",), openapi="importRegion"
)
REMOVE_REGION = Operation(
    name="remove-region", permission="admin", writes=True, audit_subject=("removed",), openapi="removeImport"
)
LIST_FAILOVER = Operation(name="list-failover", permission="read", read_limit="applied", openapi="listFailover")
SET_FAILOVER = Operation(
    name="set-failover",
    permission="operate",
    read_limit="applied",
    per_service=True,
    writes=True,
    rate_limit="manage",
    audit_subject=("service_id",),
    openapi="setFailover",
)

# Definitions in files

APPLY = Operation(
    name="apply",
    permission="operate",
    read_limit="applied",
    alternative="write-keys",
    per_service=True,
    writes=True,
    rate_limit="manage",
    audit_subject=("set",),
)
LIST_DEFINITIONS = Operation(name="list-definitions", permission="read", read_limit="applied")

# Administration

LIST_TOKENS = Operation(name="tokens", permission="admin", openapi="listTokens")
CREATE_TOKEN = Operation(
    name="create-token", permission="admin", writes=True, audit_subject=("created",), openapi="createToken"
)
DELETE_TOKEN = Operation(
    name="delete-token", permission="admin", writes=True, audit_subject=("deleted",), openapi="deleteToken"
)
UPDATE_TOKEN = Operation(
    name="update-token", permission="admin", writes=True, audit_subject=("updated",), openapi="updateToken"
)
ROTATE_TOKEN = Operation(
    name="rotate-token", permission="admin", writes=True, audit_subject=("rotated",), openapi="rotateToken"
)
# Public, so that a caller without any permission can find out why it has none.
WHOAMI = Operation(name="whoami", permission=None, openapi="whoAmI")
LIST_ISSUERS = Operation(name="issuers", permission="admin", openapi="listIssuers")
ADD_ISSUER = Operation(
    name="add-issuer", permission="admin", writes=True, audit_subject=("issuer",), openapi="addIssuer"
)
REMOVE_ISSUER = Operation(
    name="remove-issuer", permission="admin", writes=True, audit_subject=("issuer",), openapi="removeIssuer"
)
LIST_TEAMS = Operation(name="list-teams", permission="read", read_limit="applied", openapi="listTeams")
SET_TEAM = Operation(name="set-team", permission="admin", writes=True, audit_subject=("team",), openapi="setTeam")
DELETE_TEAM = Operation(
    name="delete-team", permission="admin", writes=True, audit_subject=("team",), openapi="deleteTeam"
)
CHANGE_MEMBERS = Operation(
    name="change-members", permission="admin", writes=True, audit_subject=("member",), openapi="changeMembers"
)
BACK_UP = Operation(name="snapshot", permission="admin")
RELOAD = Operation(name="reload", permission="admin", writes=True, audit_subject=("changed",))

# Status

PROBE = Operation(name="probe", permission=None)
GET_DOCUMENT = Operation(name="openapi", permission=None)
CONSOLE = Operation(name="console", permission=None)
GET_METRICS = Operation(name="metrics", permission="read")
GET_SERVICE_METRICS = Operation(name="service-metrics", permission="read", read_limit="applied")
# Public, because it serves as a probe.
NODE_STATUS = Operation(name="status", permission=None)
CLUSTER_STATUS = Operation(name="status", permission="read", read_limit="unaffected", rate_limit="get-cluster")
LIST_LEASES = Operation(name="status", permission="read", read_limit="applied", rate_limit="get-leases")
LIST_LEGACY_LEASES = Operation(name="status", permission="read", read_limit="applied", rate_limit="get-legacy-leases")
GET_CONFIG = Operation(name="status", permission="read", rate_limit="get-config")
GET_DEPLOYMENT = Operation(name="status", permission="read", read_limit="unaffected", rate_limit="get-deployment")
COUNT_CONNECTIONS = Operation(name="status", permission="read")
LIST_WATCHERS = Operation(name="status", permission="read", openapi="listListeners")
LIST_READERS = Operation(name="status", permission="read", read_limit="applied", openapi="listReaders")
GET_REPORT = Operation(name="status", permission="read", read_limit="applied", openapi="getReport")
DEBUG = Operation(name="status", permission="operate")

# Clients and members of the Java and Rust servers

JAVA_HEARTBEAT = Operation(
    name="java-heartbeat",
    permission="register",
    read_limit="applied",
    writes=True,
    is_heartbeat=True,
    rate_limit="heartbeat",
)
JAVA_CHANGES = Operation(name="java-changes", permission="read", read_limit="applied", waits=True)
JAVA_ALL_CHANGES = Operation(name="java-all-changes", permission="read", waits=True)
RUST_CHANGES = Operation(name="rust", permission="read", read_limit="applied", waits=True)
REPLICATION_REGISTER = Operation(
    name="replication-register",
    permission="register",
    writes=True,
    rate_limit="replication-register",
    audit_subject=INSTANCES,
)
REPLICATION_HEARTBEAT = Operation(
    name="replication-heartbeat",
    permission="register",
    writes=True,
    is_heartbeat=True,
    rate_limit="replication-heartbeat",
)
REPLICATION_UNREGISTER = Operation(
    name="replication-unregister",
    permission="register",
    writes=True,
    rate_limit="replication-unregister",
    audit_subject=INSTANCES,
)
REPLICATION_SERVICES = Operation(name="replication-services", permission="read", rate_limit="replication-get-services")


def management_change(name: str) -> Operation:
    """A change through the management API of the Java server, which has one operation for each table and verb."""
    return Operation(
        name=f"management-{name}",
        permission="operate",
        per_service=True,
        writes=True,
        rate_limit="manage",
        audit_subject=("edits",),
    )


def management_query(name: str, *, rate_limit: str | None = None) -> Operation:
    """A query of the management API of the Java server."""
    return Operation(name=f"management-{name}", permission="read", rate_limit=rate_limit)


# Eureka

EUREKA_REGISTER = Operation(
    name="eureka-register",
    permission="register",
    read_limit="applied",
    writes=True,
    rate_limit="register",
    audit_subject=INSTANCES,
)
EUREKA_RENEW = Operation(
    name="eureka-renew",
    permission="register",
    read_limit="applied",
    writes=True,
    is_heartbeat=True,
    rate_limit="heartbeat",
)
EUREKA_UNREGISTER = Operation(
    name="eureka-unregister",
    permission="register",
    read_limit="applied",
    writes=True,
    rate_limit="unregister",
    audit_subject=INSTANCES,
)
EUREKA_SET_STATUS = Operation(
    name="eureka-status",
    permission="register",
    read_limit="applied",
    writes=True,
    rate_limit="register",
    audit_subject=INSTANCES,
)
EUREKA_SET_METADATA = Operation(
    name="eureka-metadata",
    permission="register",
    read_limit="applied",
    writes=True,
    rate_limit="register",
    audit_subject=INSTANCES,
)
EUREKA_APPS = Operation(name="eureka-apps", permission="read", read_limit="applied")
EUREKA_DELTA = Operation(name="eureka-delta", permission="read", read_limit="applied")
EUREKA_APP = Operation(name="eureka-app", permission="read", read_limit="applied")
EUREKA_INSTANCE = Operation(name="eureka-instance", permission="read", read_limit="applied")
EUREKA_VIP = Operation(name="eureka-vip", permission="read", read_limit="applied")

# Consul

_INSTANCES_OR_NODE = (*INSTANCES, "consul_node")
CONSUL_REGISTER = Operation(
    name="consul-register",
    permission="register",
    read_limit="applied",
    writes=True,
    rate_limit="register",
    audit_subject=_INSTANCES_OR_NODE,
)
CONSUL_REPORT_CHECK = Operation(
    name="consul-heartbeat",
    permission="register",
    read_limit="applied",
    writes=True,
    is_heartbeat=True,
    rate_limit="heartbeat",
)
CONSUL_UNREGISTER = Operation(
    name="consul-unregister",
    permission="register",
    read_limit="applied",
    writes=True,
    rate_limit="unregister",
    audit_subject=_INSTANCES_OR_NODE,
)
CONSUL_MAINTENANCE = Operation(
    name="consul-operate",
    permission="operate",
    read_limit="applied",
    per_service=True,
    writes=True,
    rate_limit="register",
    audit_subject=_INSTANCES_OR_NODE,
)
LIST_HOSTS = Operation(name="list-hosts", permission="read", openapi="listHosts")
DECLARE_HOST = Operation(
    name="declare-host",
    permission="operate",
    writes=True,
    rate_limit="manage",
    audit_subject=("consul_node",),
    openapi="declareHost",
)
UNDECLARE_HOST = Operation(
    name="undeclare-host",
    permission="operate",
    writes=True,
    rate_limit="manage",
    audit_subject=("consul_node",),
    openapi="undeclareHost",
)
END_HOST_MAINTENANCE = Operation(
    name="end-host-maintenance",
    permission="operate",
    writes=True,
    rate_limit="manage",
    audit_subject=("consul_node",),
    openapi="endHostMaintenance",
)
CONSUL_READ = Operation(name="consul", permission="read", read_limit="applied", waits=True)
# The leader, the members' addresses and the names of the datacenters. Consul needs no token for them, so its clients
# send none.
CONSUL_STATUS = Operation(name="consul", permission=None, read_limit="unaffected")
# A token with only ``read`` is admitted, and its lists of keys are empty. Applications that look for optional settings
# below a prefix need that response, rather than a denial, to start.
CONSUL_READ_KEYS = Operation(
    name="consul-kv", permission="read", read_limit="unaffected", alternative="read-keys", waits=True
)
_KEYS = ("keys", "deleted_keys", "deleted_prefixes")
CONSUL_WRITE_KEYS = Operation(
    name="consul-kv-write", permission="write-keys", read_limit="unaffected", writes=True, audit_subject=_KEYS
)
CONSUL_TRANSACTION = Operation(
    name="consul-txn",
    permission="read-keys",
    read_limit="applied",
    alternative="read",
    writes=True,
    rate_limit="register",
    audit_subject=(*_KEYS, *_INSTANCES_OR_NODE),
)
CONSUL_READ_SESSIONS = Operation(
    name="consul-session", permission="sessions", read_limit="unaffected", alternative="read-keys", waits=True
)
CONSUL_CREATE_SESSION = Operation(
    name="consul-session-create",
    permission="sessions",
    read_limit="applied",
    writes=True,
    audit_subject=("session", "session_name"),
)
CONSUL_RENEW_SESSION = Operation(
    name="consul-session-renew",
    permission="sessions",
    read_limit="unaffected",
    writes=True,
    is_heartbeat=True,
    rate_limit="heartbeat",
)
CONSUL_DESTROY_SESSION = Operation(
    name="consul-session-destroy",
    permission="sessions",
    read_limit="unaffected",
    writes=True,
    audit_subject=("session",),
)
# Always refused. Declared as a write, so that the refusal says that nothing was changed.
CONSUL_UNSUPPORTED_WRITE = Operation(name="consul", permission="read", read_limit="unaffected", writes=True)
