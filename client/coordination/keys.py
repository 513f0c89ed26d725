"""``client.keys``: linearizable reads, writes and transactions on keys."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import TypeVar

from msgspec import Struct

from artemis.client.connection.watch import watch_events
from artemis.client.coordination import calls
from artemis.client.coordination.coordinator import Coordinator
from artemis.client.coordination.key_versions import KeyHistory, RestoreResult, UndoResult
from artemis.client.coordination.key_view import KeyView, OnChange, follow_keys, read_keys
from artemis.client.coordination.key_watch import KeyCursor, KeyEntry, KeyEvent
from artemis.client.coordination.locks import LockHandle, SessionHandle, token_headers_of
from artemis.client.errors import ConditionFailed, LockLost
from artemis.errors import InvalidInput

T = TypeVar("T")

Value = bytes | bytearray | memoryview | str
"""Text is stored as UTF-8."""


@dataclass(frozen=True, slots=True)
class Put:
    """A step of a transaction that writes a key. A key with a ``session`` is deleted when the session ends."""

    key: str
    value: Value = field(repr=False)
    flags: int = 0
    session: SessionHandle | None = None


@dataclass(frozen=True, slots=True)
class Delete:
    """A step of a transaction that deletes a key or, with ``prefix``, all keys that begin with ``key``."""

    key: str
    prefix: bool = False


class _Failure(Struct):
    index: int
    revision: int = 0


class _Result(Struct):
    revision: int
    succeeded: bool
    failed: list[_Failure] = []
    deleted: int = 0


class _EntryResponse(Struct):
    entry: KeyEntry | None = None


class _DeletionPreview(Struct):
    deleted: int


class _Purged(Struct):
    purged: int


class KeysHandle:
    """The keys of the cluster.

    Writes take ``expected_revision`` (0: the key must not exist), and raise ``ConditionFailed`` if the key has a
    different revision. With ``lock``, they apply only if that lock is still held when they commit, and raise
    ``LockLost`` otherwise. All methods may raise ``InvalidInput``, ``Refused`` or ``Unavailable``.
    """

    def __init__(self, client: Coordinator) -> None:
        self._client = client

    async def _read(self, what: str, path: str, query: Mapping[str, object], response_type: type[T]) -> T:
        client = self._client
        client.runtime.check_usable()
        return await client.connection.read(calls.get(client.factory, what, path, query, response_type))

    async def _write(self, what: str, path: str, body: Mapping[str, object], response_type: type[T]) -> T:
        client = self._client
        client.runtime.check_usable()
        return await client.connection.call(calls.post(client.factory, what, path, body, response_type))

    async def _transact(
        self,
        steps: Sequence[Put | Delete],
        expected: Mapping[str, int | None],
        lock: LockHandle | None,
        *,
        force: bool = False,
    ) -> _Result:
        client = self._client
        client.runtime.check_usable()
        revisions = [(key, revision) for key, revision in expected.items() if revision is not None]
        conditions: list[dict[str, object]] = [{"key": key, "revision": revision} for key, revision in revisions]
        if lock is not None:
            if not isinstance(lock, LockHandle):
                raise InvalidInput("lock", f"must be the result of client.lock, not {type(lock).__name__}")
            conditions.append({"lock": lock.name, "token": lock.token})
        body: dict[str, object] = {"conditions": conditions, "operations": [_encode_step(step) for step in steps]}
        if any(isinstance(step, Delete) and step.prefix for step in steps):
            body["force"] = force  # also if it is False, so that a node without the guard refuses the request
        what = f"write of the key {steps[0].key!r}" if len(steps) == 1 else f"transaction of {len(steps)} steps"
        sessions = [step.session for step in steps if isinstance(step, Put) and step.session is not None]
        headers = token_headers_of(sessions[0]) if sessions else {}
        call = calls.post(client.factory, what, "/keys/transaction", body, _Result, headers=headers)
        result = await client.connection.call(call)
        if result.succeeded:
            return result
        if lock is not None and any(failure.index == len(revisions) for failure in result.failed):
            raise LockLost(f"the token {lock.token} no longer holds the lock {lock.name!r}; nothing was changed")
        failure = result.failed[0]
        key, wanted = revisions[failure.index]
        actual = f"has revision {failure.revision}" if failure.revision else "does not exist"
        message = f"the key {key!r} {actual}, but {f'revision {wanted}' if wanted else 'no such key'} was expected"
        raise ConditionFailed("condition-failed", message, revision=failure.revision, epoch=0)


class AsyncKeys(KeysHandle):
    """The keys of an ``AsyncArtemisClient``; see ``KeysHandle`` for conditions and errors."""

    async def get(self, key: str, *, revision: int | None = None) -> KeyEntry | None:
        """Read a key. Return None if it does not exist.

        With ``revision``, read it as it was then. That requires the permission to write the key, and raises ``Refused``
        with the code ``not-retained`` if that version is no longer retained.
        """
        calls.require_text("key", key)
        path = "/keys/get" if revision is None else "/keys/version"
        query = {"key": key, "revision": revision}
        return (await self._read(f"read of the key {key!r}", path, query, _EntryResponse)).entry

    async def list(self, prefix: str = "") -> tuple[KeyEntry, ...]:
        """Read all keys that begin with ``prefix`` as of one revision, sorted by key."""
        return (await read_keys(self._client, KeyCursor(self._client.factory, prefix, None))).entries

    async def put(
        self,
        key: str,
        value: Value,
        *,
        expected_revision: int | None = None,
        lock: LockHandle | None = None,
        flags: int = 0,
        session: SessionHandle | None = None,
    ) -> int:
        """Write a key, and return the revision of the write.

        ``flags`` is a 64-bit number stored with the key. A key with a ``session`` is deleted when the session ends.
        """
        calls.require_text("key", key)
        return (await self._transact([Put(key, value, flags, session)], {key: expected_revision}, lock)).revision

    async def delete(self, key: str, *, expected_revision: int | None = None, lock: LockHandle | None = None) -> bool:
        """Delete a key. Return whether it existed."""
        calls.require_text("key", key)
        return (await self._transact([Delete(key)], {key: expected_revision}, lock)).deleted > 0

    async def delete_prefix(
        self, prefix: str, *, lock: LockHandle | None = None, dry_run: bool = False, force: bool = False
    ) -> int:
        """Delete all keys that begin with ``prefix``. Return their number.

        Without ``force``, raises ``InvalidInput`` for the empty prefix, and ``Refused`` (code ``irreversible``) if the
        deletion is too large to undo. A dry run only counts, and fails as the deletion would.
        """
        if dry_run:
            calls.require_text("prefix", prefix)
            what = f"preview of the deletion of {prefix!r}"
            query = {"prefix": prefix, "force": force}
            return (await self._read(what, "/keys/preview-delete", query, _DeletionPreview)).deleted
        return (await self._transact([Delete(prefix, prefix=True)], {}, lock, force=force)).deleted

    async def transaction(
        self,
        steps: Iterable[Put | Delete],
        *,
        expected_revisions: Mapping[str, int] | None = None,
        lock: LockHandle | None = None,
        force: bool = False,
    ) -> int:
        """Apply all ``steps`` or none, and return the revision that they share.

        A step that deletes a prefix is refused as in ``delete_prefix``, unless ``force`` is set.
        """
        return (await self._transact(tuple(steps), expected_revisions or {}, lock, force=force)).revision

    async def history(
        self,
        prefix: str = "",
        *,
        exact: bool = False,
        actor: str | None = None,
        until_ms: int | None = None,
        limit: int = 100,
        before: str | None = None,
    ) -> KeyHistory:
        """List the last ``limit`` retained writes of the keys that begin with ``prefix``, or of the ``exact`` key.

        ``actor`` selects a token or subject, and ``until_ms`` the latest time, in milliseconds since 1970. For the next
        page, pass the result's ``older`` as ``before``.
        """
        calls.require_text("prefix", prefix)
        selection = {"key" if exact else "prefix": prefix}
        query = {**selection, "actor": actor, "until": until_ms, "limit": limit, "before": before}
        return await self._read(f"history of the keys {prefix!r}", "/keys/history", query, KeyHistory)

    async def undo(
        self, revision: int, *, prefix: str = "", partial: bool = False, dry_run: bool = False
    ) -> UndoResult:
        """Restore what the write at ``revision`` has replaced in the keys that begin with ``prefix``, atomically.

        Raises ``Refused`` and changes nothing if a key has other content now (code ``conflict``), a version is gone
        (``not-retained``), or a quota would be exceeded (``quota``). ``partial`` skips keys that cannot be reverted.
        """
        calls.require_text("prefix", prefix)
        what = f"undo of revision {revision}"
        fields = {"revision": revision, "prefix": prefix, "partial": partial}
        if dry_run:
            return await self._read(what, "/keys/preview-undo", fields, UndoResult)
        return await self._write(what, "/keys/undo", fields, UndoResult)

    async def restore(
        self, prefix: str, to: int | datetime, *, dry_run: bool = False, force: bool = False
    ) -> RestoreResult:
        """Atomically restore the keys that begin with ``prefix`` to a revision, or to a timezone-aware time.

        Keys of sessions stay as they are. Raises ``Refused`` and changes nothing if a version is gone (code
        ``not-retained``), or a quota would be exceeded (``quota``). The empty prefix requires ``force``.
        """
        calls.require_text("prefix", prefix)
        fields: dict[str, object] = {"prefix": prefix, "force": force}
        if isinstance(to, datetime) and to.utcoffset() is not None:
            fields["at"] = max(0, round(to.timestamp() * 1_000_000) // 1000)
        elif type(to) is int:
            fields["revision"] = to
        else:
            raise InvalidInput("to", f"must be a revision, or a datetime with a time zone, not {to!r}")
        what = f"restore of the keys {prefix!r}"
        if dry_run:
            return await self._read(what, "/keys/preview-restore", fields, RestoreResult)
        return await self._write(what, "/keys/restore", fields, RestoreResult)

    async def purge(self, key: str, *, prefix: bool = False, dry_run: bool = False, force: bool = False) -> int:
        """Erase the earlier values of a key or, with ``prefix``, of all that begin with ``key``. Return their number.

        Current values stay. Without ``force``, raises ``InvalidInput`` for the empty prefix, and ``Refused`` (code
        ``not-found``) if there is neither such a key nor an earlier value. A dry run only counts, and fails likewise.
        """
        calls.require_text("key", key)
        what = f"purge of the key {key!r}"
        fields = {"prefix" if prefix else "key": key, "force": force}
        if dry_run:
            return (await self._read(what, "/keys/preview-purge", fields, _Purged)).purged
        return (await self._write(what, "/keys/purge", fields, _Purged)).purged

    def watch(self, prefix: str = "", *, since: int | None = None) -> AsyncIterator[KeyEvent]:
        """Yield every change of the keys that begin with ``prefix``, once and in order, until the client is closed.

        The watch continues after revision ``since``. Without it, the first event is a ``KeyState``. Another one follows
        if the nodes no longer keep the missed changes, or the cluster was rebuilt. During an outage, it yields
        ``WatchInterrupted``.
        """
        self._client.runtime.check_usable()
        return watch_events(self._client.connection, KeyCursor(self._client.factory, prefix, since))

    async def follow(self, prefix: str = "", *, persist: bool = False, on_change: OnChange | None = None) -> KeyView:
        """Cache the keys that begin with ``prefix``, and keep them up to date until the view or the client is closed.

        ``on_change`` is called in the background with a ``snapshot()`` after each later change, and may be ``async``.
        The view is not updated while it runs, so several changes may come as one. Its exceptions are logged.

        Following a prefix again with the same ``on_change`` returns the same view. The first call raises
        ``Unavailable`` during an outage, unless ``persist`` is set and an earlier process has stored the keys.
        ``persist`` writes the values to ``cache_dir``, unencrypted and readable only by the current user.

        Up to 16 MiB are stored for a prefix. Stored keys are ``stale`` until a node responds. They are not used if the
        token is refused.
        """
        return await follow_keys(self._client, prefix, persist=persist, on_change=on_change)


def _encode_step(step: Put | Delete) -> dict[str, object]:
    if not isinstance(step, Put | Delete):
        raise InvalidInput("steps", f"must be Put or Delete, not {type(step).__name__}")
    calls.require_text("key", step.key)
    if isinstance(step, Delete):
        return {"op": "delete", "prefix" if step.prefix else "key": step.key}
    encoded: dict[str, object] = {"op": "put", "key": step.key, "value": to_bytes(step.value), "flags": step.flags}
    if step.session is not None:
        if not isinstance(step.session, SessionHandle):
            raise InvalidInput("session", f"must be the result of client.session, not {type(step.session).__name__}")
        encoded["session"] = step.session.id
    return encoded


def to_bytes(value: Value) -> bytes:
    """Convert a value to the bytes that are stored. Raises ``InvalidInput``, whose message never shows the value."""
    if isinstance(value, str):
        calls.require_text("value", value)
        return value.encode()
    if not isinstance(value, bytes | bytearray | memoryview):
        raise InvalidInput("value", f"must be bytes or a string, not {type(value).__name__}")
    return bytes(value)
