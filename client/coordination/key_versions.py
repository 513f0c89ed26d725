"""The results of ``client.keys.history``, ``undo`` and ``restore``."""

from __future__ import annotations

from msgspec import Struct

from artemis.client.traffic import Actor


class KeyWrite(Struct, frozen=True):
    """One write of a key, without its value."""

    key: str
    """The key."""
    revision: int
    """The revision of the write. Reading the key at ``revision - 1`` returns what it replaced."""
    at: int
    """The time of the write, in milliseconds since 1970."""
    type: str
    """``put`` or ``delete``."""
    size: int | None = None
    """Bytes of the written value."""
    address: str | None = None
    """The IP address of the writer."""
    actor: Actor | None = None
    """The writer, if it had a token."""
    replaced: str = "dropped"
    """``retained`` if the previous value can be read, and ``absent`` if there was none. Otherwise the reason why it
    cannot: ``dropped``, ``purged``, ``session``, ``variable`` or ``receipt``."""


class KeyHistory(Struct, frozen=True):
    """A page of the writes of some keys."""

    events: tuple[KeyWrite, ...]
    """The writes, the oldest first."""
    older: str | None = None
    """The ``before`` of the next page, or None if this is the last."""
    complete_after: int = 0
    """The history has every write after this revision."""


class UndoStep(Struct, frozen=True):
    """What an undo or restore would do to one key."""

    key: str
    """The key."""
    action: str
    """``restore``, ``delete`` or ``skip``."""
    reason: str | None = None
    """Why it is skipped: ``changed``, ``dropped``, ``purged``, ``session`` or ``variable``."""


class UndoResult(Struct, frozen=True):
    """What an undo has done, or would do."""

    revision: int
    """The revision of the undo, which can be undone in turn. For a dry run, the current revision."""
    restored: int
    """Keys that got their earlier value back."""
    deleted: int
    """Keys that the undone revision had created."""
    skipped: int
    """Keys that a partial undo could not revert."""
    steps: tuple[UndoStep, ...] = ()
    """For a dry run, up to 1,000 of the keys, the skipped ones first."""


class RestoreResult(Struct, frozen=True):
    """What a restore has done, or would do."""

    revision: int
    """The revision of the restore, which can be undone. For a dry run, or if no key changed, the current revision."""
    to_revision: int
    """The revision to which the keys return."""
    restored: int
    """Keys that got their earlier value back."""
    deleted: int
    """Keys that did not exist at ``to_revision``."""
    skipped: int
    """Keys that a session owns, or owned at ``to_revision``. They stay as they are."""
    session_keys: tuple[str, ...]
    """The first 100 of the skipped keys."""
    undoable: str
    """Whether an undo can revert ``all`` of the restore, only ``some`` keys, or ``none``.

    The values that ``artemis apply`` takes from variables are not retained, so an undo cannot bring them back.
    """
    steps: tuple[UndoStep, ...] = ()
    """For a dry run, up to 1,000 of the keys, the skipped ones first."""
