"""The part of the Gunicorn adapter that runs in the master process, which owns the registration.

The adapter reaches the workers through Gunicorn's server hooks. There is no hook for the master's loop or for "about to
stop", so it wraps methods of the arbiter, Gunicorn's master object. All work happens in the arbiter's loop: under
gevent, a thread would be a greenlet that workers inherit.

An instance is *listed* while it is registered. Local processes detect each other by a shared ``ProcessClaim``.
"""

from __future__ import annotations

import logging
import math
import os
import signal
import socket
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Any
from urllib.parse import urlsplit

from artemis.client.adapters.claims import ProcessClaim
from artemis.client.adapters.gunicorn_worker import WorkerLink, kind_of, prepare_django
from artemis.client.adapters.ports import CHECK_INTERVAL_S, Port, is_local_ip, listening_sockets
from artemis.client.adapters.server_internals import GUNICORN_ARBITER, has_internals, has_path
from artemis.client.adapters.serving import POLL_S, WARN_AFTER_S, AcceptProbe, Address, ServerOptions, remove_if_last
from artemis.client.adapters.targets import with_target
from artemis.client.local_instances import port_id
from artemis.client.registration.registrations import Registration, bind_to_address
from artemis.client.runtime.blocking import run_sync
from artemis.client.sync import ArtemisClient
from artemis.errors import ArtemisError, InvalidInput
from artemis.model import Instance

logger = logging.getLogger("artemis.client")

DEFAULT_KEEPALIVE_S = 2
KEEPALIVE_S = 5
"""Replaces Gunicorn's default keep-alive timeout. It must exceed the 4 s for which callers reuse an idle connection,
because a POST fails if the server is just closing the connection."""
FIRST_REGISTRATION_S = 1.0
"""How long ``_BasicMaster`` waits for its registration, to avoid forking workers while a thread is sending it."""

ARBITER_INTERNALS = (
    *("spawn_worker", "kill_worker", "manage_workers", "handle_term", "stop", "wakeup"),
    *("LISTENERS", "WORKERS", "master_pid", "reexec_pid", "num_workers", "worker_class", "log"),
    *("cfg.set", "cfg.address"),
)
"""What ``_Master`` needs of the arbiter. The patches depend on each other, so all or none are applied."""


@dataclass(frozen=True)
class Hook:
    """The ``when_ready`` hook that ``register`` returns.

    Each reload creates a new hook. Gunicorn does not call it, but ``_Master`` reads the new arguments from it.
    """

    service_id: str
    fields: Mapping[str, Any]
    options: ServerOptions
    client: ArtemisClient | None = field(compare=False)

    def __call__(self, arbiter: Any) -> None:
        if not any(hasattr(arbiter, name) for name in ("manage_workers", "spawn_worker", "WORKERS", "LISTENERS")):
            raise InvalidInput("register(…)", "must be assigned to when_ready")
        lost = _BasicMaster.limitations(arbiter)
        is_supported = has_internals(arbiter, GUNICORN_ARBITER, *ARBITER_INTERNALS, otherwise=lost)
        master_type = _Master if is_supported else _BasicMaster
        try:
            master = master_type(arbiter, self, self.client or ArtemisClient.from_env())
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
                fields.setdefault("instance_id", port_id(address[1]))  # only the user's own ``ip`` is part of the id
        return client.local_instance(self.service_id, **fields)

    def port(self, instance: Instance, address: Address) -> Port:
        """Return the port of ``instance``, for a server that listens on ``address``."""
        # A Unix socket, a URL or another machine's IP address implies a proxy. This machine may be unable to reach the
        # proxy, so its port is not checked.
        is_checked = isinstance(address, tuple) and self.fields.get("url") is None and is_local_ip(instance.ip or "")
        return Port(instance, [instance.ip or ""] if is_checked else [], self.fields["port"], may_be_nat=True)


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
    addresses: list[Address] = [listener.getsockname() for listener in arbiter.LISTENERS]
    if not addresses:  # with reuse_port, only the workers listen
        for address in arbiter.cfg.address:
            if isinstance(address, tuple):
                family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
                addresses.append(socket.getaddrinfo(address[0], address[1], family, socket.SOCK_STREAM)[0][4])
            else:
                addresses.append(address)
    return _preferred_address(addresses, port)


def _fallback_address(arbiter: Any, port: int | None) -> Address:
    """Like ``_listening_address``, for an arbiter that may not expose its sockets. Empty if the address is unknown."""
    with suppress(AttributeError):
        return _listening_address(arbiter, port)
    addresses: list[Address] = []
    if has_path(arbiter, "cfg.bind"):
        for bind in arbiter.cfg.bind:
            with suppress(ValueError, OSError):  # not of the form HOST:PORT
                url = urlsplit("//" + bind.removeprefix("tcp://"))
                family = socket.AF_INET6 if "[" in bind else socket.AF_INET
                if url.port:
                    addresses.append(socket.getaddrinfo(url.hostname or "0.0.0.0", url.port, family)[0][4])
    with suppress(OSError):
        addresses += [address for _, address in listening_sockets()]
    return _preferred_address(addresses or [""], port)


