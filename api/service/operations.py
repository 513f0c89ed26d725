"""The operations that clients can request, and the rules of each: permission, rate limit and audit.

An operation is declared once, without a path, a transport or a dialect. A protocol binds it to its routes in its
``urls.py``, and the ``Guard`` applies its rules. Eureka, Consul and the replication routes have operations of their own
only because they have their own names in the metrics and in the audit log.
"""

from __future__ import annotations

from functools import partial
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
    alternatives: tuple[TokenPermission | PrefixPermission, ...] = ()
    """Further permissions that also admit the caller. The service layer then checks what the caller may do."""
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


# Kinds of operations. Those with ``read_limit="applied"`` promise that the handler applies a token's read limit.

service_read = partial(Operation, permission="read", read_limit="applied")
service_change = partial(
    Operation, permission="operate", read_limit="applied", per_service=True, writes=True, rate_limit="manage"
)
"""An operator's change. The service layer must enforce the token's limits to certain services."""
_instance_write = partial(Operation, permission="register", read_limit="applied", writes=True, audit_subject=INSTANCES)
_heartbeat = partial(
    Operation, permission="register", read_limit="applied", writes=True, is_heartbeat=True, rate_limit="heartbeat"
)
_admin_change = partial(Operation, permission="admin", writes=True)
_host_change = partial(
    Operation, permission="operate", writes=True, rate_limit="manage", audit_subject=("consul_node",)
)

# Registration

REGISTER = _instance_write(name="register", rate_limit="register", openapi="registerInstances")
HEARTBEAT = _heartbeat(name="heartbeat", openapi="renewLeases")
UNREGISTER = _instance_write(name="unregister", rate_limit="unregister", openapi="unregisterInstances")
REGISTER_INSTANCE = _instance_write(name="register", rate_limit="register", openapi="registerInstance")
UNREGISTER_INSTANCE = _instance_write(name="unregister", rate_limit="unregister", openapi="unregisterInstance")
MIRROR_WRITE = Operation(
    name="mirror-write", permission="register", writes=True, rate_limit="register", audit_subject=INSTANCES
)
MIRROR_READ = Operation(name="mirror-read", permission="read")

# Discovery

LOOKUP = service_read(name="lookup", openapi="lookUpServices")
GET_SERVICE = service_read(name="service", openapi="getService")
GET_SERVICES = service_read(name="services", openapi="listServices")
GET_DELTA = Operation(name="delta", permission="read")
WATCH = service_read(name="watch", waits=True, openapi="watchChanges")
LIST_REGISTRY_NODES = Operation(
    name="nodes", permission="read", read_limit="unaffected", rate_limit="up-registry-nodes", openapi="listNodes"
)
LIST_DISCOVERY_NODES = Operation(
    name="nodes", permission="read", read_limit="unaffected", rate_limit="up-discovery-nodes"
)
PROMETHEUS = service_read(name="prometheus")
TRAEFIK = service_read(name="traefik")
ENVOY = service_read(name="envoy")
XDS = service_read(name="xds", waits=True)

# Health checks

LIST_CHECKS = service_read(name="list-checks", openapi="listChecks")
REPORT_CHECK = _heartbeat(name="report-check", openapi="reportCheck")
RUN_CHECKS = service_change(name="run-checks", audit_subject=("instance_id",), openapi="runChecks")

# Traffic

_TARGET = ("instance", "machine", "zone", "group")
PULL_OUT = service_change(name="pull-out", audit_subject=_TARGET, openapi="pullOut")
BRING_BACK = service_change(name="bring-back", audit_subject=_TARGET, openapi="bringBack")
SET_RULE = service_change(name="set-rule", audit_subject=("rule",), openapi="setRule")
RELEASE_RULE = service_change(name="release", audit_subject=("rule",), openapi="release")
PROMOTE_GROUP = service_change(name="promote-group", audit_subject=("rule",), openapi="promoteGroup")
ROLL_BACK_RULE = service_change(name="rollback", audit_subject=("rule",), openapi="rollBackRule")
DELETE_RULE = service_change(name="delete-rule", audit_subject=("rule",), openapi="deleteRule")
GET_TRAFFIC = service_read(name="traffic", openapi="getTraffic")

