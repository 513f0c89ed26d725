"""What the parts of a client need from their process, whether they run on threads or in an event loop.

Background tasks, connections and locks belong to one *context*: a process, or an event loop. Every operation first
calls ``check_usable``. If that finds a new context, the runtime runs the ``on_reset`` callbacks, in which each part
drops the state of the old context. Nothing is restarted before it is needed, so a forked child that never uses the
client does no work.
"""

from __future__ import annotations

import logging
import os
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

from artemis.client.errors import ClientClosed
from artemis.client.runtime.clock import now

logger = logging.getLogger("artemis.client")

CLOSE_STEP_S = 1.0
"""Time limit of each step of ``close``: releasing locks, stopping background tasks, and unregistering."""

T = TypeVar("T")
Work = Callable[[], Awaitable[None]]


@dataclass(frozen=True, kw_only=True, slots=True)
class Environment:
    """Time and randomness, which tests replace."""

    clock: Callable[[], float] = now
    wait: Callable[[Any, float | None], Awaitable[object]] | None = None
    """Waits for an event with a timeout in seconds. None uses real time."""
    seed: int | None = None
    """Seed for all random choices. None seeds from the OS."""


class Event(Protocol):
    """The part of ``threading.Event`` and ``asyncio.Event`` that does not wait. ``Runtime.wait`` does that."""

    def set(self) -> None: ...

    def clear(self) -> None: ...

    def is_set(self) -> bool: ...


class ResetCallback(Protocol):
    def __call__(self, *, is_fork: bool) -> None: ...


class Task(Protocol):
    """A background thread or asyncio task."""

    @property
    def is_running(self) -> bool: ...

    async def stop(self) -> None:
        """Cancel the task, and wait for its end. A thread cannot be cancelled, so for it this does nothing."""


class Runtime(ABC):
    """The context of one client. With threads, its coroutines block and never suspend."""

    is_blocking: bool
    """Whether ``run_sync`` can run the client's coroutines, so that a plain method may wait for one."""

    def __init__(self, environment: Environment) -> None:
        self.clock = environment.clock
        self._custom_wait = environment.wait
        self._reset_callbacks: list[ResetCallback] = []
        self.is_closed = False
        self.is_exiting = False
        """True during interpreter exit, when all other non-daemon threads have ended."""
        self.owner: object = None
        """A reference to the client. Garbage collection would otherwise close it while its handles or tasks are in
        use."""
        self.pid = os.getpid()
        self._begin_context()

    def _begin_context(self) -> None:
        self.lock = threading.RLock()
        """Protects the state of all parts, and is never held across an ``await``. Reentrant, because a signal handler
        may use the client while its thread holds the lock."""
        self.stopping = self.new_event()
        """Set when the client closes."""

    def on_reset(self, callback: ResetCallback) -> None:
        """Call ``callback`` in each new context, before anything else uses the client there."""
        self._reset_callbacks.append(callback)

    def remove_reset_callback(self, callback: ResetCallback) -> None:
        """Undo ``on_reset``."""
        self._reset_callbacks.remove(callback)

    def _reset(self) -> None:
        is_fork = os.getpid() != self.pid
        self._begin_context()
        for callback in self._reset_callbacks:
            callback(is_fork=is_fork)

    @abstractmethod
    def check_context(self) -> None:
        """Detect a new context. Raises ``ClientClosed`` if the client cannot be used in the caller's context."""

    def check_usable(self) -> None:
        """Raise ``ClientClosed`` unless an operation may begin."""
        self.check_context()
        if self.is_closed:
            raise ClientClosed("the client is closed")

    @abstractmethod
    def new_event(self) -> Event:
        """Create an event that ``wait`` accepts."""

    async def wait(self, event: Event, timeout_s: float | None) -> None:
        """Wait until ``event`` is set, at most ``timeout_s`` seconds."""
        await (self._custom_wait or self._wait)(event, timeout_s)
        self.stop_if_inherited()

    @abstractmethod
    async def _wait(self, event: Any, timeout_s: float | None) -> None:
        """``wait`` in real time."""

    @abstractmethod
    def stop_if_inherited(self) -> None:
        """Block for ever if the caller is a background task that has survived a fork, as a greenlet does.

        Call this after every blocking operation.
        """

    @abstractmethod
    def start(self, name: str, work: Work, *, is_joined: bool = True, needs_os_thread: bool = False) -> Task:
        """Run ``work`` in the background. Raises ``RuntimeError`` if no thread or task can be started now.

        ``is_joined``: ``join_all`` waits for the task. Pass False if it blocks in requests that cannot be aborted.
        ``needs_os_thread``: the task has to run even if gevent has patched ``threading`` and the application never
        yields to gevent.
        """

    @abstractmethod
    async def join_all(self, timeout_s: float) -> None:
        """Wait for the background tasks to end, and cancel the remaining ones if that is possible."""

    @property
    def is_frozen_copy(self) -> bool:
        """Whether the caller may read the caches of the parent process, although nothing can update them here."""
        return False

    @property
    def forks_without_the_gil(self) -> bool:
        """Whether this is uWSGI's master process. A worker that it forks while a thread holds the GIL deadlocks."""
        return False

    @abstractmethod
    def current_task(self) -> object:
        """The identity of the running thread or asyncio task."""

    @abstractmethod
    def watch_job(self) -> Callable[[], bool]:
        """Return a function that tells whether the caller's job has ended: its task, or the function of its thread."""

    @abstractmethod
    def may_be_working(self, task: object) -> bool:
        """Whether work begun by ``task`` may still be running concurrently with the caller. ``task`` is a result of
        ``current_task``."""

    @abstractmethod
    async def run_file_io(self, work: Callable[[], T]) -> T:
        """Run ``work`` without blocking an event loop."""

    async def attempt(self, work: Awaitable[T]) -> T | BaseException:
        """Run one step of a background task. Return its result or its exception, but re-raise a cancellation.

        The application's transport and callbacks may raise anything, and no lease, lock or view may be lost as a
        result.
        """
        try:
            return await work
        except BaseException as exc:
            if self._is_cancellation(exc):
                raise
            return exc

    @abstractmethod
    def _is_cancellation(self, exc: BaseException) -> bool:
        """Whether ``exc`` was raised to end the running task."""

    @abstractmethod
    async def run_callback(self, callback: Callable[[], object]) -> None:
        """Call a function of the application, and wait for its result if it is ``async def``."""

    @abstractmethod
    async def notify(self, callback: Callable[[], object]) -> None:
        """Call a function of the application, and only log its exceptions. In an event loop, do not wait for it."""

    @abstractmethod
    async def start_callback(self, work: Work) -> Task | None:
        """Run ``work`` in a task that can be cancelled. With threads, run it to its end and return None."""

    async def _log_callback_error(self, work: Awaitable[object]) -> None:
        outcome = await self.attempt(work)
        if isinstance(outcome, BaseException):
            logger.error("a callback raised an exception; the client continues", exc_info=outcome)
