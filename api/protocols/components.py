"""The objects of one node that its protocols build their routes from."""

from __future__ import annotations

from typing import NamedTuple

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.sockets import OpenSockets
from artemis.api.protocols.common.deployment import Deployment
from artemis.api.protocols.common.views import Views


class Components(NamedTuple):
    """The argument of every protocol's ``routes`` function. The metrics also read all fields except ``deps``."""

    deps: Dependencies
    deployment: Deployment
    sockets: OpenSockets
    views: Views
