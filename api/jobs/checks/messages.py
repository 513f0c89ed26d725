"""Messages between a node and its probing process."""

from __future__ import annotations

import msgspec

from artemis.api.common.checks.targets import CheckTarget
from artemis.api.service.checks.results import ProbeResult


class Configure(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """The settings of probes. Until the process has them, it allows no address."""

    networks: tuple[str, ...] = ()
    ca_pem: str | None = None


class Assign(msgspec.Struct, frozen=True, tag=True, array_like=True, gc=False):
    """Probe a check periodically. For a check that is assigned already, only the last two fields may differ."""

    check_id: int
    token: int
    """Identifies the assignment in results, so that a late result of an earlier assignment is not counted."""
    target: CheckTarget
    interval_ms: int
    is_healthy: bool
    """Probes of unhealthy checks tend to time out, so they may use only half of the sockets."""
    immediately: bool
    """Probe now, unless a probe is running."""


class Release(msgspec.Struct, frozen=True, tag=True, array_like=True, gc=False):
    """Stop probing a check, and cancel its running probe."""

    check_id: int


class ProbeOnce(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Probe a target for an operator."""

    request_id: int
    target: CheckTarget


Instruction = Configure | Assign | Release | ProbeOnce
"""The node sends lists of these."""


class Observation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One finished probe of an assigned check."""

    check_id: int
    token: int
    type: str
    result: ProbeResult | None
    """None if the process was overloaded."""


class ResultBatch(msgspec.Struct, array_like=True):
    """Probe results. Sent soon after a probe finishes, and at least twice a second as a heartbeat."""

    observations: list[Observation] = []
    responses: list[tuple[int, ProbeResult | None]] = []
    """Results of ``ProbeOnce``, by request id."""
    delay_ms: int = 0
    """How long the most overdue probe has been waiting to start."""
    skipped: int = 0
    """Probes that were left out since the last batch, because the process does not keep up."""
    dropped_log_lines: int = 0
    """The number of log lines that the probing process has dropped since it started."""
