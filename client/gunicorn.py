"""Registers a Gunicorn server: Django, Flask, or any other application, with any worker class.

The master process owns the registration. It outlives reloads and the workers, so they do not affect it.

Gunicorn has no hook for "the application serves" or "about to stop", so ``when_ready`` wraps methods of the
arbiter. All work happens in the arbiter's loop: under gevent, a thread would be a greenlet that every worker inherits.
"""

from __future__ import annotations

import logging
import math
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from ipaddress import ip_address
from typing import Any

from artemis.client import ArtemisClient, ArtemisError, Check, Instance, InvalidInput, Registration
from artemis.client.serving import DRAIN_S, POLL_S, WARN_AFTER_S, AcceptProbe, Address, ServerOptions, server_options

logger = logging.getLogger("artemis.client")


def register(
    service_id: str,
    port: int | None = None,
    *,
    client: ArtemisClient | None = None,
    drain_s: float = DRAIN_S,
    ttl_ms: int | None = None,
    checks: Sequence[Check] = (),
    **fields: Any,
) -> Callable[[Any], None]:
    """Create the ``when_ready`` hook of a Gunicorn configuration file, which registers the server as one instance.

    The instance is listed once a worker accepts connections, and stays listed during reloads. On SIGTERM it is
    unregistered, and the server keeps serving for ``drain_s`` seconds. A second SIGTERM cuts this short.

    - ``port``, ``fields``: as in ``ArtemisClient.local_instance``. The address defaults to that of ``bind``.
    - ``client``: by default ``ArtemisClient.from_env()``. It is closed when the server stops.
    - ``ttl_ms``, ``checks``: as in ``ArtemisClient.register``.

    The server starts even if the registry is unreachable. Raises ``InvalidInput``, here or from the hook.
    """
    if not isinstance(client, ArtemisClient | None):
        raise InvalidInput("client", f"must be an ArtemisClient, not {type(client).__name__}")
    return _Hook(service_id, {**fields, "port": port}, server_options(drain_s, ttl_ms, checks), client)


@dataclass(frozen=True)
class _Hook:
    """Gunicorn creates another one at each reload, and calls only the first."""

    service_id: str
    fields: Mapping[str, Any]
    options: ServerOptions
    client: ArtemisClient | None

    @property
    def arguments(self) -> object:
        return self.service_id, self.fields, self.options

    def __call__(self, arbiter: Any) -> None:
        if not hasattr(arbiter, "manage_workers"):
            raise InvalidInput("register(…)", "must be assigned to when_ready")
        address = _listening_address(arbiter, self.fields["port"])
        try:
            client = self.client or ArtemisClient.from_env()
            instance = self._instance(client, address, is_tls=arbiter.cfg.is_ssl)
        except InvalidInput as exc:
            raise RuntimeError(f"artemis: {exc}") from exc  # Gunicorn prints this type as one line
        _Master(arbiter, self, client, instance, AcceptProbe(address)).install()

    def _instance(self, client: ArtemisClient, address: Address, *, is_tls: bool) -> Instance:
        fields = {name: value for name, value in self.fields.items() if value is not None}
        if "url" in fields:
            return client.local_instance(self.service_id, **fields)
        if isinstance(address, str):
            if "port" not in fields:
                raise InvalidInput("port", "is required, because Gunicorn listens on a Unix socket")
            return client.local_instance(self.service_id, **fields)

        host, port = address[:2]
        if fields.setdefault("port", port) != port:  # callers reach a proxy or a forwarded port
            return client.local_instance(self.service_id, **fields)
        if is_tls:
            fields.setdefault("protocol", "https")
        bound = ip_address(host)
        if "ip" not in fields and not bound.is_unspecified:
            if bound.is_loopback and not ip_address(client.local_instance(self.service_id).ip or "").is_loopback:
                rule = f"is {host}, which other machines cannot reach; bind to 0.0.0.0, or pass ip or url to register"
                raise InvalidInput("bind", rule)
            fields["ip"] = host
        return client.local_instance(self.service_id, **fields)


