"""Registers a Gunicorn server: Django, Flask, or any other application, with any worker class.

The master process owns the registration. It outlives reloads and the workers, so they do not affect it.

Gunicorn has no hook for "the application serves" or "about to stop", so ``when_ready`` wraps methods of the
arbiter. All work happens in the arbiter's loop: under gevent, a thread would be a greenlet that every worker inherits.
"""

from __future__ import annotations

import logging
import math
import os
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from importlib import import_module
from ipaddress import ip_address
from typing import Any
from urllib.parse import urlsplit

from artemis.client import ArtemisClient, ArtemisError, Check, Instance, InvalidInput, Registration
from artemis.client.runtime.blocking import run_sync
from artemis.client.serving import (
    DRAIN_S,
    POLL_S,
    WARN_AFTER_S,
    AcceptProbe,
    Address,
    ServerOptions,
    remove_address,
    server_options,
)

logger = logging.getLogger("artemis.client")

DEFAULT_KEEPALIVE_S = 2
KEEPALIVE_S = 5
"""Replaces Gunicorn's default. Callers reuse a connection for 4 s, and a POST fails on one that is being closed."""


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
    """The arguments of ``register``. Gunicorn creates another one at each reload, and calls only the first."""

    service_id: str
    fields: Mapping[str, Any]
    options: ServerOptions
    client: ArtemisClient | None = field(compare=False)

    def __call__(self, arbiter: Any) -> None:
        if not hasattr(arbiter, "manage_workers"):
            raise InvalidInput("register(…)", "must be assigned to when_ready")
        try:
            master = _Master(arbiter, self, self.client or ArtemisClient.from_env())
        except InvalidInput as exc:
            raise RuntimeError(f"artemis: {exc}") from exc  # Gunicorn prints this type as one line
        master.install()

    def instance(self, client: ArtemisClient, address: Address, *, is_tls: bool) -> Instance:
        """Describe the server that listens on ``address``. Raises ``InvalidInput``."""
        fields = {name: value for name, value in self.fields.items() if value is not None}
        if isinstance(address, str):
            if "port" not in fields and "url" not in fields:
                raise InvalidInput("port", "is required, because Gunicorn listens on a Unix socket")
        elif "url" not in fields and fields.setdefault("port", address[1]) == address[1]:
            # Callers reach Gunicorn itself, and not a proxy or a forwarded port.
            if is_tls:
                fields.setdefault("protocol", "https")
            if "ip" not in fields:
                fields["ip"] = _reachable_ip(address[0], client.local_instance(self.service_id).ip)
        return client.local_instance(self.service_id, **fields)


def _reachable_ip(bound_ip: str, machine_ip: str | None) -> str | None:
    """Return the address to register for a server that is bound to ``bound_ip``. Raises ``InvalidInput``."""
    bound = ip_address(bound_ip)
    if machine_ip:
        machine = ip_address(machine_ip)
        lacks_family = bound.is_unspecified and bound.version < machine.version
        if lacks_family or (bound.is_loopback and not machine.is_loopback):
            rule = f"is {bound_ip}, but this machine is {machine_ip} to the cluster; change it, or pass ip or url"
            raise InvalidInput("bind", rule)
    return (machine_ip or None) if bound.is_unspecified else bound_ip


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


def _prepare_django(instance: Instance) -> None:
    """Import Django's views, which would otherwise fail only at the first request, and let it accept calls by name."""
    django_conf = sys.modules.get("django.conf")
    if django_conf is None or not django_conf.settings.configured:
        return
    settings = django_conf.settings
    urls = getattr(settings, "ROOT_URLCONF", None)
    if isinstance(urls, str):
        import_module(urls)
    # Callers send the registered address as ``Host``.
    host = urlsplit(instance.url or "").hostname or ""
    allowed = list(settings.ALLOWED_HOSTS)
    if settings.DEBUG and not allowed:
        allowed = [".localhost", "127.0.0.1", "[::1]"]  # what Django makes of an empty list then
    settings.ALLOWED_HOSTS = [*allowed, f"[{host}]" if ":" in host else host]


