"""The routes for operators that the Java and Rust servers did not have."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from starlette.routing import BaseRoute

from artemis.api.http.context import JAVA, SNAKE
from artemis.api.http.routing import GET, POST
from artemis.api.protocols.admin.backups import BackupRoute
from artemis.api.protocols.admin.members import change_members
from artemis.api.protocols.admin.tokens import TokenRoutes
from artemis.api.protocols.admin.traffic.history import history
from artemis.api.protocols.admin.traffic.listing import ListingRoutes
from artemis.api.protocols.admin.traffic.operations import TrafficRoutes
from artemis.api.protocols.admin.traffic.why import why
from artemis.api.protocols.artemis.dialects import Spoken
from artemis.api.protocols.artemis.status.routes import StatusRoutes
from artemis.api.protocols.artemis.watch.listeners import listeners
from artemis.api.protocols.common.routing import BARE, Operation, api_mounts
from artemis.api.protocols.components import Components

# No client of the Rust server calls these routes, so without a prefix they ignore the setting snake_default.
operation = partial(Operation, root_dialects=Spoken(SNAKE, JAVA))


def routes(components: Components) -> Iterator[BaseRoute]:
    context = components.context
    traffic, listing, tokens = TrafficRoutes(context), ListingRoutes(context), TokenRoutes(context)
    backup = BackupRoute(context, str(components.deployment.place["appId"] or ""))
    operations = (
        operation(POST, "/pull-out", traffic.pull_out, "operate", "pull-out", "operate", "manage"),
        operation(POST, "/bring-back", traffic.bring_back, "operate", "bring-back", "operate", "manage"),
        operation(POST, "/release", traffic.release, "operate", "release", "operate", "manage"),
        operation(GET, "/history", partial(history, context), "read", "history", "history"),
        operation(GET, "/why", partial(why, context), "read", "why", "history"),
        operation(GET, "/services", listing.services, "read", "list-services", "history"),
        operation(GET, "/instances", listing.instances, "read", "list-instances", "history"),
        operation(GET, "/traffic", traffic.traffic, "read", "traffic", "history"),
        operation(
            POST, "/members/change", partial(change_members, context), "admin", "change-members", "change-members"
        ),
        operation(GET, "/snapshot", backup.get, "admin", "snapshot", "snapshot"),
        operation(GET, "/tokens", tokens.tokens, "admin", "tokens", "tokens"),
        operation(POST, "/tokens/create", tokens.create, "admin", "create-token", "tokens"),
        operation(POST, "/tokens/delete", tokens.delete, "admin", "delete-token", "tokens"),
    )
    yield from api_mounts(context, "", operations, (BARE,))

    status = StatusRoutes(context, components.deployment, components.sockets)
    status_operations = (
        operation(GET, "/listeners", partial(listeners, context), "read", "status", "cluster-status"),
        operation(GET, "/report", status.report, "read", "status", "cluster-status"),
        operation(GET, "/debug", status.debug, "operate", "status", "debug"),
        operation(POST, "/reload", status.reload, "admin", "reload", "reload"),
    )
    yield from api_mounts(context, "/status", status_operations, (BARE,))
