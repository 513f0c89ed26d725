"""The runtime of the blocking client: daemon threads, which gevent or eventlet may have turned into greenlets.

A real thread does not exist in a forked child, but a greenlet does. It would read the parent's watches, and run its
callbacks, in every child. So a background task that finds itself in another process blocks for ever, without running
its cleanup. ``connection.sync_http`` keeps it from reading the parent's sockets until then.
"""

from __future__ import annotations

import _thread
import asyncio
import inspect
import os
import socket
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from contextvars import Context, ContextVar

from artemis.client.runtime import greenlets
from artemis.client.runtime.base import Environment, Runtime, T, Work
from artemis.client.runtime.blocking import run_sync
from artemis.client.runtime.greenlets import GeventEvent, socket_patcher
from artemis.client.runtime.jobs import ThreadJob
from artemis.client.runtime.signal_safe_event import SignalSafeEvent

_OWN_THREADS = ("artemis-client-", "artemis-memory-registry")

_task_pid = ContextVar[int | None]("artemis_task_pid", default=None)
"""The process that started the running background task. None in the application's code."""
_task = ContextVar[object]("artemis_task", default=None)
"""The running background task."""
_start_greenlet = ContextVar[Callable[[Callable[[], None]], None] | None]("artemis_start_greenlet", default=None)
"""Set in an OS thread under gevent: a function that starts a greenlet in the application's thread."""
_blocked_tasks: list[threading.Event] = []
"""The events on which tasks inherited through a fork block.

They keep the greenlets referenced. A greenlet that nothing refers to is unwound, which would run its cleanup.
"""
_context_locks: dict[int, _thread.RLock] = {}
"""The locks that serialize ``check_context``, by process id. A forked child needs its own, because the parent's lock
may be held by a thread that does not exist in the child."""


class _ThreadTask:
    """A background task on a ``threading.Thread``, which gevent may make a greenlet, or on a real OS thread."""

    def __init__(self, work: Work, on_end: Callable[[_ThreadTask], object]) -> None:
        self.is_running = True
        self.thread: threading.Thread | None = None
        self._work = work
        self._on_end = on_end
        self._pid = os.getpid()
        self._os_thread_ended: GeventEvent | None = None

    def start(self, name: str) -> None:
        self.thread = threading.Thread(target=self._run, name=f"artemis-client-{name}", daemon=True)
        # Since Python 3.14, a thread may inherit the context variables of its starter, such as those of a request.
        Context().run(self.thread.start)

    def start_in_os_thread(self) -> None:
        start_greenlet = greenlets.greenlet_starter()

        def run() -> None:
            _start_greenlet.set(start_greenlet)
            self._run()

        self._os_thread_ended = greenlets.start_os_thread(run)

    def _run(self) -> None:
        _task.set(self)
        _task_pid.set(self._pid)
        try:
            run_sync(self._work())
        finally:
            self.is_running = False
            self._on_end(self)

    def join(self, timeout_s: float) -> None:
        if self is _task.get():
            return
        if self._os_thread_ended is not None:
            self._os_thread_ended.wait(timeout_s)
        elif self.thread is not None and self.thread.ident is not None:
            self.thread.join(timeout_s)

    async def stop(self) -> None:
        """Do nothing: a thread cannot be cancelled."""


