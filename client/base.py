"""The constructor of the blocking and the asyncio client, and their operations that are not coroutines."""

from __future__ import annotations

import os
import random
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Generic, TypeVar

import httpx

from artemis.client.connection.certificates import Cert, Verify
from artemis.client.connection.factory import CallFactory
from artemis.client.connection.nodes import NodeSelector, node_urls
from artemis.client.connection.options import HttpOptions
from artemis.client.connection.policy import RetryPolicy
from artemis.client.connection.pool import HttpPool
from artemis.client.connection.responses import parse_known_leader
from artemis.client.connection.tokens import AccessToken
from artemis.client.coordination.campaigns import CampaignHandle
from artemis.client.coordination.coordinator import Coordinator
from artemis.client.coordination.keeper import DEFAULT_TTL_MS as SESSION_TTL_MS
from artemis.client.coordination.key_view import reload_key_views
from artemis.client.coordination.keys import KeysHandle, Value, to_bytes
from artemis.client.coordination.locks import LockHandle, SessionHandle
from artemis.client.environment import MEMORY, client_arguments, wants_memory, with_variable_name
from artemis.client.local_instances import local_instance
from artemis.client.parts import ClientParts
from artemis.client.registration.calls import DEFAULT_TTL_MS
from artemis.client.registration.registrations import RegistrationView
from artemis.client.runtime.base import Environment, Runtime
from artemis.client.runtime.blocking import run_sync
from artemis.errors import InvalidInput
from artemis.model import Instance

ClientT = TypeVar("ClientT", bound="AnyClient")
TransportT = TypeVar("TransportT")
RegistrationT = TypeVar("RegistrationT", bound=RegistrationView)
LockT = TypeVar("LockT", bound=LockHandle)
CampaignT = TypeVar("CampaignT", bound=CampaignHandle[Any])
KeysT = TypeVar("KeysT", bound=KeysHandle)
SessionT = TypeVar("SessionT", bound=SessionHandle)

client_factories: dict[str, Callable[..., Any]] = {}
"""How ``from_env`` creates a client for a special value of ``ARTEMIS_SERVERS``, given its class and arguments.

The package's ``__init__`` adds the factory of the in-memory registry, which is itself built on this module.
"""


