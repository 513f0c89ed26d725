"""The objects of one node that its protocols build their routes from."""

from __future__ import annotations

from typing import NamedTuple

from artemis.api.http.context import HandlerContext
from artemis.api.http.sockets import OpenSockets
from artemis.api.protocols.artemis.push.sessions import Sessions
from artemis.api.protocols.artemis.status.deployment import Deployment
from artemis.api.protocols.artemis.watch.shared import Watches
from artemis.api.protocols.common.views import Views


class Components(NamedTuple):
    """The argument of every protocol's ``routes`` function. All but ``context`` are shared with the metrics."""

    context: HandlerContext
    deployment: Deployment
    sockets: OpenSockets
    watches: Watches
    sessions: Sessions
    views: Views