class ThreadRuntime(Runtime):
    """A runtime on threads. It survives a fork, and monkey-patching."""

    is_blocking = True

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self._socket_type = socket.socket

    def _begin_context(self) -> None:
        super()._begin_context()
        if socket_patcher() == "gevent":
            # A native lock, which excludes only other OS threads. Greenlets of one thread switch only when they block,
            # and code that holds this lock does not block for long.
            self.lock = _thread.RLock()
        self._tasks: dict[_ThreadTask, bool] = {}
        """The running tasks, and whether ``join_all`` waits for each."""

    def check_context(self) -> None:
        pid = os.getpid()
        if pid == self.pid and socket.socket is self._socket_type:
            return
        with _context_locks.setdefault(pid, _thread.RLock()):
            if pid != self.pid:
                self._reset()
            elif socket.socket is not self._socket_type and socket_patcher() and not self._tasks:
                # Events from before the monkey-patching would block all greenlets, so replace them. That is possible
                # only while no running task uses them.
                self._reset()
            # Set these last: until then, other threads miss the early return above and wait for the reset.
            self._socket_type = socket.socket
            self.pid = pid

    def new_event(self) -> SignalSafeEvent | GeventEvent:
        return greenlets.new_event()

    async def _wait(self, event: SignalSafeEvent | GeventEvent, timeout_s: float | None) -> None:
        if isinstance(event, SignalSafeEvent) and greenlets.threads_are_greenlets():
            greenlets.poll(event, timeout_s)
        else:
            event.wait(timeout_s)

    def stop_if_inherited(self) -> None:
        if _task_pid.get() not in (None, os.getpid()):
            never = threading.Event()
            _blocked_tasks.append(never)
            never.wait()

    def start(self, name: str, work: Work, *, is_joined: bool = True, needs_os_thread: bool = False) -> _ThreadTask:
        tasks = self._tasks
        task = _ThreadTask(work, on_end=lambda ended: tasks.pop(ended, None))
        tasks[task] = is_joined
        try:
            if needs_os_thread and greenlets.threads_are_greenlets():
                task.start_in_os_thread()
            else:
                task.start(name)
        except RuntimeError:
            del tasks[task]
            raise
        return task

    async def join_all(self, timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        for task, is_joined in self._tasks.copy().items():
            if is_joined:
                task.join(max(0.0, deadline - time.monotonic()))

    @property
    def forks_without_the_gil(self) -> bool:
        uwsgi = sys.modules.get("uwsgi")
        return uwsgi is not None and hasattr(uwsgi, "worker_id") and uwsgi.worker_id() == 0

    def current_task(self) -> object:
        return threading.current_thread()

    def watch_job(self) -> Callable[[], bool]:
        return ThreadJob().has_ended

    def may_be_working(self, task: object) -> bool:
        caller = threading.main_thread() if greenlets.is_deferred_handler() else threading.current_thread()
        if task is caller:
            return False
        threads = set(threading.enumerate())
        if task in threads:
            return True
        if self.is_exiting:
            return False
        # A thread that has ended may have handed its work to any other application thread. Greenlets cannot be
        # enumerated, so assume that one is working.
        return socket_patcher() is not None or any(map(_may_run_application, threads - {caller}))

    async def run_file_io(self, work: Callable[[], T]) -> T:
        return work()

    def _is_cancellation(self, exc: BaseException) -> bool:
        # Signals raise exceptions only in the main thread, but a greenlet can be killed.
        return type(exc).__name__ == "GreenletExit"

    async def run_callback(self, callback: Callable[[], object]) -> None:
        # A callback may fork, for example with ``multiprocessing``. Clear ``_task_pid`` so that ``stop_if_inherited``
        # does not block the child when it uses the client.
        token = _task_pid.set(None)
        try:
            result = callback()
            if inspect.isawaitable(result):
                asyncio.run(_await(result))
        finally:
            _task_pid.reset(token)
            self.stop_if_inherited()

    async def notify(self, callback: Callable[[], object]) -> None:
        pid = os.getpid()

        def run() -> None:
            if os.getpid() == pid:
                run_sync(self._log_callback_error(self.run_callback(callback)))

        if (start_greenlet := _start_greenlet.get()) is None:
            run()
        else:
            start_greenlet(run)  # the application's sockets and subprocesses work only in its own thread

    async def start_callback(self, work: Work) -> None:
        await work()


def _may_run_application(thread: threading.Thread) -> bool:
    """Whether ``thread`` may run application code, and so may be doing work that a distributed lock protects.

    Of the client's own threads, only a campaign's thread does, because it runs the application's election callbacks.
    """
    return not thread.name.startswith(_OWN_THREADS) or thread.name == "artemis-client-campaign"


async def _await(result: Awaitable[object]) -> None:
    await result
