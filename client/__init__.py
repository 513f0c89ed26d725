"""Python client for an Artemis cluster; see ``docs/client.md``.

``ArtemisClient`` blocks, ``AsyncArtemisClient`` awaits. Each operation is written once, as a coroutine; the blocking
client does blocking IO, so its coroutines never suspend. Generated code would keep a second copy in the tree, and an
event loop in a background thread would cost two thread switches per call and not survive a fork.

Reading order:

- ``operations``: what both clients offer.
- ``base`` and ``keeping``: retries and watches, and heartbeats. ``aio`` and ``sync`` add the IO.
- ``core``: builds calls and keeps what they share.
- ``call``: one operation with its retries. ``actions`` is the vocabulary between a call and its client.
- ``policy`` and ``nodes``: when and where to retry.
- ``wire`` and ``answers``: bytes and their meaning.
- ``leases`` and ``watching``: which heartbeat is due, and what a watch asks next.
- ``following``: keeps the ``tables`` of followed services up to date, and their ``cache`` on disk. ``views`` shows them
  to applications, and ``choice`` picks an instance.
- ``traffic``: taking instances out of traffic, and their history.
- ``transports``: ``httpx`` calls services by name.
- ``connections``, ``sockets`` and ``names``: connections and DNS. ``flag``: how their threads wait.
- ``asgi`` and ``exits``: the beginning and the end of web services and scripts.
"""

from artemis.client.aio import AsyncArtemisClient, AsyncRegistration
from artemis.client.errors import Attempt, ClientClosed, ClusterUnavailable, ConditionFailed, NoInstance, Refused
from artemis.client.exits import exit_on_sigterm
from artemis.client.policy import RetryPolicy
from artemis.client.results import (
    Consistency,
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
from artemis.client.sync import ArtemisClient, Registration
from artemis.client.traffic import CoveredService, Effect, Event, Group, History, Machine, Reason, Zone
from artemis.client.transports import AsyncServiceTransport, ServiceTransport
from artemis.client.views import ServiceView
from artemis.errors import ArtemisError, InvalidInput, RequestIdReused, Unavailable
from artemis.model import Instance, Member

__all__ = [
    "ArtemisClient",
    "ArtemisError",
    "AsyncArtemisClient",
    "AsyncRegistration",
    "AsyncServiceTransport",
    "Attempt",
    "ClientClosed",
    "ClusterUnavailable",
    "ConditionFailed",
    "Consistency",
    "CoveredService",
    "Effect",
    "Event",
    "Group",
    "History",
    "Instance",
    "InstanceVersion",
    "InvalidInput",
    "Machine",
    "Member",
    "NoInstance",
    "Reason",
    "Refused",
    "Registration",
    "Reply",
    "RequestIdReused",
    "RetryPolicy",
    "Service",
    "ServiceTransport",
    "ServiceView",
    "Services",
    "Unavailable",
    "WatchBookmark",
    "WatchChanges",
    "WatchEvent",
    "WatchInterrupted",
    "WatchState",
    "WatchedChange",
    "Zone",
    "exit_on_sigterm",
]
