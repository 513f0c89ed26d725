"""Decides why a key that has a copy is missing from Consul's listing.

It may have been deleted, hidden by an ACL, or lost in a restart or a restore. A read of the single key tells if it is
hidden. Two things prove a deletion:

- The bridge has listed the key, and has watched the same Consul without a gap since.
- Consul has a tombstone, which it keeps for about 15 minutes. Tombstones show only in the index of a listing, which is
  the highest of the keys and tombstones below its prefix. Without either, it is that of the last write of any key.
"""

from __future__ import annotations

import os
from bisect import bisect_left
from collections.abc import Iterator, Mapping
from typing import Literal, NamedTuple

from msgspec import Struct

from artemis.api.bridge.consul.catalog import LIST_TIMEOUT_S, escape_path, index_of
from artemis.api.bridge.consul.permissions import UNUSED_NAME
from artemis.api.bridge.consul.restores import RestoreWatch
from artemis.api.bridge.http import BODY_BYTES_MAX, Http

Verdict = Literal["deleted", "hidden", "lost", "undecided"]
"""``undecided``: the last write of Consul may have been its deletion. The next write of any key will tell."""


class Origin(NamedTuple):
    """The state of Consul from which a copy was made."""

    consul_index: int
    servers: frozenset[str]
    """Their node ids. Empty if they are unknown."""


class KeyListing(NamedTuple):
    """One read of a prefix."""

    consul_index: int
    servers: frozenset[str]
    modify_indexes: Mapping[str, int]
    is_blind: bool
    """Whether the token is known not to see all keys below the prefix."""
    period: object | None
    """That of the ``RestoreWatch`` when the read began, as is ``restore_count``."""
    restore_count: int


class _Sighting(NamedTuple):
    period: object | None
    restore_count: int
    servers: frozenset[str]


class _Version(Struct, rename="pascal", gc=False):
    key: str
    modify_index: int = 0


