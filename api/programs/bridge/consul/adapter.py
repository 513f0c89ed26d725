"""The bridge's adapter for Consul's catalog.

An *original* is an application's own registration. A *copy* is a registration that the bridge has written.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping

from msgspec import Raw

from artemis.api.programs.bridge.adapter import Adapter, Copy, Entry, Key, Listing, SourceError
from artemis.api.programs.bridge.consul.catalog import Catalog, escape_path, is_filtered
from artemis.api.programs.bridge.consul.copies import CatalogWrite, Copies, Json, Unsupported
from artemis.api.programs.bridge.consul.leftovers import declared_hosts, find_leftovers
from artemis.api.programs.bridge.consul.originals import identify
from artemis.api.programs.bridge.consul.permissions import UNUSED_NAME, Permissions
from artemis.api.programs.bridge.consul.restores import RestoreWatch
from artemis.api.programs.bridge.consul.visibility import Visibility
from artemis.api.programs.bridge.http import BODY_BYTES_MAX, Http
from artemis.api.programs.bridge.settings import Settings
from artemis.client import AsyncArtemisClient
from artemis.model import Instance

OPERATIONS_MAX = 64
"""Consul's limit for a transaction. A copy takes three operations."""
_REFUSALS = (400, 403, 409, 413, 500)
"""Consul also reports invalid input with 500."""
NAMED_KEYS_MAX = 10


