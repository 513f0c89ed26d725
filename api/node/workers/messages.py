"""What the consensus process tells its workers, apart from the replicated state."""

from __future__ import annotations

from msgspec import Struct

from artemis.access.tokens import Token
from artemis.api.config.settings import HttpSettings
from artemis.api.jobs.supervisor import ChildState
from artemis.api.service.findings import HealthFinding
from artemis.consensus.status import MemberList, NodeStatus
from artemis.consensus.tls.certificates import TlsPolicy


class Setup(Struct, frozen=True):
    """A worker's settings that cannot change while the node runs."""

    http: HttpSettings
    connections_max: int
    lines_bytes_max: int
    keep_alive_s: int
    shutdown_timeout_s: int
    uses_tls: list[bool]
    """Whether each listening socket uses TLS."""
    own_token: Token
    is_audited: bool


class Settings(Struct, frozen=True):
    """The settings that a reload may change.

    Workers do not read the configuration files themselves, because the node may have rejected their contents.
    """

    http: HttpSettings
    log_level: str
    log_style: str
    """The setting ``log_format``: ``text`` or ``json``."""
    location: dict[str, str | int | None]
    properties: dict[str, str]
    weaknesses: list[str]
    tls: tuple[list[bytes], TlsPolicy] | None
    """The contents of the ``TlsFiles``."""


class Tick(Struct, frozen=True, array_like=True):
    """Node status that the consensus process sends to its workers periodically. Their copy may be slightly stale."""

    number: int
    at: float
    """When the status was read, on ``request_age.CLOCK``, which all processes share."""
    status: NodeStatus
    members: MemberList
    children: list[ChildState]
    job_findings: list[HealthFinding]


class Position(Struct, frozen=True, array_like=True):
    """The last message of each batch sent to a worker: the state that the worker must have after applying the batch."""

    sequence: int
    """How many times the state or the settings have changed (``shared_memory.SEQUENCE``)."""
    revision: int
    digest: int