# Reports

GET_HISTORY = service_read(name="history", openapi="getHistory")
GET_AVAILABILITY = service_read(name="availability", openapi="getAvailability")
LIST_OUTAGES = service_read(name="list-outages", openapi="listOutages")
EXPLAIN = service_read(name="why", openapi="explain")
LIST_SERVICES = service_read(name="list-services", openapi="listServiceCounts")
LIST_INSTANCES = service_read(name="list-instances", openapi="listInstances")
LIST_MACHINES = service_read(name="list-machines", openapi="listMachines")
LIST_LOST_SERVICES = service_read(name="list-lost-services", openapi="listLostServices")
DISMISS_LOSSES = service_change(name="dismiss-losses", audit_subject=("services",), openapi="dismissLosses")

# Regions

READ_EXPORT = Operation(name="export", permission="export", waits=True, openapi="readExport")
LIST_REGIONS = service_read(name="list-regions", openapi="listRegions")
EXPORT_REGION = _admin_change(name="export-region", audit_subject=("exported_to",), openapi="exportToRegion")
UNEXPORT_REGION = _admin_change(name="unexport-region", audit_subject=("unexported",), openapi="deleteExport")
IMPORT_REGION = _admin_change(name="import-region", audit_subject=("imported",), openapi="importRegion")
REMOVE_REGION = _admin_change(name="remove-region", audit_subject=("removed",), openapi="removeImport")
LIST_FAILOVER = service_read(name="list-failover", openapi="listFailover")
SET_FAILOVER = service_change(name="set-failover", audit_subject=("service_id",), openapi="setFailover")

# Definitions in files

# Whoever can read may send a dry run. The handler requires ``operate`` or ``write-keys`` for anything else.
APPLY = service_change(name="apply", alternatives=("read", "read-keys"), audit_subject=("set",))
LIST_DEFINITIONS = service_read(name="list-definitions")

# Administration

LIST_TOKENS = Operation(name="tokens", permission="admin", openapi="listTokens")
CREATE_TOKEN = _admin_change(name="create-token", audit_subject=("created",), openapi="createToken")
DELETE_TOKEN = _admin_change(name="delete-token", audit_subject=("deleted",), openapi="deleteToken")
UPDATE_TOKEN = _admin_change(name="update-token", audit_subject=("updated",), openapi="updateToken")
ROTATE_TOKEN = _admin_change(name="rotate-token", audit_subject=("rotated",), openapi="rotateToken")
# Public, so that a caller without any permission can find out why it has none.
WHOAMI = Operation(name="whoami", permission=None, openapi="whoAmI")
LIST_ISSUERS = Operation(name="issuers", permission="admin", openapi="listIssuers")
ADD_ISSUER = _admin_change(name="add-issuer", audit_subject=("issuer",), openapi="addIssuer")
REMOVE_ISSUER = _admin_change(name="remove-issuer", audit_subject=("issuer",), openapi="removeIssuer")
LIST_TEAMS = service_read(name="list-teams", openapi="listTeams")
SET_TEAM = _admin_change(name="set-team", audit_subject=("team",), openapi="setTeam")
DELETE_TEAM = _admin_change(name="delete-team", audit_subject=("team",), openapi="deleteTeam")
CHANGE_MEMBERS = _admin_change(name="change-members", audit_subject=("member",), openapi="changeMembers")
BACK_UP = Operation(name="snapshot", permission="admin")
RELOAD = _admin_change(name="reload", audit_subject=("changed",))

# Status

