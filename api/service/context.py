"""Who makes a call to the service layer, and how much time it has."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from msgspec import Struct

from artemis.api.service.access.auth import Principal
from artemis.errors import Unavailable


class Deadline(Struct, frozen=True, gc=False):
    """A timeout that counts from the arrival of a request, so that time spent in queues counts too."""

    timeout_ms: int
    elapsed: Callable[[], float] | None = None
    """Returns the age of the request in seconds. None if that is unknown: each step then gets the whole timeout."""

    def remaining_ms(self) -> int:
        """The time that is left. Raises ``Unavailable`` (definite) if the deadline has passed."""
        if self.elapsed is None:
            return self.timeout_ms
        waited_ms = int(self.elapsed() * 1000)
        if waited_ms >= self.timeout_ms:
            raise Unavailable(
                f"the request may be {waited_ms} ms old, because this node was stalled or busy; its timeout is "
                f"{self.timeout_ms} ms",
                definite=True,
            )
        return self.timeout_ms - waited_ms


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
    """How long the client's connection was idle before this call. A client that sends rarely can wait a little."""
    may_repeat: bool = False
    """The client's connection would recognize the same request again."""
    describe: Callable[[], Mapping[str, object]] = dict
    """Returns the details of the call for the audit log. Batch writes set it before they propose, so it is also
    available when they raise."""