class Deletions:
    """The missing keys of one prefix. The methods raise ``SourceError``."""

    def __init__(self, http: Http, prefix: str, restores: RestoreWatch) -> None:
        self._http = http
        self._prefix = prefix
        self._restores = restores
        self._seen: dict[str, _Sighting] = {}
        """When each key was last listed."""
        self._undecided: dict[str, int] = {}
        """The index of the last write when each of these keys was left undecided."""

    async def may_read_prefix(self) -> bool:
        """Whether the token may read new keys below the prefix."""
        path = _path_of(self._prefix + UNUSED_NAME)
        return (await self._http.request("GET", path, accept=(403, 404))).status != 403

    async def judge(self, listing: KeyListing, missing: Mapping[str, Origin]) -> dict[str, Verdict]:
        """Return a verdict for each missing key, unless the listing is outdated. Call it with every listing."""
        sighting = _Sighting(listing.period, listing.restore_count, listing.servers)
        self._seen = {key: each for key, each in self._seen.items() if key in missing}
        self._seen |= dict.fromkeys(listing.modify_indexes, sighting)

        verdicts: dict[str, Verdict] = {}
        unproven: dict[str, Origin] = {}
        last_write = 0
        for key, origin in missing.items():
            response = await self._http.request("GET", _path_of(key), params={"consistent": ""}, accept=(403, 404))
            if response.status == 403:
                verdicts[key] = "hidden"
            elif response.status == 404:
                # The index of the last write of any key. An index below it belongs to a key or a tombstone.
                last_write = last_write or index_of(response)
                is_watched = listing.period is not None and listing.period is self._restores.period
                if is_watched and self._seen.get(key) == sighting:
                    verdicts[key] = "deleted"
                elif origin.servers and listing.servers and origin.servers.isdisjoint(listing.servers):
                    verdicts[key] = "lost"  # the indexes of another cluster mean nothing
                elif self._undecided.get(key) == last_write:
                    verdicts[key] = "undecided"
                else:
                    unproven[key] = origin
        # The write of a key that the listing lacks would look like a tombstone.
        if listing.is_blind or "hidden" in verdicts.values():
            verdicts |= dict.fromkeys(unproven, "hidden")
        elif unproven and not await self._had_hidden_keys(listing):
            verdicts |= await self._judge_by_tombstones(listing, unproven, last_write)
        self._undecided = {key: last_write for key, verdict in verdicts.items() if verdict == "undecided"}
        return verdicts

    async def _had_hidden_keys(self, listing: KeyListing) -> bool:
        """Whether the token has got to see older keys since. A blocking query has the permissions of its start."""
        response = await self._http.request(
            "GET",
            f"/v1/kv/{escape_path(self._prefix)}",
            params={"recurse": "", "consistent": ""},
            accept=(404,),
            bytes_max=BODY_BYTES_MAX,
            timeout_s=LIST_TIMEOUT_S,
        )
        keys = [] if response.status == 404 else response.decode(list[_Version])
        return any(each.modify_index <= listing.consul_index for each in keys if each.key not in listing.modify_indexes)

    async def _judge_by_tombstones(
        self, listing: KeyListing, missing: Mapping[str, Origin], last_write: int
    ) -> dict[str, Verdict]:
        live_keys = sorted(listing.modify_indexes)
        indexes: dict[str, int] = {}
        verdicts: dict[str, Verdict] = {}
        candidates: list[str] = []
        for key, origin in missing.items():
            for path in self._places_of_tombstone(key, live_keys):
                if path not in indexes:
                    indexes[path] = await self._index_below(path)
                index = indexes[path]
                is_write = any(listing.modify_indexes[each] == index for each in _below(path, live_keys))
                if origin.consul_index < index <= listing.consul_index and index < last_write and not is_write:
                    verdicts[key] = "deleted"
                    break
            else:
                verdicts[key] = "lost"
                if origin.consul_index < last_write and key not in self._undecided:
                    candidates.append(key)

        # A tombstone of the last write has the same index as none at all. Only the prefix as a whole can show it.
        if not candidates or listing.consul_index < last_write or last_write in listing.modify_indexes.values():
            return verdicts
        is_proven = bool(live_keys) and self._is_one_deletion(candidates, live_keys)
        for key in candidates:
            verdicts[key] = "deleted" if is_proven else "undecided"
        return verdicts

    def _places_of_tombstone(self, key: str, live_keys: list[str]) -> Iterator[str]:
        """The key, and the empty directories above it, where a recursive deletion leaves its only tombstone."""
        yield key
        directory = key
        while not self._was_restored(key):
            directory = _directory_of(directory.removesuffix("/"))
            if not directory or not directory.startswith(self._prefix) or any(_below(directory, live_keys)):
                return
            yield directory
            if directory != self._prefix:
                yield directory.removesuffix("/")

    def _is_one_deletion(self, keys: list[str], live_keys: list[str]) -> bool:
        """Whether one request can have deleted these keys. The tombstone of ``a10`` also covers that of ``a1``."""
        if all(map(max(keys).startswith, keys)):
            return True
        directory = _directory_of(os.path.commonprefix(keys))  # noqa: RUF071 (keys are not paths)
        return not any(_below(directory, live_keys)) and not any(map(self._was_restored, keys))

    def _was_restored(self, key: str) -> bool:
        """Whether a restore was noticed since the key was listed. A deletion near it then says nothing about it."""
        return key in self._seen and self._seen[key].restore_count != self._restores.count

    async def _index_below(self, prefix: str) -> int:
        params = {"keys": "", "separator": "/", "consistent": ""}
        path = _path_of(prefix)
        return index_of(await self._http.request("GET", path, params=params, accept=(404,), bytes_max=BODY_BYTES_MAX))


def _below(prefix: str, sorted_keys: list[str]) -> Iterator[str]:
    for position in range(bisect_left(sorted_keys, prefix), len(sorted_keys)):
        if not sorted_keys[position].startswith(prefix):
            return
        yield sorted_keys[position]


def _directory_of(key: str) -> str:
    return key[: key.rfind("/") + 1]


def _path_of(key: str) -> str:
    """The URL path of a key. A transaction can write keys that have none, such as ``a//b``: a sibling stands in."""
    segments = key.split("/")
    for position, segment in enumerate(segments):
        if segment in (".", "..") or (not segment and position < len(segments) - 1):
            key = "/".join([*segments[:position], UNUSED_NAME])
            break
    return f"/v1/kv/{escape_path(key)}"