class _Master:
    """The registration of one Gunicorn master, from its start to its stop."""

    def __init__(self, arbiter: Any, hook: _Hook, client: ArtemisClient) -> None:
        """Raises ``InvalidInput``."""
        self._arbiter = arbiter
        self._client = client
        self._registration: Registration | None = None
        self._drained_at: float | None = None
        """When the drain ends. None until SIGTERM."""
        self._configure(hook, _listening_address(arbiter, hook.fields["port"]))
        self._cfg = arbiter.cfg
        self._spawn_worker = arbiter.spawn_worker
        self._load_application = arbiter.app.wsgi
        self._manage_workers = arbiter.manage_workers
        self._handle_term = arbiter.handle_term
        self._stop = arbiter.stop

    def _configure(self, hook: _Hook, address: Address) -> None:
        """Decide what to register as soon as a worker serves. Raises ``InvalidInput``, and then changes nothing."""
        self._instance = hook.instance(self._client, address, is_tls=self._arbiter.cfg.is_ssl)
        self._hook = hook
        self._address = address
        self._probe = AcceptProbe(address)
        self._must_register = True
        self._warn_at = time.monotonic() + WARN_AFTER_S

    def install(self) -> None:
        self._arbiter.spawn_worker = self.spawn_worker
        self._arbiter.app.wsgi = self.load_application
        self._arbiter.manage_workers = self.manage_workers
        self._arbiter.handle_term = self.handle_term
        self._arbiter.stop = self.stop

    def spawn_worker(self) -> object:
        """Run before each worker starts, which is the first thing after a reload has read the configuration."""
        cfg = self._arbiter.cfg
        if cfg.keepalive == DEFAULT_KEEPALIVE_S:
            cfg.set("keepalive", KEEPALIVE_S)
        if cfg is not self._cfg and self._drained_at is None:
            self._cfg = cfg
            self._apply_reload()
        return self._spawn_worker()

    def _apply_reload(self) -> None:
        """Follow a change of ``bind`` or of the arguments of ``register``."""
        hook = self._cfg.when_ready if isinstance(self._cfg.when_ready, _Hook) else self._hook
        address = _listening_address(self._arbiter, hook.fields["port"])
        if (hook, address) == (self._hook, self._address):
            return
        former = self._instance
        try:
            self._configure(hook, address)
        except InvalidInput as exc:
            logger.warning("the reload does not change the registration of %r: %s", former.instance_id, exc)
        if self._registration is not None and (former.key, former.url) != (self._instance.key, self._instance.url):
            self._unregister(self._registration)
            self._registration = None

    def load_application(self) -> object:
        """Run in each worker before it serves."""
        application = self._load_application()
        _prepare_django(self._instance)
        return application

    def manage_workers(self) -> None:
        """Run in each iteration of the arbiter's loop, which takes up to a second unless it is woken."""
        self._manage_workers()
        if self._drained_at is not None:
            self._stop_if_drained(self._drained_at)
        elif self._must_register:
            self._register_if_serving()
        else:
            return
        self._arbiter.wakeup()

    def handle_term(self) -> None:
        """Unregister and begin the drain. The arbiter keeps replacing workers meanwhile."""
        if self._registration is None or self._drained_at is not None:
            self._handle_term()
            return
        self._unregister(self._registration)
        drain_s = self._hook.options.drain_s
        self._arbiter.log.info("Stopping in %g s, when the callers from Artemis have moved", drain_s)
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
            self._must_register = False
            self._arbiter.log.info("Registering with Artemis as %s of %s", name, self._instance.service_id)
        elif time.monotonic() > self._warn_at:
            logger.warning("%r is not registered yet: no worker accepts connections", name)
            self._warn_at = math.inf

    def _unregister(self, registration: Registration) -> None:
        async def request(*arguments: Any, **options: Any) -> Any:
            return self._client.request(*arguments, **options)

        arbiter = self._arbiter
        # After SIGUSR2, the old master is the parent of the new one.
        has_predecessor = arbiter.master_pid != 0 and arbiter.master_pid == os.getppid()
        may_share_address = has_predecessor or arbiter.reexec_pid != 0 or arbiter.cfg.reuse_port
        try:
            registration.unregister()
            if not may_share_address:
                # The client leaves an instance listed that a predecessor has recently renewed, as it may still run.
                run_sync(remove_address(request, registration.instance))
        except ArtemisError as exc:
            logger.warning("%r could not be unregistered, and will expire: %s", registration.instance.instance_id, exc)

    def _stop_if_drained(self, drained_at: float) -> None:
        if time.monotonic() < drained_at:
            time.sleep(POLL_S)
            return
        # Closing the port resets the connections that still wait for a worker. The probe queues behind them.
        if self._probe.was_accepted() or time.monotonic() > drained_at + self._arbiter.cfg.graceful_timeout:
            self._handle_term()
