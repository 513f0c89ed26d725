"""Creates, lists and removes the links between this region and others.

The secret of a link is rotated without downtime. The export accepts both the old and the new secret, until the importer
first requests changes with the new one. That request revokes the old secret.
"""

from __future__ import annotations

import re
import ssl
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from heapq import nsmallest
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from artemis.access.tokens import DeleteToken, PutToken, Token, put_token
from artemis.api.common.access.validation import new_values, require_literals
from artemis.api.common.errors import NotFound, StateConflict, overridable
from artemis.api.common.text import shown
from artemis.api.config.addresses import Url
from artemis.api.config.settings import HttpSettings
from artemis.api.service.access.auth import new_secret
from artemis.api.service.access.authenticator import digest_of
from artemis.api.service.clock import WallClock
from artemis.api.service.context import CallContext, Deadline, read_barrier
from artemis.api.service.regions.export import URLS_MAX, member_urls
from artemis.api.service.regions.links import URL_CHARACTERS_MAX, Endpoint
from artemis.api.service.replicated_registry import JOB_EXTENSION_MS_MAX, ReplicatedRegistry
from artemis.api.service.slicing import LIGHT_BATCH_SIZE, Slicer
from artemis.api.service.writes.commit import Outdated, commit, existed, optimistic, update
from artemis.api.service.writes.retries import earlier_result, idempotency_key
from artemis.api.service.writes.token_creation import create_token, unchanged
from artemis.deduplication import RequestId
from artemis.errors import ArtemisError, InvalidInput
from artemis.model import canonical
from artemis.outcomes import Transacted
from artemis.part import Command
from artemis.regions.commands import (
    IMPORT_INSTANCES_DEFAULT,
    DeleteImport,
    ImportLimitIs,
    LinkIs,
    LinkSettings,
    PutImport,
)
from artemis.regions.ids import is_region_name
from artemis.regions.imports import Import

EXPORT_PREFIX = "export-"
"""An export is stored as a token. Its id is this prefix followed by the name of the importing region."""
NAME_RULE = "1 to 63 letters, digits, '_' or '-'"
VERIFY_SHARE = 0.75
"""The part of its deadline for which an import waits for the exporter. The rest is for the commit."""
FINISH_ROTATION_MS = 1_000
"""How long a request of the importer may be delayed by the write that ends the old secret, on a healthy cluster."""
ADDED_NAMES_MAX = 100

_SECRET = re.compile(r"[!-~]{16,512}")
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\r\n \t]*-----END CERTIFICATE-----")

Verify = Callable[[Endpoint, int], Awaitable[None]]
"""Tests that an exporter accepts a secret, within a timeout in milliseconds (``Links.verify``)."""


class Invitation(NamedTuple):
    """What the operator of an importing region needs."""

    region: str
    urls: tuple[str, ...]
    secret: str
    former_prefixes: tuple[str, ...] | None
    """The service prefixes of the replaced export. None if no export was replaced, and for a retry."""
    replaced: bool = False
    """Whether the request has replaced an export, whose secret no longer works."""


class Widening(NamedTuple):
    """What an export covers now and did not cover before."""

    prefixes: list[str]
    """The empty prefix stands for all services."""
    services: list[str]
    """The newly exported services that have instances now: the first ``ADDED_NAMES_MAX`` in alphabetical order."""
    service_count: int


