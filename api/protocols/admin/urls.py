"""The routes for operators that the Java and Rust servers did not have."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from starlette.routing import BaseRoute

from artemis.api.http.responses import ApiResponse
from artemis.api.http.routing import GET, POST, Handler
from artemis.api.protocols.admin import (
    apply,
    failover,
    history,
    hosts,
    instances,
    issuers,
    losses,
    mirror,
    reports,
    rules,
    teams,
    tokens,
    traffic,
)
from artemis.api.protocols.admin.backups import BackupRoute
from artemis.api.protocols.admin.checks import CheckRoutes
from artemis.api.protocols.admin.export import get_export
from artemis.api.protocols.admin.member_queries import QueryRouter
from artemis.api.protocols.admin.members import change_members
from artemis.api.protocols.admin.readers import ReaderList
from artemis.api.protocols.admin.regions import RegionRoutes
from artemis.api.protocols.admin.status import NodeRoutes
from artemis.api.protocols.admin.watchers import WatcherList
from artemis.api.protocols.common.responses import http_error
from artemis.api.protocols.common.routing import BARE, RouteSpec, api_mounts
from artemis.api.protocols.components import Components
from artemis.api.protocols.dialects import DialectPolicy
from artemis.api.protocols.dialects.java import JAVA
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.protocols.dialects.snake import SNAKE
from artemis.api.service import operations
from artemis.api.service.operations import Operation
from artemis.errors import ArtemisError

# Directly under /api/, these routes always default to snake_case, whatever the setting snake_default says. That
# setting exists for clients of the Rust server, which never call these routes.
route = partial(RouteSpec, root_dialects=DialectPolicy(SNAKE, JAVA))


def admin_write(path: str, handler: Handler, operation: Operation) -> RouteSpec:
    """A POST route whose refusals have no ``response_status``, and distinguish 404 and 409 from 400."""

    async def serve(request: DialectRequest) -> ApiResponse:
        try:
            return await handler(request)
        except ArtemisError as exc:
            raise http_error(exc) from exc

    return route(POST, path, serve, operation)


def routes(components: Components) -> Iterator[BaseRoute]:
    deps = components.deps
    checks = CheckRoutes(deps, components.deployment)
    backup = BackupRoute(deps, str(components.deployment.location["appId"] or ""))
    regions = RegionRoutes(deps, components.deployment)
    specs = (
        route(POST, "/pull-out", partial(traffic.pull_out, deps), operations.PULL_OUT),
        route(POST, "/bring-back", partial(traffic.bring_back, deps), operations.BRING_BACK),
        route(POST, "/release", partial(rules.release, deps), operations.RELEASE_RULE),
        route(POST, "/rules/set", partial(rules.set_rule, deps), operations.SET_RULE),
        route(POST, "/rules/promote", partial(rules.promote, deps), operations.PROMOTE_GROUP),
        route(POST, "/rules/rollback", partial(rules.roll_back, deps), operations.ROLL_BACK_RULE),
        route(POST, "/rules/delete", partial(rules.delete_rule, deps), operations.DELETE_RULE),
        route(GET, "/history", partial(history.history, deps), operations.GET_HISTORY),
        route(GET, "/history/availability", partial(history.availability, deps), operations.GET_AVAILABILITY),
        route(GET, "/outages", partial(history.outages, deps), operations.LIST_OUTAGES),
        route(GET, "/why", partial(reports.why, deps, components.deployment), operations.EXPLAIN),
        route(GET, "/services", partial(reports.services, deps), operations.LIST_SERVICES),
        route(GET, "/instances", partial(reports.instances, deps), operations.LIST_INSTANCES),
        admin_write("/instances/register", partial(instances.register, deps), operations.REGISTER_INSTANCE),
        admin_write("/instances/unregister", partial(instances.unregister, deps), operations.UNREGISTER_INSTANCE),
        route(GET, "/machines", partial(reports.machines, deps), operations.LIST_MACHINES),
        route(GET, "/lost-services", partial(losses.lost_services, deps), operations.LIST_LOST_SERVICES),
        route(POST, "/lost-services/dismiss", partial(losses.dismiss, deps), operations.DISMISS_LOSSES),
        route(GET, "/mirror/instances", partial(mirror.instances, deps), operations.MIRROR_READ),
        route(POST, "/mirror/write", partial(mirror.write, deps), operations.MIRROR_WRITE),
        route(GET, "/traffic", partial(traffic.list_traffic, deps), operations.GET_TRAFFIC),
        route(GET, "/checks", checks.checks, operations.LIST_CHECKS),
        route(POST, "/checks/report", checks.report, operations.REPORT_CHECK, response="heartbeat"),
        route(POST, "/checks/run", checks.run, operations.RUN_CHECKS),
        admin_write("/members/change", partial(change_members, deps, components.deployment), operations.CHANGE_MEMBERS),
        route(GET, "/snapshot", backup.get, operations.BACK_UP),
        route(GET, "/tokens", partial(tokens.list_tokens, deps), operations.LIST_TOKENS),
        admin_write("/tokens/create", partial(tokens.create, deps), operations.CREATE_TOKEN),
        admin_write("/tokens/delete", partial(tokens.delete, deps), operations.DELETE_TOKEN),
        admin_write("/tokens/update", partial(tokens.update, deps), operations.UPDATE_TOKEN),
        admin_write("/tokens/rotate", partial(tokens.rotate, deps), operations.ROTATE_TOKEN),
        route(GET, "/whoami", partial(tokens.whoami, deps), operations.WHOAMI),
        route(GET, "/issuers", partial(issuers.list_issuers, deps), operations.LIST_ISSUERS),
        admin_write("/issuers/add", partial(issuers.add_issuer, deps), operations.ADD_ISSUER),
        admin_write("/issuers/remove", partial(issuers.remove_issuer, deps), operations.REMOVE_ISSUER),
        route(GET, "/teams", partial(teams.list_teams, deps), operations.LIST_TEAMS),
        admin_write("/teams/set", partial(teams.set_team, deps), operations.SET_TEAM),
        admin_write("/teams/delete", partial(teams.delete_team, deps), operations.DELETE_TEAM),
        route(GET, "/hosts", partial(hosts.list_hosts, deps), operations.LIST_HOSTS),
        admin_write("/hosts/declare", partial(hosts.declare, deps), operations.DECLARE_HOST),
        admin_write("/hosts/undeclare", partial(hosts.undeclare, deps), operations.UNDECLARE_HOST),
        admin_write("/hosts/end-maintenance", partial(hosts.end_maintenance, deps), operations.END_HOST_MAINTENANCE),
        route(GET, "/export", partial(get_export, deps), operations.READ_EXPORT),
        route(GET, "/regions", regions.regions, operations.LIST_REGIONS),
        admin_write("/regions/export", regions.export, operations.EXPORT_REGION),
        admin_write("/regions/unexport", regions.unexport, operations.UNEXPORT_REGION),
        admin_write("/regions/import", regions.import_region, operations.IMPORT_REGION),
        admin_write("/regions/remove", regions.remove, operations.REMOVE_REGION),
        route(GET, "/failover", partial(failover.policies, deps), operations.LIST_FAILOVER),
        route(POST, "/failover", partial(failover.set_policy, deps), operations.SET_FAILOVER),
        route(POST, "/apply", partial(apply.apply, deps), operations.APPLY),
        route(GET, "/apply/definitions", partial(apply.definitions, deps), operations.LIST_DEFINITIONS),
    )
    yield from api_mounts(deps, "", specs, (BARE,), is_own=True)

    status = NodeRoutes(deps, components.deployment)
    queries = QueryRouter(deps.node, components.deployment.member_queries)
    status_specs = (
        route(
            GET,
            "/listeners",
            WatcherList(deps, components.deployment, queries).get,
            operations.LIST_WATCHERS,
            response="cluster-status",
        ),
        route(GET, "/readers", ReaderList(deps, queries).get, operations.LIST_READERS),
        route(GET, "/report", status.report, operations.GET_REPORT, response="cluster-status"),
        route(GET, "/debug", status.debug, operations.DEBUG),
        route(POST, "/reload", status.reload, operations.RELOAD),
    )
    yield from api_mounts(deps, "/status", status_specs, (BARE,), is_own=True)