def _preferred_address(addresses: list[Address], port: int | None) -> Address:
    with_port = [address for address in addresses if isinstance(address, tuple)]
    matching = [address for address in with_port if address[1] == port]
    return (matching or with_port or addresses)[0]


def _socket_claim(arbiter: Any, address: Address) -> ProcessClaim:
    """Return the claim of the masters that share the listening sockets of ``arbiter``."""
    if sys.platform != "linux":
        return ProcessClaim(address, file_subject=address)
    # Include the inodes, because unrelated servers may use the same relative path for a Unix socket.
    return ProcessClaim((address, [os.fstat(listener.fileno()).st_ino for listener in arbiter.LISTENERS]))


def _uses_tls(cfg: Any) -> bool:
    return bool(cfg.certfile or cfg.keyfile)


def _raise_keepalive(cfg: Any) -> None:
    if cfg.keepalive == DEFAULT_KEEPALIVE_S:
        cfg.set("keepalive", KEEPALIVE_S)


class _BasicMaster:
    """The registration of a master whose arbiter cannot be patched. The client unregisters it at interpreter exit."""

    def __init__(self, arbiter: Any, hook: Hook, client: ArtemisClient) -> None:
        """Raises ``InvalidInput``."""
        self._arbiter = arbiter
        self._options = hook.options
        self._client = client
        self._cfg: Any = None
        is_tls = hasattr(arbiter, "cfg") and _uses_tls(arbiter.cfg)
        self._instance = hook.instance(client, _fallback_address(arbiter, hook.fields["port"]), is_tls=is_tls)

    @staticmethod
    def limitations(arbiter: Any) -> str:
        """Describe what is lost in comparison with ``_Master``."""
        text = (
            "the server is listed from its start to its exit even if no worker serves, stops without a drain, "
            "does not refuse calls that were meant for another service, and keeps its first registration on SIGHUP"
        )
        if not has_path(arbiter, "cfg.set"):
            text += "; keepalive, Django's ALLOWED_HOSTS and the protocol may have to be set by hand"
        return text

    def install(self) -> None:
        options = self._options
        self._registration = self._client.register(self._instance, options.ttl_ms, checks=options.checks, wait=False)
        bind_to_address(self._registration)
        self._registration.wait(FIRST_REGISTRATION_S)
        self._extend_configuration()
        # A reload replaces the configuration, including all server hooks, and then forks new workers.
        os.register_at_fork(before=self._extend_configuration)

    def _extend_configuration(self) -> None:
        """Apply the settings that calls by name need, once for each configuration."""
        if not has_path(self._arbiter, "cfg.set") or self._arbiter.cfg is self._cfg:
            return
        cfg = self._cfg = self._arbiter.cfg
        users_post_worker_init = cfg.post_worker_init

        def post_worker_init(worker: Any) -> None:
            users_post_worker_init(worker)
            prepare_django(self._instance, imports_views=not cfg.reload)

        cfg.set("post_worker_init", post_worker_init)
        _raise_keepalive(cfg)


