"""The handles of ``ArtemisClient``: the coroutines of the asyncio handles, run with blocking IO."""

from __future__ import annotations

from typing import Self

from artemis.client.coordination.campaigns import AsyncCampaign, CampaignHandle
from artemis.client.coordination.keys import AsyncKeys, KeysHandle
from artemis.client.coordination.locks import AsyncLock, AsyncSession, LockHandle, SessionHandle
from artemis.client.runtime.blocking import blocking, blocking_iterator, run_sync


class Session(SessionHandle):
    """A session of an ``ArtemisClient``."""

    close = blocking(AsyncSession.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Lock(LockHandle):
    """A lock of an ``ArtemisClient``. Nothing interrupts the body of ``with``, so it has to check ``held``."""

    acquire = blocking(AsyncLock.acquire)
    release = blocking(AsyncLock.release)
    wait_lost = blocking(AsyncLock.wait_lost)

    def __enter__(self) -> Self:
        return run_sync(self._enter())

    def __exit__(self, *_: object) -> None:
        run_sync(self._contender.leave_block())


class Campaign(CampaignHandle[Lock]):
    """A campaign of an ``ArtemisClient``."""

    _lock_type = Lock
    resign = blocking(AsyncCampaign.resign)


class Keys(KeysHandle):
    """The keys of an ``ArtemisClient``; see ``KeysHandle`` for conditions and errors."""

    get = blocking(AsyncKeys.get)
    list = blocking(AsyncKeys.list)
    put = blocking(AsyncKeys.put)
    delete = blocking(AsyncKeys.delete)
    delete_prefix = blocking(AsyncKeys.delete_prefix)
    transaction = blocking(AsyncKeys.transaction)
    watch = blocking_iterator(AsyncKeys.watch)
    follow = blocking(AsyncKeys.follow)
