"""What a node and a reader tell each other. Times are those of ``RequestAgeTracker.now``, which all processes share.

The node sends ``Settings``, the chunks of a snapshot, an empty chunk, and then a ``Batch`` for each turn with news.
"""

from __future__ import annotations

from msgspec import Struct, msgpack

from artemis.api.config.settings import HttpSettings
from artemis.api.metrics import RequestStats
from artemis.auth.tokens import UseTokens
from artemis.consensus.status import NodeStatus

UNREAD_BYTES_MAX = 64 * 1024 * 1024
"""What one side keeps for the other. With more, the reader is replaced."""

Wanted = int | UseTokens | None
"""A revision to wait for, a command to propose, or None for a barrier."""


class _Message(Struct, frozen=True, array_like=True, tag=True):
    """Known by the name of its class."""


class Settings(_Message, frozen=True):
    """Those of the node that a reader needs."""

    http: HttpSettings
    keep_alive_s: int
    log_level: str
    log_format: str


class Applied(_Message, frozen=True):
    """An entry of the log."""

    index: int
    payload: bytes


class Question(_Message, frozen=True):
    """Something for which requests of a reader wait."""

    number: int
    wanted: Wanted
    timeout_ms: int


class Reply(_Message, frozen=True):
    """The end of a ``Question``. It comes after all entries that the node had applied by then."""

    number: int
    error: str | None


class Loan(_Message, frozen=True):
    """A connection that changes hands. Its file descriptor goes to the reader over a second socket."""

    number: int
    received: bytes
    """Read, and not answered."""
    since: float
    """These bytes, and those still in the socket, arrived later."""
    unsent: bytes = b""
    """The rest of an answer that the client is slow to read."""
    ended: bool = False
    """It is to be closed."""


class Batch(_Message, frozen=True):
    """News, and the node after them."""

    news: list[Applied | Reply | Loan | Settings]
    changes: int
    """See ``Feed.changes``."""
    state: tuple[int, int] | None
    """Revision and digest. None: the reader must give everything back."""
    tick: int
    at: float
    status: NodeStatus


class Report(_Message, frozen=True):
    """The reader has reached a tick. None: it has given everything back."""

    tick: int | None
    requests: RequestStats
    """Since the last report."""


# Addresses in settings are subclasses of str.
SETTINGS = msgpack.Decoder(Settings, dec_hook=lambda kind, text: kind(text))
BATCH = msgpack.Decoder(Batch, dec_hook=SETTINGS.dec_hook)
CHUNK = msgpack.Decoder(bytes)
OF_READER: msgpack.Decoder[Question | Loan | Report] = msgpack.Decoder(Question | Loan | Report)