class _Master:
    """The registration of one Gunicorn master, from its start to its stop."""

    def __init__(self, arbiter: Any, hook: Hook, client: ArtemisClient) -> None:
        """Raises ``InvalidInput``."""
        self._arbiter = arbiter
        self._client = client
        self._cfg: Any = None
        self._links: dict[Any, WorkerLink] = {}
        """The state shared with each worker, keyed by Gunicorn's worker object."""
        self._exit_requests: list[int] = []
        self._registration: Registration | None = None
        self._inherits_listing = arbiter.master_pid != 0
        """After SIGUSR2, the old master may leave the instance listed, and this master then has to remove it."""
        self._terminated_at: float | None = None
        self._drained_at: float | None = None
        """When the drain ends. None until it has begun."""
        self._configure(hook, _listening_address(arbiter, hook.fields["port"]))
        self._claim = ProcessClaim.to_serve(self._instance)
        self._takeover = _socket_claim(arbiter, self._address)
        """Held by each master that has begun to serve on this socket, whichever instance it registers."""
        self._spawn_worker = arbiter.spawn_worker
        self._kill_worker = arbiter.kill_worker
        self._manage_workers = arbiter.manage_workers
        self._handle_term = arbiter.handle_term
        self._stop = arbiter.stop

    def _configure(self, hook: Hook, address: Address) -> None:
        """Set the instance to register once a worker serves. Raises ``InvalidInput`` before it changes any state."""
        instance = hook.instance(self._client, address, is_tls=_uses_tls(self._arbiter.cfg))
        self._instance = with_target(instance, [address, *(each.getsockname() for each in self._arbiter.LISTENERS)])
        self._hook = hook
        self._address = address
        self._port = hook.port(self._instance, address)
        self._probe = AcceptProbe(address)
        self._has_served = False
        self._must_register = True
        self._check_at = -math.inf
        self._warn_at = time.monotonic() + WARN_AFTER_S

    def install(self) -> None:
        self._arbiter.spawn_worker = self.spawn_worker
        self._arbiter.kill_worker = self.kill_worker
        self._arbiter.manage_workers = self.manage_workers
        self._arbiter.handle_term = self.handle_term
        self._arbiter.stop = self.stop

    def spawn_worker(self, *arguments: Any, **options: Any) -> object:
        """Start a worker. Reloads are detected here, as Gunicorn spawns workers right after it rereads its settings."""
        cfg = self._arbiter.cfg
        if cfg is not self._cfg:
            if self._cfg is not None and self._terminated_at is None:
                self._apply_reload(cfg.when_ready if isinstance(cfg.when_ready, Hook) else self._hook)
            self._cfg = cfg
            self._extend(cfg)
        return self._spawn_worker(*arguments, **options)

    def _extend(self, cfg: Any) -> None:
        """Add the adapter's server hooks to a new configuration, after those of the user."""
        users_pre_fork = cfg.pre_fork
        users_post_fork = cfg.post_fork
        users_post_worker_init = cfg.post_worker_init

        def pre_fork(arbiter: Any, worker: Any) -> None:
            users_pre_fork(arbiter, worker)
            self._links[worker] = WorkerLink(arbiter, worker, self._instance)

        def post_fork(arbiter: Any, worker: Any) -> None:
            users_post_fork(arbiter, worker)
            self._links[worker].post_fork()

        def post_worker_init(worker: Any) -> None:
            users_post_worker_init(worker)
            self._links[worker].post_worker_init()

        cfg.set("pre_fork", pre_fork)
        cfg.set("post_fork", post_fork)
        cfg.set("post_worker_init", post_worker_init)
        _raise_keepalive(cfg)
        if kind_of(self._arbiter.worker_class) is None:
            text = "workers of the class %s accept calls to other services, and exit before the drain on SIGTERM to all"
            logger.warning(text, getattr(cfg, "worker_class_str", self._arbiter.worker_class.__name__))

    def _apply_reload(self, hook: Hook) -> None:
        """Follow a change of ``bind`` or of the arguments of ``register``."""
        address = _listening_address(self._arbiter, hook.fields["port"])
        if (hook, address) == (self._hook, self._address):
            return
        former = self._instance
        former_port = self._port
        try:
            self._configure(hook, address)
        except InvalidInput as exc:
            logger.warning("the reload does not change the registration of %r: %s", former.instance_id, exc)
            return
        former_port.release()
        self._takeover.release()
        self._takeover = _socket_claim(self._arbiter, address)
        if (former.key, former.url) != (self._instance.key, self._instance.url):
            self._unregister()
            self._claim = ProcessClaim.to_serve(self._instance)

    def kill_worker(self, pid: int, number: int, *arguments: Any, **options: Any) -> None:
        link = self._links.get(self._arbiter.WORKERS.get(pid))
        if link is not None and number != signal.SIGUSR1:  # SIGUSR1 only reopens the logs
            link.is_dismissed.set()
        self._kill_worker(pid, number, *arguments, **options)

    def manage_workers(self, *arguments: Any, **options: Any) -> None:
        """Run in each iteration of the arbiter's loop, which takes up to a second unless it is woken."""
        self._manage_workers(*arguments, **options)
        running = list(self._arbiter.WORKERS.values())
        self._links = {worker: link for worker, link in self._links.items() if worker in running}
        if self._terminated_at is not None:
            self._continue_stop(self._terminated_at)
            is_waiting = True
        else:
            self._grant_exit_requests()
            is_waiting = not self._update_listing() or bool(self._exit_requests)
        if is_waiting:
            time.sleep(POLL_S)
            self._arbiter.wakeup()

    def _grant_exit_requests(self) -> None:
        """Terminate the workers that got a SIGTERM from outside.

        Each request is delayed by one loop iteration. If all processes were signalled, the master handles its own
        SIGTERM meanwhile, and keeps the workers for the drain.
        """
        # Copied first, because older Gunicorn versions remove workers in a signal handler.
        links = {pid: self._links.get(worker) for pid, worker in self._arbiter.WORKERS.copy().items()}
        asking = [pid for pid, link in links.items() if link and link.asks_to_exit and not link.is_dismissed]
        for pid in set(asking).intersection(self._exit_requests):
            self._arbiter.kill_worker(pid, signal.SIGTERM)
        self._exit_requests = asking

    def _update_listing(self) -> bool:
        """List the instance if and only if it serves. Return False while waiting for a worker or the registry."""
        cannot_import = bool(self._links) and all(link.cannot_import for link in self._links.values())
        if not self._arbiter.num_workers or cannot_import:  # after SIGWINCH, or under --reload
            self._has_served = False
            self._warn_at = math.inf
            self._leave()
            return True
        if not self._has_served:
            if not any(link.serves and link.instance is self._instance for link in self._links.values()):
                if time.monotonic() > self._warn_at:
                    self._warn("no worker accepts connections")
                return False
            self._has_served = True
            self._warn_at = -math.inf

        if self._port.is_among([self._address]):
            self._port.claim()
            self._register()
        elif time.monotonic() >= self._check_at:
            self._check_at = time.monotonic() + CHECK_INTERVAL_S
            if self._port.may_be_proxy([self._address]):
                self._register()
            else:
                if self._warn_at < math.inf:
                    self._warn(self._port.problem)
                self._unregister()

        registration = self._registration
        if registration is not None and registration.state == "registering" and registration.last_error is None:
            return False
        self._takeover.hold()
        return True

    def _warn(self, problem: str) -> None:
        logger.warning("%r is not registered: %s", self._instance.instance_id, problem)
        self._warn_at = math.inf

    def _register(self) -> None:
        if not self._must_register:
            return
        instance = self._instance
        options = self._hook.options
        self._claim.hold()
        self._registration = self._client.register(instance, options.ttl_ms, checks=options.checks, wait=False)
        bind_to_address(self._registration)
        self._must_register = False
        self._warn_at = -math.inf
        self._arbiter.log.info("Registering with Artemis as %s of %s", instance.instance_id, instance.service_id)

    def _unregister(self) -> None:
        """Stop renewing the instance, and remove it unless another process serves it."""

        async def request(*arguments: Any, **options: Any) -> Any:
            return self._client.request(*arguments, **options)

        registration = self._registration
        if registration is None and not self._inherits_listing:
            return
        instance = self._instance if registration is None else registration.instance
        self._registration = None
        self._inherits_listing = False
        self._must_register = True
        self._claim.release()
        try:
            if registration is not None:
                # The instance stays listed if another process has recently renewed it, and so may still serve.
                registration.unregister()
            run_sync(remove_if_last(request, instance, self._claim))
        except ArtemisError as exc:
            logger.warning("%r could not be unregistered, and will expire: %s", instance.instance_id, exc)

    def _successor_is_starting(self) -> bool:
        """Whether SIGUSR2 has started a new master, which shares the listening socket but does not serve yet."""
        return self._arbiter.reexec_pid != 0 and not self._takeover.has_other_holder()

    def _leave(self) -> None:
        """Unregister. If a new master is starting, only stop renewing, so the instance stays listed for one TTL."""
        registration = self._registration
        if not self._successor_is_starting():
            self._unregister()
            return
        if registration is None:
            return
        self._registration = None
        self._inherits_listing = True  # if the new master fails, this one removes the instance after all
        self._must_register = True
        self._claim.release()
        options = self._hook.options
        try:
            # Replace the registration with a shared one, whose ``unregister`` only stops the heartbeats.
            shared = self._client.register(registration.instance, options.ttl_ms, checks=options.checks, shared=True)
            shared.unregister()
        except ArtemisError as exc:
            logger.warning("%r may be unlisted until the new master serves: %s", self._instance.instance_id, exc)

    def handle_term(self) -> None:
        """Begin the drain. The arbiter keeps replacing workers meanwhile."""
        if self._registration is None or self._terminated_at is not None:
            self._handle_term()
            return
        self._terminated_at = time.monotonic()
        if self._successor_is_starting():
            self._arbiter.log.info("Serving until the new master does")
        self._arbiter.wakeup()

    def _continue_stop(self, terminated_at: float) -> None:
        timeout_s = self._arbiter.cfg.graceful_timeout
        now = time.monotonic()
        if self._drained_at is None:
            if self._successor_is_starting() and now < terminated_at + timeout_s:
                return
            self._leave()
            drain_s = self._hook.options.drain_s
            self._arbiter.log.info("Stopping in %g s, when the callers from Artemis have moved", drain_s)
            self._drained_at = time.monotonic() + drain_s
        # Closing the port resets the connections that still wait for a worker. The probe queues behind those
        # connections, so once it is accepted, they have been accepted too.
        elif now >= self._drained_at and (self._probe.was_accepted() or now > self._drained_at + timeout_s):
            self._handle_term()

    def stop(self, *arguments: Any, **options: Any) -> None:
        """Unregister before the port closes, also after SIGINT or a reload that has failed."""
        self._leave()
        self._inherits_listing = False  # Gunicorn may call this twice
        self._client.close()
        self._stop(*arguments, **options)