def _listening_address(arbiter: Any, port: int | None) -> Address:
    """Return the address that Gunicorn listens on. Of several, prefer the one with ``port``, and then any TCP one."""
    addresses = [listener.getsockname() for listener in arbiter.LISTENERS]
    if not addresses:  # with reuse_port, only the workers listen
        for address in arbiter.cfg.address:
            if isinstance(address, tuple):
                family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
                addresses.append(socket.getaddrinfo(address[0], address[1], family, socket.SOCK_STREAM)[0][4])
            else:
                addresses.append(address)
    with_port = [address for address in addresses if isinstance(address, tuple)]
    matching = [address for address in with_port if address[1] == port]
    chosen: Address = (matching or with_port or addresses)[0]
    return chosen


class _Master:
    """The registration of one Gunicorn master, from its start to its stop."""

    def __init__(
        self, arbiter: Any, hook: _Hook, client: ArtemisClient, instance: Instance, probe: AcceptProbe
    ) -> None:
        self._arbiter = arbiter
        self._hook = hook
        self._latest_arguments = hook.arguments
        self._client = client
        self._instance = instance
        self._probe = probe
        self._registration: Registration | None = None
        self._warn_at = time.monotonic() + WARN_AFTER_S
        self._drained_at: float | None = None
        """When the drain ends. None until SIGTERM."""
        self._manage_workers = arbiter.manage_workers
        self._handle_term = arbiter.handle_term
        self._stop = arbiter.stop
        self._load_application = arbiter.app.wsgi

    def install(self) -> None:
        self._arbiter.manage_workers = self.manage_workers
        self._arbiter.handle_term = self.handle_term
        self._arbiter.stop = self.stop
        self._arbiter.app.wsgi = self.load_application

    def load_application(self) -> object:
        """Run in each worker before it serves. Django would import its views, and fail, only at the first request."""
        application = self._load_application()
        django_conf = sys.modules.get("django.conf")
        if django_conf is not None and django_conf.settings.configured:
            urls = getattr(django_conf.settings, "ROOT_URLCONF", None)
            if isinstance(urls, str):
                import_module(urls)
        return application

    def manage_workers(self) -> None:
        """Run in each iteration of the arbiter's loop, which takes up to a second unless it is woken."""
        self._manage_workers()
        self._warn_of_changed_arguments()
        if self._drained_at is not None:
            self._stop_if_drained(self._drained_at)
        elif self._registration is None:
            self._register_if_serving()
        else:
            return
        self._arbiter.wakeup()

    def handle_term(self) -> None:
        """Unregister and begin the drain. The arbiter keeps replacing workers meanwhile."""
        if self._registration is None or self._drained_at is not None:
            self._handle_term()
            return
        try:
            self._registration.unregister()
        except ArtemisError as exc:
            logger.warning("stopping, although the instance could not be unregistered: %s", exc)
        drain_s = self._hook.options.drain_s
        self._arbiter.log.info("Unregistered from Artemis; stopping in %g s", drain_s)
        self._drained_at = time.monotonic() + drain_s
        self._arbiter.wakeup()

    def stop(self, *arguments: Any, **options: Any) -> None:
        """Unregister before the port closes, also after SIGINT or a reload that has failed."""
        self._client.close()
        self._stop(*arguments, **options)

    def _register_if_serving(self) -> None:
        name = self._instance.instance_id
        if self._probe.was_accepted():
            options = self._hook.options
            self._registration = self._client.register(
                self._instance, options.ttl_ms, checks=options.checks, wait=False
            )
            self._arbiter.log.info("Registering with Artemis as %s of %s", name, self._instance.service_id)
        elif time.monotonic() > self._warn_at:
            logger.warning("%r is not registered yet: no worker accepts connections", name)
            self._warn_at = math.inf

    def _stop_if_drained(self, drained_at: float) -> None:
        if time.monotonic() < drained_at:
            time.sleep(POLL_S)
            return
        # Closing the port resets the connections that still wait for a worker. The probe queues behind them.
        if self._probe.was_accepted() or time.monotonic() > drained_at + self._arbiter.cfg.graceful_timeout:
            self._handle_term()

    def _warn_of_changed_arguments(self) -> None:
        hook = self._arbiter.cfg.when_ready
        if isinstance(hook, _Hook) and hook.arguments != self._latest_arguments:
            self._latest_arguments = hook.arguments
            logger.warning("a reload does not apply changed arguments of register; restart Gunicorn, or use SIGUSR2")
