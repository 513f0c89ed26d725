"""The part of the Gunicorn adapter that runs in a worker.

- A worker tells its master when it serves. Probing the port would not do: another master's workers might respond.
- It refuses calls that were meant for another service, which had this address before.
- It passes a SIGTERM from outside on to its master. systemd signals all processes at once, and a worker that exited
  then could not serve the drain. Outside a drain, the master terminates the worker within a second.
"""

from __future__ import annotations

import mmap
import os
import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any, Literal
from urllib.parse import urlsplit

from artemis.client.adapters.server_internals import GUNICORN_WORKER, has_internals
from artemis.client.adapters.targets import TARGET_KEY, AsgiGuard, WsgiGuard, accept_calls_to
from artemis.client.adapters.uvicorn_server import NO_GUARD, UvicornServer, guard_loaded_application
from artemis.common.text import url_host
from artemis.model import Instance

WorkerKind = Literal["wsgi", "asgi", "uvicorn"]

_KINDS: dict[str, WorkerKind] = {
    "SyncWorker": "wsgi",
    "ThreadWorker": "wsgi",
    "AsyncWorker": "wsgi",
    "ASGIWorker": "asgi",
    "UvicornWorker": "uvicorn",
}
"""The kind of worker for each base class. Keyed by name, because importing the classes would load gevent or uvicorn."""

_NO_DRAIN = "a SIGTERM to all processes stops the workers before the drain"


def kind_of(worker_class: type) -> WorkerKind | None:
    """Return how a class of workers runs its application, or None for one that the adapter does not know."""
    return next((_KINDS[base.__name__] for base in worker_class.__mro__ if base.__name__ in _KINDS), None)


class SharedFlag:
    """A boolean that a process shares with the children that it forks later."""

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, 1)

    def set(self, value: bool = True) -> None:
        self._memory[0] = value

    def __bool__(self) -> bool:
        return bool(self._memory[0])


class WorkerLink:
    """What a master and one of its workers share. The master creates it before the fork."""

    def __init__(self, arbiter: Any, worker: Any, instance: Instance) -> None:
        self.instance = instance
        self.serves = SharedFlag()
        self.cannot_import = SharedFlag()
        self.asks_to_exit = SharedFlag()
        self.is_dismissed = SharedFlag()
        self._worker = worker
        self._kind = kind_of(type(worker))
        self._master_pid = os.getpid()
        self._reloads = arbiter.cfg.reload
        self._log = arbiter.log

    def _has(self, path: str, *, otherwise: str) -> bool:
        return has_internals(self._worker, GUNICORN_WORKER, path, otherwise=otherwise)

    def post_fork(self) -> None:
        """Run in the worker before it installs its signal handlers."""
        worker = self._worker
        if self._kind == "wsgi" and self._has("handle_exit", otherwise=_NO_DRAIN):
            worker.handle_exit = self._with_consent(worker.handle_exit)
        elif self._kind == "asgi" and self._has("handle_exit_signal", otherwise=_NO_DRAIN):
            worker.handle_exit_signal = self._with_consent(worker.handle_exit_signal)

    def _with_consent(self, handler: Callable[..., None]) -> Callable[..., None]:
        def handle(*arguments: object) -> None:
            if self._may_exit():
                handler(*arguments)

        return handle

    def _may_exit(self) -> bool:
        if os.getppid() != self._master_pid:  # the master has died, or the application has forked this process
            return True
        self.asks_to_exit.set()
        return bool(self.is_dismissed)

    def post_worker_init(self) -> None:
        """Run in the worker when it has loaded the application."""
        worker = self._worker
        # Under --reload, Gunicorn replaces an application that has a syntax error with a page that shows the error.
        application = getattr(worker, "asgi" if self._kind == "asgi" else "wsgi", None)
        is_error_page = self._reloads and getattr(application, "__module__", "").startswith("gunicorn.")
        self.cannot_import.set(is_error_page or not self._prepare_application())
        self._guard_application()
        lost = "the server is listed as soon as the application is imported, before any ASGI lifespan has started"
        if self._kind == "uvicorn":
            lost += f", and {_NO_DRAIN}"
        if not self._has("notify", otherwise=lost):
            self.serves.set(not self.cannot_import)
            return
        notify = worker.notify

        # Every class of worker sends its first heartbeat from its main loop, which is after an ASGI lifespan's start.
        def heartbeat(*arguments: Any, **options: Any) -> None:
            notify(*arguments, **options)
            if self.cannot_import and not is_error_page:  # retry, as the reloader ignores modules that failed to import
                self.cannot_import.set(not self._prepare_application())
            if not self.serves and not self.cannot_import:
                if self._kind == "uvicorn" and (server := UvicornServer.find()):
                    server.postpone_exit(self._may_exit)
                self.serves.set()

        worker.notify = heartbeat

    def _prepare_application(self) -> bool:
        """Return whether the application can serve. Without --reload, an import error is raised instead."""
        try:
            prepare_django(self.instance)
        except Exception:
            if not self._reloads:
                raise
            if not self.cannot_import:
                self._log.exception("Unlisted from Artemis until Django's URLconf can be imported")
            return False
        return True

    def _guard_application(self) -> None:
        worker = self._worker
        if TARGET_KEY in (self.instance.metadata or {}):
            accept_calls_to(self.instance)
        if self._kind == "wsgi" and self._has("wsgi", otherwise=NO_GUARD):
            worker.wsgi = WsgiGuard(worker.wsgi)
        elif self._kind == "asgi" and self._has("asgi", otherwise=NO_GUARD):
            worker.asgi = AsgiGuard(worker.asgi)
        elif self._kind == "uvicorn" and self._has("config.load", otherwise=NO_GUARD):
            load = worker.config.load

            def load_and_guard(*arguments: Any, **options: Any) -> None:
                load(*arguments, **options)
                guard_loaded_application(worker.config)

            worker.config.load = load_and_guard


def prepare_django(instance: Instance, *, imports_views: bool = True) -> None:
    """Add the instance's host to ``ALLOWED_HOSTS``, and import the URLconf so that its errors show at startup."""
    django_conf = sys.modules.get("django.conf")
    if django_conf is None or not django_conf.settings.configured:
        return
    settings = django_conf.settings
    # Callers send the registered address as ``Host``.
    host = urlsplit(instance.url or "").hostname or ""
    allowed = list(settings.ALLOWED_HOSTS)
    if settings.DEBUG and not allowed:
        allowed = [".localhost", "127.0.0.1", "[::1]"]  # Django's default for an empty list under DEBUG
    settings.ALLOWED_HOSTS = list(dict.fromkeys([*allowed, url_host(host)]))
    if imports_views and isinstance(urls := getattr(settings, "ROOT_URLCONF", None), str):
        import_module(urls)
