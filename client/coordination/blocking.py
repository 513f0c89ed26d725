"""The handles of ``ArtemisClient``: the coroutines of the asyncio handles, run with blocking IO."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from typing import Self, cast

from artemis.client.coordination.campaigns import AsyncCampaign, CampaignHandle
from artemis.client.coordination.key_versions import KeyHistory, RestoreResult, UndoResult
from artemis.client.coordination.key_view import KeyView, OnChange
from artemis.client.coordination.key_watch import KeyEntry, KeyEvent
from artemis.client.coordination.keys import AsyncKeys, Delete, KeysHandle, Put, Value
from artemis.client.coordination.locks import AsyncLock, AsyncSession, LockHandle, SessionHandle
from artemis.client.runtime.blocking import iterate_sync, run_sync


class Session(SessionHandle):
    """A session of an ``ArtemisClient``."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # The rest of this class is generated from AsyncSession by `make fix`. Do not edit it.

    def close(self) -> None:
        """End the session and delete its keys. If no node responds, that happens after its TTL."""
        return run_sync(AsyncSession.close(cast(AsyncSession, self)))


class Lock(LockHandle):
    """A lock of an ``ArtemisClient``. Nothing interrupts the body of ``with``, so it has to check ``held``.

    If the lock was lost, leaving the block raises ``LockLost``, unless another exception is leaving it.
    """

    def __enter__(self) -> Self:
        return run_sync(self._enter())

    def __exit__(self, kind: type[BaseException] | None = None, *_: object) -> None:
        run_sync(self._exit(is_raising=kind is not None))

    # The rest of this class is generated from AsyncLock by `make fix`. Do not edit it.

    def acquire(self) -> bool:
        """Wait for the lock. Return False if the ``timeout_s`` of the lock passed first.

        Raises ``InvalidInput``, ``Refused``, ``ClientClosed``, or ``Unavailable`` if it cannot join the queue. Once it
        is in the queue, it waits through outages.
        """
        return run_sync(AsyncLock.acquire(cast(AsyncLock, self)))

    def release(self) -> None:
        """Hand the lock to the next waiter. If no node responds, that happens after the TTL. Safe to repeat.

        The caller need not be the thread or task that acquired the lock. But if the caller's own ``acquire`` failed
        because another thread or task had acquired this handle, the call only logs a warning, and the lock stays held.
        """
        return run_sync(AsyncLock.release(cast(AsyncLock, self)))

    def wait_lost(self, timeout_s: float | None = None) -> bool:
        """Wait until the lock is no longer held. Return False if it still is after ``timeout_s`` seconds."""
        return run_sync(AsyncLock.wait_lost(cast(AsyncLock, self), timeout_s))


class Campaign(CampaignHandle[Lock]):
    """A campaign of an ``ArtemisClient``."""

    _lock_type = Lock

    # The rest of this class is generated from AsyncCampaign by `make fix`. Do not edit it.

    def resign(self) -> None:
        """End the campaign. If the instance is the primary, ``on_deposed`` runs and then the next one is elected."""
        return run_sync(AsyncCampaign.resign(cast(AsyncCampaign, self)))