class ConsulAdapter(Adapter):
    """Reads and writes Consul's catalog.

    Copies have no lease. Each has a catalog node of its own, so writing a copy cannot replace an original.
    """

    settle_s = 180.0
    """Agents sync with a server that has lost its data within a minute or two, later in large datacenters."""
    batch_size = OPERATIONS_MAX // 3
    concurrency = 4

    def __init__(self, http: Http, settings: Settings) -> None:
        self._http = http
        self._settings = settings
        prefixes = (*settings.key_prefixes, *settings.left_key_prefixes)
        self._key_prefixes = tuple(prefix.lstrip("/") for prefix in prefixes)
        """The keys that are copied, or that the user gives up."""
        self._copies = Copies(settings.name)
        self._catalog = Catalog(http, self._copies)
        self._permissions = Permissions(http)
        self._visibility = Visibility(self._permissions, self._catalog, settings)
        self._restores = RestoreWatch(http)
        self._fetching = asyncio.Lock()
        self._reset_count = 0
        self._restore_count = 0
        self._missing_permissions: list[str] = []
        self._listed: set[Key] = set()
        """The originals of the last listing."""
        self._period: object | None = None
        """``RestoreWatch.period`` when the last fetch began. While it stays the same, Consul was not restored."""
        self._departed: dict[Key, float] = {}
        """When each original was seen to leave."""

    async def probe(self) -> None:
        await self._http.request("GET", "/v1/catalog/services", bytes_max=BODY_BYTES_MAX)
        if missing := await self._visibility.missing_permissions():
            self._http.reload_token()
            raise SourceError(missing[0])

    async def watch(self) -> None:
        await self._restores.run()

    async def fetch(self) -> Listing:
        async with self._fetching:
            former_period = self._period
            self._period = self._restores.period
            if self._restore_count != self._restores.count:
                self._restore_count = self._restores.count
                self._catalog.note_reset()
            listing = await self._list()
            missing_permissions = await self._visibility.missing_permissions()
            # A change of ACLs hides or reveals services without changing an index, so read them all again.
            if missing_permissions != self._missing_permissions:
                self._catalog.invalidate_all()
                listing = await self._list()
                self._missing_permissions = missing_permissions
            listing = await self._verify_absences(listing)
        listing.hidden = missing_permissions + self._visibility.hidden_results()
        if listing.hidden:
            self._http.reload_token()
        is_restored = self._restore_count != self._restores.count
        listing.is_complete = self._reset_count == self._catalog.reset_count and not is_restored
        self._reset_count = self._catalog.reset_count
        if former_period is None or former_period is not self._restores.period:
            # Anything may have happened since the last listing, as during an outage or while another replica led.
            if self._listed - listing.originals.keys():
                listing.is_complete = False
            self._departed = {}
        self._note_departures(listing)
        return listing

    async def _verify_absences(self, listing: Listing) -> Listing:
        """Return the listing, or a newer one, with ``absent`` set to missing originals that no ACL hides.

        ``absent`` stays None if Consul has no ACLs.
        """
        missing: dict[Key, Instance] = {}
        for key, copy in self.copies_in_artemis():
            if key not in listing.originals and key not in listing.skipped:
                missing[key] = copy
        if not await self._permissions.has_acls(cached=not missing):
            self._visibility.next_to_probe({})
            return listing
        # Permissions may change at any moment, and the catalog is cached. So read the services again, and check the
        # permissions both before and after that read.
        keys = await self._visibility.readable(self._visibility.next_to_probe(missing))
        if keys:
            for key in keys:
                self._catalog.invalidate(key.service_id)
            listing = await self._list()
            keys = await self._visibility.readable(keys)
        listing.absent = set() if self._visibility.has_lost_servers else set(keys)
        return listing

    async def _list(self) -> Listing:
        await self._catalog.refresh()
        listing = Listing()
        for name, service in self._catalog.services.items():
            listing.copies |= service.copies
            listing.foreign |= service.foreign
            if service.problem is not None:
                listing.skipped[Key(name, "*")] = service.problem
            for key, original in identify(service.originals, self.find_in_artemis, service.foreign).items():
                if original.skip_reason is None:
                    listing.originals[key] = original.entry
                else:
                    listing.skipped[key] = original.skip_reason
        return listing

    def _note_departures(self, listing: Listing) -> None:
        """Set ``listing.departed`` to the originals that recently vanished between two consecutive, reliable listings.

        No other absence proves a deregistration. Consul may have lost its data before the bridge started, and it
        silently omits what a token may no longer read.
        """
        now = time.monotonic()
        recent = {key: at for key, at in self._departed.items() if now - at < self.settle_s}
        if listing.is_complete and self._catalog.servers and not self._missing_permissions:
            recent |= dict.fromkeys(self._listed - listing.originals.keys(), now)
        hidden = self._visibility.denied
        self._departed = {key: at for key, at in recent.items() if key not in listing.originals and key not in hidden}
        self._listed = set(listing.originals)
        listing.departed = set(self._departed)

    def why_unsupported(self, key: Key, entry: Entry) -> str | None:
        try:
            self._copies.write_of(key, entry, "")
        except Unsupported as exc:
            return str(exc)
        return None

    async def put(self, entries: Mapping[Key, tuple[Entry, str]]) -> Mapping[Key, Copy | str]:
        results: dict[Key, Copy | str] = {}
        writes: dict[Key, CatalogWrite] = {}
        for key, (entry, digest) in entries.items():
            try:
                writes[key] = self._copies.write_of(key, entry, digest)
                results[key] = Copy(digest, self._copies.node_name(key))
            except Unsupported as exc:
                results[key] = str(exc)
        try:
            operations = [each for write in writes.values() if write.fits_transaction for each in write.operations()]
            is_written = await self._transact(operations)
            # Register the remaining copies one by one, so that a refusal affects only the instance that caused it.
            for key, write in writes.items():
                if is_written and write.fits_transaction:
                    continue
                if (refusal := await self._write("/v1/catalog/register", write.registration())) is not None:
                    results[key] = refusal
        finally:
            for key in writes:
                self._catalog.invalidate(key.service_id)
        return results

    async def remove(self, copies: Mapping[Key, Copy]) -> None:
        nodes = [{"Node": copy.handle} for copy in copies.values()]
        try:
            if not await self._transact([{"Node": {"Verb": "delete", "Node": node}} for node in nodes]):
                refusals = [await self._write("/v1/catalog/deregister", node) for node in nodes]
                if (refusal := next(filter(None, refusals), None)) is not None:
                    raise SourceError(f"a copy cannot be removed: {refusal}")
        finally:
            for key in copies:
                self._catalog.invalidate(key.service_id)

    async def _transact(self, operations: list[Json]) -> bool:
        """Return whether Consul has applied the operations."""
        if not operations:
            return True
        return (await self._http.request("PUT", "/v1/txn", json=operations, accept=_REFUSALS)).status not in _REFUSALS

    async def _write(self, path: str, body: Json) -> str | None:
        """Return the reason if Consul refuses this write. Raises ``SourceError`` if Consul is unavailable."""
        response = await self._http.request("PUT", path, json=body, accept=_REFUSALS)
        if response.status not in _REFUSALS:
            return None
        await self._http.request("GET", "/v1/health/service/consul", params={"consistent": ""})
        return f"Consul responded with {response.summary}"

    async def blockers(self) -> list[str]:
        response = await self._http.request("GET", "/v1/session/list", accept=(403,), bytes_max=BODY_BYTES_MAX)
        found = await self._visibility.doubts(response)
        if response.status != 403 and (sessions := response.decode(list[Raw])):
            found.append(f"programs may hold locks in Consul; /v1/session/list has {len(sessions)} sessions")
        return found

    async def unselected_data(self) -> list[str]:
        if "" in self._key_prefixes:
            return []
        advice = "add --keys PREFIX to the bridge and to --check, or --leave-keys PREFIX if they stay behind"
        keys: list[str] = []
        may_hide_keys = False
        folders = [""]
        while folders:
            folder = folders.pop()
            path, params = f"/v1/kv/{escape_path(folder)}", {"keys": "", "separator": "/"}
            response = await self._http.request("GET", path, params=params, accept=(403, 404), bytes_max=BODY_BYTES_MAX)
            may_hide_keys |= response.status == 403 or is_filtered(response)
            listed = response.decode(list[str]) if response.status == 200 else []
            for key in listed:
                # Skip the folder's own key, which Consul's UI creates. Open a folder that is selected in part.
                if key == folder or key.startswith(self._key_prefixes):
                    continue
                if key.endswith("/") and any(prefix.startswith(key) for prefix in self._key_prefixes):
                    folders.append(key)
                else:
                    keys.append(key)
        if keys:
            named = ", ".join(repr(key[:100]) for key in sorted(keys)[:NAMED_KEYS_MAX])
            return [f"Consul has keys that are not copied: {named}{', …' if keys[NAMED_KEYS_MAX:] else ''}; {advice}"]
        if not may_hide_keys and await self._permissions.has_acls():  # before 1.11, Consul filters without saying so
            may_hide_keys = await self._permissions.agent_allows("key", UNUSED_NAME) is False
        if may_hide_keys:
            return ["""the token may not list all keys; it needs key_prefix "", or add --leave-keys ''"""]
        return []

    async def leftovers(self, client: AsyncArtemisClient) -> list[str]:
        settings = self._settings
        nodes_in_use = {
            original.node_name
            for name, service in self._catalog.services.items()
            if settings.selects(name)
            for original in service.originals
        }
        selects = settings.selects if settings.services else None
        return await find_leftovers(self._http, selects, nodes_in_use, await declared_hosts(client))
