"""The problems and metrics of the sync."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Literal, get_args

from artemis.api.programs.kubernetes.settings import Direction
from artemis.api.programs.mirror.status import BaseStatus, Problem, left_out_problems

__all__ = ["Problem", "Reason", "Status", "left_out_problems"]

Reason = Literal[
    "api-server",
    "registry",
    "forbidden",
    "hidden",
    "annotation",
    "name-conflict",
    "taken-over",
    "no-address",
    "no-instances",
    "rejected",
    "address-family",
    "unusable-address",
    "no-port",
]
_OUTAGES: tuple[Reason, ...] = ("api-server", "registry", "hidden")


class Status(BaseStatus):
    """The status of ``artemis-kubernetes``."""

    def __init__(self, directions: Iterable[Direction]) -> None:
        super().__init__("kubernetes", directions, get_args(Reason), _OUTAGES)
        self.outage_seconds = self.gauge(
            "api_outage_seconds", "Time since listing or watching began to fail; 0 while it works.", "namespace"
        )
        self.has_listed: Callable[[], bool] = lambda: True
        """Whether this process has read anything from Kubernetes that it is still allowed to read."""

    @property
    def is_ready(self) -> bool:
        """Readiness also requires a successful list from Kubernetes.

        Otherwise a rollout could replace a working replica with one that cannot reach the API server or lacks all its
        Roles.
        """
        return super().is_ready and self.has_listed()