PROBE = Operation(name="probe", permission=None)
GET_DOCUMENT = Operation(name="openapi", permission=None)
CONSOLE = Operation(name="console", permission=None)
GET_METRICS = Operation(name="metrics", permission="read")
GET_SERVICE_METRICS = service_read(name="service-metrics")
# Public, because it serves as a probe.
NODE_STATUS = Operation(name="status", permission=None)
CLUSTER_STATUS = Operation(name="status", permission="read", read_limit="unaffected", rate_limit="get-cluster")
LIST_LEASES = service_read(name="status", rate_limit="get-leases")
LIST_LEGACY_LEASES = service_read(name="status", rate_limit="get-legacy-leases")
GET_CONFIG = Operation(name="status", permission="read", rate_limit="get-config")
GET_DEPLOYMENT = Operation(name="status", permission="read", read_limit="unaffected", rate_limit="get-deployment")
COUNT_CONNECTIONS = Operation(name="status", permission="read")
LIST_WATCHERS = Operation(name="status", permission="read", openapi="listListeners")
LIST_READERS = service_read(name="status", openapi="listReaders")
GET_REPORT = service_read(name="status", openapi="getReport")
DEBUG = Operation(name="status", permission="operate")

# Clients and members of the Java and Rust servers

JAVA_HEARTBEAT = _heartbeat(name="java-heartbeat")
JAVA_CHANGES = service_read(name="java-changes", waits=True)
JAVA_ALL_CHANGES = Operation(name="java-all-changes", permission="read", waits=True)
RUST_CHANGES = service_read(name="rust", waits=True)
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

EUREKA_REGISTER = _instance_write(name="eureka-register", rate_limit="register")
EUREKA_RENEW = _heartbeat(name="eureka-renew")
EUREKA_UNREGISTER = _instance_write(name="eureka-unregister", rate_limit="unregister")
EUREKA_SET_STATUS = _instance_write(name="eureka-status", rate_limit="register")
EUREKA_SET_METADATA = _instance_write(name="eureka-metadata", rate_limit="register")
EUREKA_APPS = service_read(name="eureka-apps")
EUREKA_DELTA = service_read(name="eureka-delta")
EUREKA_APP = service_read(name="eureka-app")
EUREKA_INSTANCE = service_read(name="eureka-instance")
EUREKA_VIP = service_read(name="eureka-vip")

# Consul

_INSTANCES_OR_NODE = (*INSTANCES, "consul_node")
CONSUL_REGISTER = _instance_write(name="consul-register", rate_limit="register", audit_subject=_INSTANCES_OR_NODE)
CONSUL_REPORT_CHECK = _heartbeat(name="consul-heartbeat")
CONSUL_UNREGISTER = _instance_write(name="consul-unregister", rate_limit="unregister", audit_subject=_INSTANCES_OR_NODE)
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
DECLARE_HOST = _host_change(name="declare-host", openapi="declareHost")
UNDECLARE_HOST = _host_change(name="undeclare-host", openapi="undeclareHost")
END_HOST_MAINTENANCE = _host_change(name="end-host-maintenance", openapi="endHostMaintenance")
CONSUL_READ = service_read(name="consul", waits=True)
# The leader, the members' addresses and the names of the datacenters. Consul needs no token for them, so its clients
# send none.
CONSUL_STATUS = Operation(name="consul", permission=None, read_limit="unaffected")
# A token with only ``read`` is admitted, and its lists of keys are empty. Applications that look for optional settings
# below a prefix need that response, rather than a denial, to start.
CONSUL_READ_KEYS = Operation(
    name="consul-kv", permission="read", read_limit="unaffected", alternatives=("read-keys",), waits=True
)
_KEYS = ("keys", "deleted_keys", "deleted_prefixes")
CONSUL_WRITE_KEYS = Operation(
    name="consul-kv-write", permission="write-keys", read_limit="unaffected", writes=True, audit_subject=_KEYS
)
CONSUL_TRANSACTION = Operation(
    name="consul-txn",
    permission="read-keys",
    read_limit="applied",
    alternatives=("read",),
    writes=True,
    rate_limit="register",
    audit_subject=(*_KEYS, *_INSTANCES_OR_NODE),
)
CONSUL_READ_SESSIONS = Operation(
    name="consul-session", permission="sessions", read_limit="unaffected", alternatives=("read-keys",), waits=True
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