class RegionService:
    """Link administration. The methods raise ``ArtemisError``."""

    def __init__(self, node: ReplicatedRegistry, settings: HttpSettings, clock: WallClock) -> None:
        self.own_name = canonical(settings.region_id)
        self._node = node
        self._clock = clock

    def imports(self) -> list[Import]:
        """The links to other regions, the oldest first."""
        return list(self._node.registry.imports.by_name.values())

    def size_of(self, region: str) -> tuple[int, int]:
        """The number of instances in the copy of an imported region, and their bytes."""
        imports = self._node.registry.imports
        return imports.instance_count(region), imports.size_bytes(region)

    def exports(self) -> dict[str, Token]:
        """The export tokens, by the region that they are for."""
        tokens = [token for token in self._node.registry.tokens if token.right == "export"]
        return {token.id.removeprefix(EXPORT_PREFIX): token for token in tokens}

    async def export(
        self,
        call: CallContext,
        name: str,
        prefixes: Sequence[str],
        urls: Sequence[str],
        *,
        force: bool = False,
        literal: bool = False,
    ) -> Invitation:
        """Let region ``name`` read the services with these prefixes, or all. ``urls`` default to all members.

        ``force``: replace an export to that region. ``literal``: accept prefixes that look like lists or patterns.
        A retry with the same request id replaces the secret.
        """
        name, services = self._other_name("name", name), _canonical_prefixes(prefixes)
        call.describe = lambda: {"exported_to": name, "services": services or None}
        await read_barrier(self._node, call.deadline)
        reachable = _checked_urls(urls or member_urls(self._node))
        secret = new_secret()
        token = Token(EXPORT_PREFIX + name, digest_of(secret.encode()), "export", services).extended()
        token = replace(token, created_by=call.actor, created_at_ms=self._clock.now_ms())

        def check(_former: Token | None) -> None:
            if not literal:
                require_literals(new_values(None, token))
            if self._export_token(name) is not None and not force:
                cause = (
                    f"there is an export to {name}, and replacing it stops the link until {name} imports the new"
                    " invitation; update its services, or rotate its secret"
                )
                raise overridable(cause, "name-in-use")

        replaced, former = await create_token(self._node, call, token, ("export", name, services), check)
        return Invitation(self.own_name, reachable, secret, None if former is None else former.services, replaced)

    async def update_export(
        self, call: CallContext, name: str, prefixes: Sequence[str], *, literal: bool = False
    ) -> tuple[str, ...] | None:
        """Change what region ``name`` may read, and keep its secret. Returns the former prefixes; None for a retry."""
        name, services = self._other_name("name", name), _canonical_prefixes(prefixes)
        call.describe = lambda: {"exported_to": name, "services": services or None, "update": True}
        await read_barrier(self._node, call.deadline)
        key = idempotency_key(call.request_id, ("update-export", name, services))

        async def attempt() -> tuple[str, ...] | None:
            if earlier_result(self._node, key) is not None:
                return None
            former = self._export_token(name)
            if former is None:
                raise NotFound(f"there is no export to {name} that could be updated")
            if not literal:
                require_literals(("services", each) for each in services if each not in former.services)
            step = self._put(replace(former, services=services), updated_by=call.actor)
            await self._change_token(call, former, step, key)
            return former.services

        return await update(self._node, call, attempt)

    async def widening(self, former: tuple[str, ...], prefixes: Sequence[str]) -> Widening | None:
        """What an export gains if its prefixes change from ``former`` to ``prefixes``, or None if it gains nothing.

        An empty list of prefixes covers all services.
        """
        if not former:
            return None
        added = tuple(prefix for prefix in prefixes or [""] if not prefix.startswith(former))
        if not added:
            return None
        names: list[str] = []
        slicer = Slicer(LIGHT_BATCH_SIZE)
        for service in self._node.registry.frozen_services():
            service_id = canonical(service.service_id)
            if service_id.startswith(added) and not service_id.startswith(former):
                for record in service.all_records:
                    if record.source == "own":  # imports are never exported
                        names.append(service_id)
                        break
                    await slicer.spend()
            await slicer.spend()
        return Widening(list(added), nsmallest(ADDED_NAMES_MAX, names), len(names))

    async def unmatched(self, prefixes: Sequence[str]) -> list[str]:
        """Return the canonical ``prefixes`` that match no local service."""
        left, slicer = tuple(prefixes), Slicer(LIGHT_BATCH_SIZE)
        for service in self._node.registry.frozen_services():
            if not left:
                break
            service_id = canonical(service.service_id)
            if service_id.startswith(left) and self._node.registry.reserved.region_of(service_id) is None:
                left = tuple(prefix for prefix in left if not service_id.startswith(prefix))
            await slicer.spend()
        return list(left)

    async def rotate(self, call: CallContext, name: str, urls: Sequence[str]) -> tuple[Invitation, tuple[str, ...]]:
        """Give an export a second secret, and change nothing else. Returns the invitation and the exported prefixes.

        The invitation has only the given ``urls``. A second secret that the importer has not used yet is replaced.
        """
        name = self._other_name("name", name)
        call.describe = lambda: {"exported_to": name, "rotate": True}
        reachable = _checked_urls(urls) if urls else ()
        await read_barrier(self._node, call.deadline)
        secret = new_secret()

        async def attempt() -> tuple[str, ...]:
            former = self._export_token(name)
            if former is None:
                raise NotFound(f"there is no export to {name} whose secret could be rotated")
            digests = former.digests[0] + digest_of(secret.encode())
            step = self._put(replace(former, digest=digests), rotated_by=call.actor)
            await self._change_token(call, former, step)
            return former.services

        prefixes = await update(self._node, call, attempt)
        return Invitation(self.own_name, reachable, secret, None), prefixes

    async def finish_rotation(self, presented: Token) -> None:
        """Revoke the old secret of an export if the importer has presented the new one. Never raises."""
        token = self._node.registry.tokens.get(presented.id)
        if token is None or presented.digest not in token.digests[1:]:
            return
        call = CallContext(Deadline(FINISH_ROTATION_MS, extension_ms_max=JOB_EXTENSION_MS_MAX))
        step = self._put(replace(token, digest=presented.digest))
        with suppress(Outdated, ArtemisError):  # the importer's next request tries again
            await self._change_token(call, token, step)

    async def unexport(self, call: CallContext, name: str) -> bool:
        """Delete the export to region ``name``. Returns whether there was one."""
        call.describe = lambda: {"unexported": name}
        await read_barrier(self._node, call.deadline)
        key = idempotency_key(call.request_id, ("unexport", name))

        async def attempt() -> bool:
            if earlier_result(self._node, key) is not None:
                return True
            token = self.exports().get(canonical(name)) or self.exports().get(name)
            if token is not None:
                await self._change_token(call, token, DeleteToken(token.id), key)
            return token is not None

        return await update(self._node, call, attempt)

    async def import_region(
        self, call: CallContext, verify: Verify, offered: Endpoint, *, pinned: bool, instances_max: int | None
    ) -> bool:
        """Test an invitation, then store it as a link.

        Returns whether the import already existed, in which case its imported instances are kept.
        """
        name, urls = self._other_name("region", offered.region), _checked_urls(offered.urls)
        call.describe = lambda: {"imported": name, "urls": urls, "instances_max": instances_max}
        _check_secret(offered.secret)
        endpoint = Endpoint(name, urls, None if offered.ca is None else _checked_ca(offered.ca), offered.secret)
        await read_barrier(self._node, call.deadline)
        await verify(endpoint, int(call.deadline.remaining_ms(self._node) * VERIFY_SHARE))
        if name not in self._node.registry.imports.by_name and (holder := await self._holder_of_suffix(name)):
            raise StateConflict(f"the id of {holder} ends in @{name}, which the import would reserve; rename it first")

        key = idempotency_key(call.request_id, ("import", endpoint, pinned, instances_max))

        async def attempt() -> bool:
            # If the request has no instance limit, an existing link keeps its limit.
            former = self._node.registry.imports.by_name.get(name)
            kept = None if former is None else former.link.instances_max
            limit = next(each for each in (instances_max, kept, IMPORT_INSTANCES_DEFAULT) if each is not None)
            step = PutImport(name, LinkSettings(urls, endpoint.secret, endpoint.ca, pinned, limit))
            transaction = optimistic([step], [ImportLimitIs(name, kept)])
            return existed(await commit(self._node, call, transaction, Transacted, key))

        return await update(self._node, call, attempt)

    async def import_secret(self, call: CallContext, verify: Verify, region: str, secret: str) -> None:
        """Test a new secret, then store it in an existing link. Its other settings and imported instances are kept."""
        name = self._other_name("region", region)
        call.describe = lambda: {"imported": name, "rotate": True}
        _check_secret(secret)
        await read_barrier(self._node, call.deadline)
        key = idempotency_key(call.request_id, ("import-secret", name, secret))

        async def attempt() -> None:
            if earlier_result(self._node, key) is not None:
                return
            former = self._node.registry.imports.by_name.get(name)
            if former is None or former.removing:
                raise NotFound(f"{name} is not imported, and this invitation only replaces the secret of a link")
            link = former.link
            await verify(
                Endpoint(name, link.urls, link.ca, secret), int(call.deadline.remaining_ms(self._node) * VERIFY_SHARE)
            )
            step = PutImport(name, replace(link, secret=secret))
            await commit(self._node, call, optimistic([step], [LinkIs(name, link)]), Transacted, key)

        await update(self._node, call, attempt)

    async def remove(self, call: CallContext, name: str) -> bool:
        """End an import and remove its instances. Returns whether there was one."""
        call.describe = lambda: {"removed": name}
        await read_barrier(self._node, call.deadline)
        region = canonical(name)
        key = idempotency_key(call.request_id, ("remove-import", region))
        if earlier_result(self._node, key) is not None:
            return True
        if region not in self._node.registry.imports.by_name:
            return False
        return existed(await commit(self._node, call, optimistic([DeleteImport(region)]), Transacted, key))

    def _other_name(self, field: str, given: str) -> str:
        """Check that this cluster and the named region can be linked, and return the canonical name."""
        if not self.own_name:
            raise StateConflict("this cluster has no region name; set `region` on all members first")
        if not is_region_name(self.own_name):
            raise StateConflict(f"to link regions, the setting `region` must be {NAME_RULE}: {shown(self.own_name)}")
        announced = self._node.registry.members
        for member in self._node.members().members:
            found = announced.get(member.node_id)
            if found is not None and canonical(found.region_id) != self.own_name:
                regions = f"{member.node_id} has {shown(found.region_id)}, and this node {shown(self.own_name)}"
                raise StateConflict(f"the setting `region` must be the same on all members: {regions}")
        name = canonical(given)
        if not is_region_name(name):
            raise InvalidInput(field, f"must be {NAME_RULE}, not {shown(given)}")
        if name == self.own_name:
            raise InvalidInput(field, f"must be another region, but this cluster is {name} itself")
        return name

    async def _holder_of_suffix(self, region: str) -> str | None:
        """Describe a local service or instance whose id ends in ``@region``, if any.

        Imported ids use that suffix, so the state machine would refuse the import.
        """
        registry, slicer, suffix = self._node.registry, Slicer(LIGHT_BATCH_SIZE), f"@{region}"
        logical = [(key.service_id, key.name) for key in registry.traffic.routing.logical]
        records = chain.from_iterable(service.all_records for service in registry.frozen_services())
        keys = (record.key for record in records)
        for service_id, instance_id in chain(logical, ((key.service_id, key.instance_id) for key in keys)):
            if service_id.endswith(suffix):
                return f"the service {shown(service_id)}"
            if instance_id.endswith(suffix):
                return f"the instance {shown(instance_id)} of {shown(service_id)}"
            await slicer.spend()
        return None

    async def _change_token(self, call: CallContext, read: Token, step: Command, key: RequestId | None = None) -> None:
        """Commit ``step`` if the token is still as it was read. Otherwise it could bring back a revoked secret."""
        await commit(self._node, call, optimistic([step], [unchanged(read.id, read)]), Transacted, key)

    def _put(self, token: Token, **attribution: object) -> PutToken:
        """The command that stores an export token. ``attribution`` says who changed it."""
        return put_token(replace(token.extended(), **attribution).simplified())

    def _export_token(self, name: str) -> Token | None:
        token = self._node.registry.tokens.get(EXPORT_PREFIX + name)
        if token is not None and token.right != "export":
            raise StateConflict(f"the token {token.id} exists and is not an export; delete it first")
        return token