class BaseClient(ABC, Generic[TransportT, RegistrationT, LockT, CampaignT, KeysT, SessionT]):
    """A client for one cluster. Each subclass names its runtime and its types of handles."""

    _registration_type: type[RegistrationT]
    _lock_type: type[LockT]
    _campaign_type: type[CampaignT]
    _keys_type: type[KeysT]
    _session_type: type[SessionT]

    def __init__(
        self,
        nodes: Sequence[str],
        *,
        region_id: str | None = None,
        zone_id: str | None = None,
        default_ttl_ms: int = DEFAULT_TTL_MS,
        policy: RetryPolicy | None = None,
        verify: Verify = True,
        cert: Cert = None,
        headers: Mapping[str, str] | None = None,
        auth: httpx.Auth | tuple[str, str] | None = None,
        token: str | None = None,
        token_file: str | os.PathLike[str] | None = None,
        transport: TransportT | None = None,
        cache_dir: str | os.PathLike[str] | None = None,
        runtime: Environment | None = None,
    ) -> None:
        """Create a client. It connects on first use.

        - ``nodes``: some or all nodes, each as a URL, ``HOST:PORT`` or ``HOST``. Without a scheme, a ``verify`` or
          ``cert`` of your own implies https. With fewer than three nodes, the client discovers the others.
        - ``region_id``, ``zone_id``: the client's location. Lookups send it, for registries that check it.
        - ``default_ttl_ms``: TTL of registrations that specify none, in milliseconds.
        - ``policy``: timeouts and retries of each call.
        - ``verify``, ``cert``, ``headers``, ``auth``, ``transport``: as in httpx, including ``SSL_CERT_FILE`` and
          ``SSL_CERT_DIR``. The files of ``verify`` and ``cert`` are reloaded when they change.
        - ``token``: the bearer token, for a registry that enforces permissions. White space around it is ignored.
        - ``token_file``: a file with the token, instead of ``token``. Changes of the file apply to later calls.
          Registrations, sessions and locks keep using the previous token until a node refuses it.
        - ``cache_dir``: a directory in which followed services are cached, for processes that start during an outage.

        ``cache_dir`` holds up to 64 MiB and about 10,000 services, and a damaged file in it is ignored. While
        ``token_file`` is unusable, the previous token stays in use. Locks and sessions survive a refused token only if
        the file's new token has the same name.

        Proxy environment variables are ignored: behind a proxy, a refused connection says nothing about the node.
        Raises ``InvalidInput``.
        """
        environment = runtime or Environment()
        self._configured_urls = node_urls(nodes, tls=verify not in (True, False, None) or bool(cert))
        factory = CallFactory(
            self._configured_urls,
            policy=policy or RetryPolicy(),
            rng=random.Random(environment.seed),
            new_request_id=lambda: uuid.uuid4().hex,
            token=AccessToken(token, token_file),
        )
        options = HttpOptions(
            uses_tls=any(node.startswith("https:") for node in factory.nodes.nodes),
            verify=verify,
            cert=cert,
            headers=headers,
            auth=auth,
            transport=transport,
        )
        new_runtime = self._new_runtime

        def new_parts() -> ClientParts:
            context, new_pool = new_runtime(environment, options)
            return ClientParts(
                context,
                factory,
                new_pool,
                region_id=region_id,
                zone_id=zone_id,
                default_ttl_ms=default_ttl_ms,
                cache_dir=cache_dir,
            )

        self._new_parts = new_parts
        self._open()

    @classmethod
    def from_env(cls: type[ClientT], **arguments: Any) -> ClientT:  # Jedi would resolve Self to BaseClient
        """Create a client from the environment variables that the ``artemis`` command reads.

        They are ``ARTEMIS_SERVERS``, ``ARTEMIS_TOKEN`` or ``ARTEMIS_TOKEN_FILE``, ``ARTEMIS_CACERT``, ``ARTEMIS_CERT``
        and ``ARTEMIS_KEY``. ``arguments`` are passed to the constructor, and take precedence. With
        ``ARTEMIS_SERVERS=memory://``, the client uses a registry in this process, which requires the ``testing`` extra.

        ``ARTEMIS_CONTEXT`` names a context of ``artemis context``, instead of ``ARTEMIS_SERVERS``. The other variables
        override its files. It is ignored if ``nodes`` has other nodes than its own. The default context is never used.

        An empty variable counts as unset. A misspelled name, such as ``ARTEMIS_SERVER``, is an error unless the correct
        one is set too.

        Raises ``InvalidInput`` with the name of the variable or argument.
        """
        if wants_memory(arguments):
            client: ClientT = client_factories[MEMORY](cls, **arguments)
            return client
        try:
            return cls(**client_arguments(arguments))
        except InvalidInput as exc:
            raise with_variable_name(exc, arguments) from None

    def local_instance(self, service_id: str, port: int | None = None, **fields: Any) -> Instance:
        """Describe an instance on this machine, with the defaults of ``artemis run``. This registers nothing.

        ``fields`` are those of ``Instance``. By default, ``ip`` is the address from which this machine reaches the
        cluster, ``url`` is ``http://IP:PORT/``, and ``instance_id`` is ``HOSTNAME-PORT``. If you give ``ip`` or
        ``url``, the id is ``HOSTNAME-ADDRESS-PORT``. Region and zone come from ``ARTEMIS_REGION`` and ``ARTEMIS_ZONE``.

        A process without a port or URL is called ``HOSTNAME-PID``. Such processes have the URL ``process://IP/``, and a
        pull-out of ``HOSTNAME`` covers all of them. Servers with the same host name and port need ``ip``, ``url`` or
        explicit instance ids.

        Raises ``InvalidInput``.
        """
        instance = local_instance(self._configured_urls, service_id, {**fields, "port": port})
        if "://" not in (instance.url or ""):
            raise InvalidInput("url", f"must have a scheme such as http://, not {instance.url!r}")
        return instance

    @staticmethod
    @abstractmethod
    def _new_runtime(environment: Environment, options: HttpOptions) -> tuple[Runtime, Callable[[], HttpPool[Any]]]:
        """Create a runtime, and the function that creates its connection pools."""

    def _open(self) -> None:
        self._parts = self._new_parts()

    def _reopen_if_closed(self) -> None:
        """Reopen a closed client with the same arguments. Its earlier registrations, locks and views stay closed."""
        if self._parts.runtime.is_closed:
            self._open()

    def _for_call(self) -> ClientParts:
        """Return the client's components, for use by one operation. Raises ``ClientClosed``."""
        self._parts.runtime.check_usable()
        return self._parts

    def _for_handle(self) -> ClientParts:
        """Like ``_for_call``, but keeps the client from being garbage-collected while the returned handle needs it."""
        parts = self._for_call()
        parts.runtime.owner = self
        return parts

    @property
    def keys(self) -> KeysT:
        """The keys of the cluster: ``get``, ``list``, ``put``, ``delete``, ``transaction``, ``watch``, ``follow``."""
        self._parts.runtime.owner = self
        return self._keys_type(self._parts.coordinator)

    def lock(
        self,
        name: str,
        *,
        ttl_ms: int = SESSION_TTL_MS,
        timeout_s: float | None = None,
        limit: int = 1,
        value: Value = b"",
        owner: str | None = None,
    ) -> LockT:
        """Return a contender for the lock ``name``. A ``with`` statement, or ``acquire``, waits until it is granted.

        - ``ttl_ms``: how long the lock outlasts a holder that has died or is cut off.
        - ``timeout_s``: how long to wait before ``with`` raises ``LockTimeout``. 0 tries once; None waits forever.
        - ``limit``: the number of holders, for a semaphore. All contenders must pass the same limit.
        - ``value``, ``owner``: shown to those who list the lock. The default owner is ``host:pid``.

        Raises ``InvalidInput``.
        """
        coordinator = self._for_handle().coordinator
        fields = {"name": name, "limit": limit, "value": to_bytes(value)}
        return self._lock_type(coordinator, fields, ttl_ms=ttl_ms, timeout_s=timeout_s, owner=owner)


