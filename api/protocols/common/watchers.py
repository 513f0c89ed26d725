"""A row in the list of watchers, which both the node and its xDS process produce."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from artemis.access.actor import Actor

ROWS_MAX = 1_000
SERVICES_SHOWN = 20


class Listener(Struct, kw_only=True):
    """A watcher, and the number of changes that the node has not sent to it yet."""

    address: Annotated[str | None, Meta(description="Absent behind a proxy.")] = None
    services: Annotated[list[str] | None, Meta(description="At most 20. Absent if all services are watched.")] = None
    service_count: int | None = None
    behind: int
    protocol: Annotated[str | None, Meta(description="`xds` for an xDS stream. Absent for HTTP.")] = None
    client_id: Annotated[str | None, Meta(description="The node id that an xDS client has sent.")] = None
    user_agent: Annotated[str | None, Meta(description="The library and version of an xDS client.")] = None
    token: Annotated[str | None, Meta(description="The name of its token.")] = None
    subject: Annotated[str | None, Meta(description="The subject of its JWT.")] = None
    node_id: Annotated[str | None, Meta(description="The member that it is connected to. Only with `members=all`.")] = (
        None
    )

    def set_actor(self, actor: Actor | None) -> None:
        if actor is not None:
            self.token = actor.token
            self.subject = actor.subject