def _check_secret(secret: str) -> None:
    if not _SECRET.fullmatch(secret):
        raise InvalidInput("token", "must be the secret from an invitation, without spaces")


def _canonical_prefixes(prefixes: Iterable[str]) -> tuple[str, ...]:
    found = tuple(dict.fromkeys(map(canonical, prefixes)))
    if wrong := next((prefix for prefix in found if prefix.endswith("*")), None):
        raise InvalidInput("services", f"are prefixes, so they need no *: {shown(wrong)}")
    return found


def _checked_urls(given: Sequence[str]) -> tuple[str, ...]:
    if not 0 < len(given) <= URLS_MAX:
        raise InvalidInput("urls", f"must have 1 to {URLS_MAX} URLs, not {len(given)}")
    urls: list[str] = []
    for number, text in enumerate(given):
        try:
            urls.append(str(Url(text)))
        except ValueError as exc:
            # Not quoted, because a rejected URL may contain a password.
            rule = "must be an HTTP or HTTPS URL such as https://10.1.0.1:8443, without credentials or a query"
            raise InvalidInput(f"urls[{number}]", rule) from exc
        if len(text) > URL_CHARACTERS_MAX:
            raise InvalidInput(f"urls[{number}]", f"must have at most {URL_CHARACTERS_MAX} characters")
    return tuple(dict.fromkeys(urls))


def _checked_ca(text: str) -> str:
    """The certificates in ``text``, without anything else."""
    pem = "".join(f"{each}\n" for each in _CERTIFICATE.findall(text))
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=pem)
    except (ssl.SSLError, ValueError) as exc:
        raise InvalidInput("ca", "must contain certificates in PEM format") from exc
    return pem