AnyClient = BaseClient[Any, Any, Any, Any, Any, Any]


def reload_views(client: AnyClient, reader: AnyClient) -> None:
    """Update the followed services and keys of ``client`` now, from any thread, through the blocking ``reader``."""
    parts = client._parts
    if not parts.runtime.is_closed:
        run_sync(parts.followed.reload(reader._parts.connection))
        run_sync(reload_key_views(parts.coordinator, reader._parts.coordinator))


def end_leases(client: AnyClient) -> None:
    """Stop the heartbeats of the current registrations of ``client``, from any thread."""
    client._parts.leases.forget_all()


def access_token_of(client: AnyClient) -> AccessToken:
    """Return the token of a client, for the CLI commands that use the client."""
    return client._parts.factory.token


def nodes_of(client: AnyClient) -> NodeSelector:
    """Return the node selector of a client, for the CLI commands that use the client."""
    return client._parts.factory.nodes


def coordinator_of(client: AnyClient) -> Coordinator:
    """Return the part of a client that keys and locks use, for the CLI commands that use the client."""
    return client._for_handle().coordinator


def probe_leader(client: AnyClient) -> bool:
    """Ask the node of a blocking client whether it has a leader, for the CLI commands. Raises ``Unavailable``."""
    parts = client._parts
    # The route is public, and cheap at any size.
    return run_sync(parts.connection.call(parts.factory.get("/api/whoami", {}, parse_known_leader)))
