"""Python client for an Artemis cluster; see ``docs/client.md``.

Each operation is written once, as a coroutine. ``AsyncArtemisClient`` awaits it; ``ArtemisClient`` does blocking IO, so
its coroutines never suspend and need no event loop. Generating a blocking implementation would duplicate the code, and
an event loop in a background thread would cost two thread switches per call and not survive a fork.

A client is composed of these parts (``parts``), each of which uses only those above it:

- ``runtime``: the clock, background tasks, forks and shutdown, for threads and for asyncio.
- ``connection``: members, calls with retries, and the resumable watch.
- ``registration``, ``discovery`` and ``coordination``: the features.

``base`` and ``operations`` have the public methods, and ``sync`` and ``aio`` the two clients. ``transports``, ``asgi``,
``exits`` and ``testing`` are adapters for applications. So are ``gunicorn``, ``requests`` and ``aiohttp``, which this
module does not import. Their internals are in ``adapters``.
"""

from artemis.client import base, environment
from artemis.client.adapters.memory_clients import new_memory_client as _new_memory_client
from artemis.client.aio import AsyncArtemisClient
from artemis.client.checks import Check
from artemis.client.connection.policy import RetryPolicy
from artemis.client.coordination.blocking import Campaign, Keys, Lock, Session
from artemis.client.coordination.campaigns import AsyncCampaign
from artemis.client.coordination.key_versions import KeyHistory, KeyWrite, RestoreResult, UndoResult, UndoStep
from artemis.client.coordination.key_view import KeyView
from artemis.client.coordination.key_watch import KeyChange, KeyChanges, KeyEntry, KeyEvent, KeyState
from artemis.client.coordination.keys import AsyncKeys, Delete, Put
from artemis.client.coordination.locks import AsyncLock, AsyncSession
from artemis.client.discovery.views import ServiceView
from artemis.client.errors import (
    Attempt,
    BelowMinimum,
    ClientClosed,
    ClusterUnavailable,
    ConditionFailed,
    LockLost,
    LockTimeout,
    NoInstance,
    Refused,
)
from artemis.client.exits import exit_on_sigterm
from artemis.client.registration.registrations import AsyncRegistration, Registration
from artemis.client.results import (
    Consistency,
    ImportStatus,
    InstanceVersion,
    Reply,
    Service,
    Services,
    WatchBookmark,
    WatchChanges,
    WatchedChange,
    WatchEvent,
    WatchInterrupted,
    WatchState,
)
from artemis.client.sync import ArtemisClient
from artemis.client.traffic import (
    Actor,
    CoveredService,
    Effect,
    EffectWarning,
    Event,
    FieldChange,
    Group,
    History,
    HistoryGap,
    Machine,
    Reason,
    Zone,
)
from artemis.client.transports import AsyncServiceTransport, ServiceTransport
from artemis.errors import ArtemisError, InvalidInput, RequestIdReused, Unavailable
from artemis.model import Instance, Member

base.client_factories[environment.MEMORY] = _new_memory_client

__all__ = [
    "Actor",
    "ArtemisClient",
    "ArtemisError",
    "AsyncArtemisClient",
    "AsyncCampaign",
    "AsyncKeys",
    "AsyncLock",
    "AsyncRegistration",
    "AsyncServiceTransport",
    "AsyncSession",
    "Attempt",
    "BelowMinimum",
    "Campaign",
    "Check",
    "ClientClosed",
    "ClusterUnavailable",
    "ConditionFailed",
    "Consistency",
    "CoveredService",
    "Delete",
    "Effect",
    "EffectWarning",
    "Event",
    "FieldChange",
    "Group",
    "History",
    "HistoryGap",
    "ImportStatus",
    "Instance",
    "InstanceVersion",
    "InvalidInput",
    "KeyChange",
    "KeyChanges",
    "KeyEntry",
    "KeyEvent",
    "KeyHistory",
    "KeyState",
    "KeyView",
    "KeyWrite",
    "Keys",
    "Lock",
    "LockLost",
    "LockTimeout",
    "Machine",
    "Member",
    "NoInstance",
    "Put",
    "Reason",
    "Refused",
    "Registration",
    "Reply",
    "RequestIdReused",
    "RestoreResult",
    "RetryPolicy",
    "Service",
    "ServiceTransport",
    "ServiceView",
    "Services",
    "Session",
    "Unavailable",
    "UndoResult",
    "UndoStep",
    "WatchBookmark",
    "WatchChanges",
    "WatchEvent",
    "WatchInterrupted",
    "WatchState",
    "WatchedChange",
    "Zone",
    "exit_on_sigterm",
]
