"""What the blocking client needs when gevent has patched the standard library.

Its background tasks are then greenlets, which run only while their thread yields to gevent. The master process of
Gunicorn or uWSGI may never yield. So the heartbeats get an OS thread, and the events and the lock that they share with
the greenlets have to work across OS threads. gevent's own events and locks may rely on an event loop that is not
running.

gevent may patch at any time. If it patches ``threading`` while the client's threads run, Python prints a harmless
``KeyError`` when each of them ends.
"""

from __future__ import annotations

import atexit
import importlib
import math
import os
import socket
import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from artemis.client.runtime.signal_safe_event import SignalSafeEvent

POLL_S = 0.05
EXIT_WAIT_S = 10.0
"""How long the exit waits for a thread or greenlet: twice the longest request of the default retry policy."""

_os_threads: dict[GeventEvent, int] = {}
"""For each running OS thread: the event that is set when it ends, and the id of the process that started it."""

_is_deferred_handler = ContextVar("artemis_is_deferred_handler", default=False)


def socket_patcher() -> str | None:
    """The library that has monkey-patched ``socket`` to use greenlets, or None."""
    package = socket.socket.__module__.partition(".")[0]
    return package if package in ("gevent", "eventlet") else None


def _gevent(module: str = "") -> Any:
    """Import gevent or a submodule lazily: it is not a dependency, and is needed only if the application uses it."""
    return importlib.import_module(f"gevent.{module}" if module else "gevent")


class GeventEvent:
    """An event for greenlets in any OS thread. It wakes each waiter through that waiter's own event loop."""

    def __init__(self) -> None:
        self._is_set = False
        self._wakeups: set[Any] = set()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        for wakeup in self._wakeups.copy():
            wakeup.send()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout_s: float | None) -> None:
        gevent = _gevent()
        waiter = _gevent("hub").Waiter()
        wakeup = gevent.get_hub().loop.async_()  # the one watcher that another thread may trigger
        wakeup.start(waiter.switch, None)
        self._wakeups.add(wakeup)
        try:
            if not self._is_set:
                with gevent.Timeout(timeout_s, False):
                    waiter.get()
        finally:
            self._wakeups.discard(wakeup)
            wakeup.stop()


def new_event() -> SignalSafeEvent | GeventEvent:
    """Create an event that blocks only the thread or greenlet that waits for it."""
    return GeventEvent() if socket_patcher() == "gevent" else SignalSafeEvent()


def poll(event: SignalSafeEvent, timeout_s: float | None) -> None:
    """Wait for an event from before gevent's patch, whose own ``wait`` would block all greenlets of this thread."""
    deadline = math.inf if timeout_s is None else time.monotonic() + timeout_s
    while not event.is_set() and (remaining_s := deadline - time.monotonic()) > 0:
        _gevent().sleep(min(POLL_S, remaining_s))


def threads_are_greenlets() -> bool:
    """Whether gevent has patched ``threading``."""
    return socket_patcher() == "gevent" and bool(_gevent("monkey").is_module_patched("threading"))


def start_os_thread(run: Callable[[], None]) -> GeventEvent:
    """Run ``run`` in a daemon thread of the OS, and return an event that is set at its end.

    ``run`` has to close the sockets that it opens, because their event loop ends with it. Raises ``RuntimeError`` if
    the OS refuses a thread.
    """
    ended = GeventEvent()

    def run_and_clean_up() -> None:
        try:
            run()
        finally:
            _gevent().get_hub().destroy()
            del _os_threads[ended]
            ended.set()

    _os_threads[ended] = os.getpid()
    try:
        _gevent("monkey").get_original("_thread", "start_new_thread")(run_and_clean_up, ())
    except RuntimeError:
        del _os_threads[ended]
        raise
    return ended


@atexit.register
def _join_os_threads() -> None:
    """At exit, wait for the OS threads to finish their requests. The ``sync`` module has already closed the clients.

    A thread that wakes up inside a greenlet while the interpreter shuts down crashes the process.
    """
    for ended, pid in _os_threads.copy().items():
        if pid == os.getpid():
            ended.wait(EXIT_WAIT_S)


def greenlet_starter() -> Callable[[Callable[[], None]], None]:
    """Return a function with which any OS thread can start a greenlet in the current one."""
    gevent = _gevent()
    loop = gevent.get_hub().loop
    return lambda run: loop.run_callback_threadsafe(gevent.spawn, run)


def is_in_hub() -> bool:
    """Whether the caller runs in gevent's event loop, as a signal handler usually does. It cannot block there."""
    return socket_patcher() == "gevent" and isinstance(_gevent().getcurrent(), _gevent("hub").Hub)


def is_deferred_handler() -> bool:
    """Whether the caller is a greenlet that ``run_before_exit`` started on behalf of a main-thread signal handler."""
    return _is_deferred_handler.get()


def run_before_exit(run: Callable[[], None]) -> None:
    """Start ``run`` in a greenlet that the interpreter waits for when it exits."""

    def run_deferred() -> None:
        _is_deferred_handler.set(True)
        run()

    greenlet = _gevent().spawn(run_deferred)
    atexit.register(greenlet.join, EXIT_WAIT_S)
    greenlet.rawlink(lambda _: atexit.unregister(greenlet.join))