class Keys(KeysHandle):
    """The keys of an ``ArtemisClient``; see ``KeysHandle`` for conditions and errors."""

    # The rest of this class is generated from AsyncKeys by `make fix`. Do not edit it.

    def get(self, key: str, *, revision: int | None = None) -> KeyEntry | None:
        """Read a key. Return None if it does not exist.

        With ``revision``, read it as it was then. That requires the permission to write the key, and raises ``Refused``
        with the code ``not-retained`` if that version is no longer retained.
        """
        return run_sync(AsyncKeys.get(cast(AsyncKeys, self), key, revision=revision))

    def list(self, prefix: str = "") -> tuple[KeyEntry, ...]:
        """Read all keys that begin with ``prefix`` as of one revision, sorted by key."""
        return run_sync(AsyncKeys.list(cast(AsyncKeys, self), prefix))

    def put(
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
        return run_sync(
            AsyncKeys.put(
                cast(AsyncKeys, self),
                key,
                value,
                expected_revision=expected_revision,
                lock=lock,
                flags=flags,
                session=session,
            )
        )

    def delete(self, key: str, *, expected_revision: int | None = None, lock: LockHandle | None = None) -> bool:
        """Delete a key. Return whether it existed."""
        return run_sync(AsyncKeys.delete(cast(AsyncKeys, self), key, expected_revision=expected_revision, lock=lock))

    def delete_prefix(
        self, prefix: str, *, lock: LockHandle | None = None, dry_run: bool = False, force: bool = False
    ) -> int:
        """Delete all keys that begin with ``prefix``. Return their number.

        Without ``force``, raises ``InvalidInput`` for the empty prefix, and ``Refused`` (code ``irreversible``) if the
        deletion is too large to undo. A dry run only counts, and fails as the deletion would.
        """
        return run_sync(AsyncKeys.delete_prefix(cast(AsyncKeys, self), prefix, lock=lock, dry_run=dry_run, force=force))

    def transaction(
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
        return run_sync(
            AsyncKeys.transaction(
                cast(AsyncKeys, self), steps, expected_revisions=expected_revisions, lock=lock, force=force
            )
        )

    def history(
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
        return run_sync(
            AsyncKeys.history(
                cast(AsyncKeys, self), prefix, exact=exact, actor=actor, until_ms=until_ms, limit=limit, before=before
            )
        )

    def undo(self, revision: int, *, prefix: str = "", partial: bool = False, dry_run: bool = False) -> UndoResult:
        """Restore what the write at ``revision`` has replaced in the keys that begin with ``prefix``, atomically.

        Raises ``Refused`` and changes nothing if a key has other content now (code ``conflict``), a version is gone
        (``not-retained``), or a quota would be exceeded (``quota``). ``partial`` skips keys that cannot be reverted.
        """
        return run_sync(
            AsyncKeys.undo(cast(AsyncKeys, self), revision, prefix=prefix, partial=partial, dry_run=dry_run)
        )

    def restore(self, prefix: str, to: int | datetime, *, dry_run: bool = False, force: bool = False) -> RestoreResult:
        """Atomically restore the keys that begin with ``prefix`` to a revision, or to a timezone-aware time.

        Keys of sessions stay as they are. Raises ``Refused`` and changes nothing if a version is gone (code
        ``not-retained``), or a quota would be exceeded (``quota``). The empty prefix requires ``force``.
        """
        return run_sync(AsyncKeys.restore(cast(AsyncKeys, self), prefix, to, dry_run=dry_run, force=force))

    def purge(self, key: str, *, prefix: bool = False, dry_run: bool = False, force: bool = False) -> int:
        """Erase the earlier values of a key or, with ``prefix``, of all that begin with ``key``. Return their number.

        Current values stay. Without ``force``, raises ``InvalidInput`` for the empty prefix, and ``Refused`` (code
        ``not-found``) if there is neither such a key nor an earlier value. A dry run only counts, and fails likewise.
        """
        return run_sync(AsyncKeys.purge(cast(AsyncKeys, self), key, prefix=prefix, dry_run=dry_run, force=force))

    def watch(self, prefix: str = "", *, since: int | None = None) -> Iterator[KeyEvent]:
        """Yield every change of the keys that begin with ``prefix``, once and in order, until the client is closed.

        The watch continues after revision ``since``. Without it, the first event is a ``KeyState``. Another one follows
        if the nodes no longer keep the missed changes, or the cluster was rebuilt. During an outage, it yields
        ``WatchInterrupted``.
        """
        return iterate_sync(AsyncKeys.watch(cast(AsyncKeys, self), prefix, since=since))

    def follow(self, prefix: str = "", *, persist: bool = False, on_change: OnChange | None = None) -> KeyView:
        """Cache the keys that begin with ``prefix``, and keep them up to date until the view or the client is closed.

        ``on_change`` is called in the background with a ``snapshot()`` after each later change, and may be ``async``.
        The view is not updated while it runs, so several changes may come as one. Its exceptions are logged.

        Following a prefix again with the same ``on_change`` returns the same view. The first call raises
        ``Unavailable`` during an outage, unless ``persist`` is set and an earlier process has stored the keys.
        ``persist`` writes the values to ``cache_dir``, unencrypted and readable only by the current user.

        Up to 16 MiB are stored for a prefix. Stored keys are ``stale`` until a node responds. They are not used if the
        token is refused.
        """
        return run_sync(AsyncKeys.follow(cast(AsyncKeys, self), prefix, persist=persist, on_change=on_change))
