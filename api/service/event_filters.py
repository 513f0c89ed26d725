"""What the histories of instances, keys and locks share: the actor of an event, filters and pages."""

from __future__ import annotations

from typing import Annotated, NamedTuple, Self

from msgspec import UNSET, Meta, Struct, UnsetType

from artemis.access.actor import Actor
from artemis.api.common.text import whole_number
from artemis.errors import InvalidInput

Position = tuple[int, ...]
"""The sort key of an event in its history. It is unique, the same on all nodes, and greater for a later event."""


class ActorInfo(Struct, frozen=True, gc=False):
    """Who made a change, as the node has verified it."""

    token: Annotated[str, Meta(description="The name of the token. Several are separated by commas.")]
    subject: Annotated[str, Meta(description="For a JWT, the value of its issuer's name claim.")] | None = None

    @classmethod
    def of(cls, actor: Actor | None) -> Self | UnsetType:
        return UNSET if actor is None else cls(actor.token, actor.subject)


class EventFilter(NamedTuple):
    """Selects events of any history. The default selects all."""

    until_ms: int | None = None
    actor: str = ""
    """The name of a token, or a subject. The node has verified both."""
    before: Position | None = None
    """The oldest event of the previous page."""
    by: str = ""
    """Like ``actor``, but also an author whom the caller has named, or the caller's IP address."""

    def matches(self, position: Position, at_ms: int, actor: Actor | None, *names: str | None) -> bool:
        """``names``: what else names the author of the event, which is its ``by`` and its ``address``."""
        if self.before is not None and position >= self.before:
            return False
        if self.until_ms is not None and at_ms > self.until_ms:
            return False
        if self.actor and not (actor and actor.matches(self.actor)):
            return False
        return not self.by or self.by in names or bool(actor and (actor.matches(self.by) or self.by == actor.token))


def format_position(position: Position | None) -> str | UnsetType:
    """Format a page cursor for the response field ``older``.

    The field is not called ``next``, because released CLI versions automatically follow ``next`` to the last page.
    """
    return UNSET if position is None else "-".join(map(str, position))


def parse_position(text: str, length: int) -> Position | None:
    """Parse the parameter ``before`` of a history whose positions have ``length`` numbers. Raises ``InvalidInput``."""
    if not text:
        return None
    numbers = [whole_number(part) for part in text.split("-", length)]
    if len(numbers) != length or None in numbers:
        raise InvalidInput("before", "must be the value of older in a previous response")
    return tuple(number for number in numbers if number is not None)


def actor_suffix(actor: Actor | None) -> str:
    """The text that follows an author's name or address in a message, such as `` (ann@corp.example, token shop)``."""
    if actor is None:
        return ""
    return f" ({actor.subject}, token {actor.token})" if actor.subject else f" (token {actor.token})"
