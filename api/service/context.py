"""Who makes a call to the service layer, and how much time it has."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence

from msgspec import Struct

from artemis.access.actor import Actor
from artemis.api.service.access.principal import Principal
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import Unavailable
from artemis.part import Command
from artemis.transactions import Transaction

AuditLine = tuple[str, Mapping[str, object]]
"""The name of an operation, and its details."""


class Deadline(Struct, frozen=True, gc=False):
    """A timeout that counts from the arrival of a request, so that time spent in queues counts too.

    While disks or connections are slow, the cluster measures an *allowance*: extra time that is added to default
    timeouts. The allowance is read at each check and never stored. So it also helps a request that is already running
    when the cluster becomes slow, and a cached deadline cannot be outdated.
    """

    timeout_ms: int
    """The timeout on a healthy cluster."""
    elapsed: Callable[[], float] | None = None
    """Returns the age of the request in seconds. None if that is unknown: each step then gets the whole timeout."""
    extension_ms_max: int = 0
    """The most that the allowance may add to the timeout. 0 if the client has set the timeout."""

    @classmethod
    def default(cls, timeout_ms: int, timeout_ms_max: int, elapsed: Callable[[], float] | None = None) -> Deadline:
        """The deadline of a request that names no timeout. A slow cluster extends it up to ``timeout_ms_max``."""
        return cls(timeout_ms, elapsed, max(0, timeout_ms_max - timeout_ms))

    def extended_ms(self, node: ReplicatedRegistry) -> int:
        """The timeout, including the current allowance."""
        if not self.extension_ms_max:
            return self.timeout_ms
        return self.timeout_ms + min(node.serving_status().allowance_ms, self.extension_ms_max)

    def remaining(self, node: ReplicatedRegistry) -> Deadline:
        """Return this deadline, counted from now. Raises ``Unavailable`` (definite) if it has passed.

        Its ``timeout_ms`` is zero or negative if only the allowance is left.
        """
        if self.elapsed is None:
            return self
        waited_ms = int(self.elapsed() * 1000)
        if waited_ms >= self.timeout_ms and waited_ms >= (extended_ms := self.extended_ms(node)):
            raise Unavailable(
                f"the request may be {waited_ms} ms old, because this node was stalled or busy; its timeout is "
                f"{extended_ms} ms",
                definite=True,
            )
        return Deadline(self.timeout_ms - waited_ms, None, self.extension_ms_max)

    def remaining_ms(self, node: ReplicatedRegistry) -> int:
        """The time that is left with the current allowance. Raises ``Unavailable`` (definite) if there is none."""
        return self.remaining(node).extended_ms(node)

    def started(self) -> Deadline:
        """This deadline for a loop that checks it repeatedly. If the request's age is unknown, it counts from now."""
        if self.elapsed is not None:
            return self
        clock = asyncio.get_running_loop().time
        started_at = clock()
        return Deadline(self.timeout_ms, lambda: clock() - started_at, self.extension_ms_max)


def read_barrier(node: ReplicatedRegistry, deadline: Deadline) -> Awaitable[None]:
    """Wait for ``node.barrier`` until ``deadline``. Raises ``Unavailable`` (definite)."""
    left = deadline.remaining(node)
    return node.barrier(timeout_ms=left.timeout_ms, extension_ms_max=left.extension_ms_max)


class CallContext(Struct):
    """The first argument of every write."""

    deadline: Deadline
    principal: Principal | None = None
    """None while access control is off."""
    address: str | None = None
    """IP address of the client, for the history."""
    request_id: str | None = None
    """Makes a retry return the result of the first attempt instead of writing again."""
    idle_s: float = 0.0
    """How long the client's connection was idle before this call.

    A heartbeat is delayed for batching by at most a tenth of this time, so back-to-back requests are not slowed down.
    """
    may_repeat: bool = False
    """Whether the server can cache this heartbeat, and serve identical requests without running the handler."""
    describe: Callable[[], Mapping[str, object]] = dict
    """Returns the details of the call for the audit log. Batch writes set it before they propose, so it is also
    available when they raise."""
    included_lines: Sequence[AuditLine] = ()
    """Further lines for the audit log: changes within this call that also have an operation of their own."""

    @property
    def actor(self) -> Actor | None:
        """The author of the caller's changes. None without a token."""
        return None if self.principal is None else self.principal.actor

    def actor_of(self, command: Command) -> Actor | None:
        """The actor to propose with ``command``. Renewals and the reports of checks have none."""
        steps = command.steps if isinstance(command, Transaction) else (command,)
        if self.principal is not None:
            for step in steps:
                if not step.is_renewal:
                    return self.principal.actor
        return None
