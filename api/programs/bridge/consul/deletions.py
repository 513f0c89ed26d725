"""Decides why a key that has a copy is missing from Consul's listing.

It may have been deleted, hidden by an ACL, or lost in a restart or a restore. A read of the single key tells if it is
hidden. Two things prove a deletion:

- The bridge has listed the key, and has watched the same Consul without a gap since.
- Consul has a tombstone, which it keeps for about 15 minutes. Tombstones show only in the index of a listing, which is
  the highest index of the keys and tombstones below its prefix. If there are none, the listing has the index of the
  last write of any key. A tombstone belongs to a path itself if no extension of that path lists with the same index.

A deletion that the bridge did not watch can be misjudged. If it is Consul's last change, the copy may stay until any
key changes again. A newer key with the deleted key as its prefix, such as ``db_url`` for ``db``, hides the tombstone,
and so does a directory that was deleted recursively and filled again. The key then counts as lost.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping
from typing import Literal, NamedTuple

from msgspec import Struct

from artemis.api.programs.bridge.consul.catalog import LIST_TIMEOUT_S, escape_path, index_of
from artemis.api.programs.bridge.consul.permissions import UNUSED_NAME
from artemis.api.programs.bridge.consul.restores import RestoreWatch
from artemis.api.programs.bridge.http import BODY_BYTES_MAX, Http

EXACT_KEYS_MAX = 20
"""Limit, per listing, on the checks that a tombstone belongs to exactly one path. Each takes about 300 requests.

Beyond the limit, a missing key counts as deleted if it is a prefix of a tombstone's name, since that many matches are
no coincidence. A directory's tombstone is always checked, because it stands for many keys.
"""
_FIRST_BYTES = [f"%{byte:02X}" for byte in (*range(0x20, 0x7F), *range(0xC2, 0xF5)) if byte not in b"./"]
_CONTINUATIONS = [*_FIRST_BYTES, *(f".{each}" for each in _FIRST_BYTES)]
"""The URL-encoded bytes that can follow a prefix in a UTF-8 key, except for the slash.

A dot is paired with the byte after it, because a URL cannot have a segment that is only a dot.
"""

Verdict = Literal["deleted", "hidden", "lost", "undecided"]
"""Why a key is missing. ``undecided``: either lost, or deleted by Consul's last write; its next write shows which."""


class Origin(NamedTuple):
    """The state of Consul from which a copy was made."""

    consul_index: int
    servers: frozenset[str]
    """Consul's servers, each as ``NODE_ID@INDEX`` with the index at which it joined. Empty if unknown."""


class KeyListing(NamedTuple):
    """One read of a prefix."""

    consul_index: int
    servers: frozenset[str]
    modify_indexes: Mapping[str, int]
    is_blind: bool
    """Whether the token is known not to see all keys below the prefix."""
    period: object | None
    """``RestoreWatch.period`` when the read began. While it stays the same, Consul was not restored."""
    restore_count: int
    """The value of ``RestoreWatch.count`` when the read began."""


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
        """For each key, the state of the restore watch and Consul's servers when the key was last listed."""
        self._undecided: dict[str, int] = {}
        """For each undecided key, the index of Consul's last write at the time of that verdict."""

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
                # The 404 has the index of the last write of any key. A prefix without keys or tombstones lists with
                # that index too, so a lower index proves that the prefix has a key or a tombstone.
                last_write = last_write or index_of(response)
                is_watched = listing.period is not None and listing.period is self._restores.period
                if is_watched and self._seen.get(key) == sighting:
                    verdicts[key] = "deleted"
                elif _differ(_node_ids(origin.servers), _node_ids(listing.servers)):
                    verdicts[key] = "lost"  # the indexes of another cluster mean nothing
                elif self._undecided.get(key) == last_write:
                    verdicts[key] = "undecided"
                else:
                    unproven[key] = origin
        # If keys are hidden, the write of a hidden key raises the index just as a tombstone does.
        if listing.is_blind or "hidden" in verdicts.values():
            verdicts |= dict.fromkeys(unproven, "hidden")
        elif unproven and not await self._had_hidden_keys(listing):
            verdicts |= await self._judge_by_tombstones(listing, unproven, last_write)
        self._undecided = {key: last_write for key, verdict in verdicts.items() if verdict == "undecided"}
        return verdicts

    async def _had_hidden_keys(self, listing: KeyListing) -> bool:
        """Whether a new read shows keys that already existed at the time of ``listing``, but were hidden from it.

        That can happen because a blocking query keeps the permissions that the token had when it began.
        """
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
        is_exact: dict[str, bool] = {}
        missing_keys = sorted(missing)
        for key, origin in missing.items():
            for path in self._tombstone_paths(key, live_keys):
                if path not in indexes:
                    indexes[path] = await self._index_below(path)
                index = indexes[path]
                is_write = any(listing.modify_indexes[each] == index for each in _below(path, live_keys))
                if not origin.consul_index < index <= listing.consul_index or index >= last_write or is_write:
                    continue
                # The tombstone may be that of another key below the path, such as a lock.
                if path not in is_exact:
                    # A listing of ``a1`` also covers ``a10``, whose tombstone can mask the tombstone of ``a1``. So if
                    # both keys are missing, one tombstone counts for both.
                    has_missing_below = any(each != key for each in _below(key, missing_keys))
                    is_trusted = path == key and (has_missing_below or len(is_exact) >= EXACT_KEYS_MAX)
                    is_exact[path] = is_trusted or not await self._is_further_down(path, index)
                if is_exact[path]:
                    verdicts[key] = "deleted"
                    break
            else:
                verdicts[key] = "lost"
                if origin.consul_index < last_write and key not in self._undecided:
                    candidates.append(key)

        # If the deletion was Consul's last write, listing the key gives the same index with or without a tombstone.
        # Only the index of the whole prefix can then reveal the tombstone.
        if not candidates or listing.consul_index < last_write or last_write in listing.modify_indexes.values():
            return verdicts
        # That tombstone may belong to any key below the prefix. So it counts only if there is no sign of a restore,
        # which could have lost the candidates.
        has_other_servers = any(_differ(missing[key].servers, listing.servers) for key in candidates)
        may_be_lost = has_other_servers or any(map(self._was_restored, candidates))
        is_proven = bool(live_keys) and not may_be_lost and _is_one_deletion(candidates, live_keys)
        for key in candidates:
            verdicts[key] = "deleted" if is_proven else "undecided"
        return verdicts

    def _tombstone_paths(self, key: str, live_keys: list[str]) -> Iterator[str]:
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

    async def _is_further_down(self, path: str, index: int) -> bool:
        """Whether the tombstone with this index, which is below ``path``, belongs to a longer name."""
        if not path.endswith("/") and await self._index_below(path, "/") == index:
            return True
        for continuation in _CONTINUATIONS:
            if await self._index_below(path, continuation) == index:
                return True
        return False

    def _was_restored(self, key: str) -> bool:
        """Whether a restore was noticed since the key was listed. A directory's tombstone then proves nothing."""
        return key in self._seen and self._seen[key].restore_count != self._restores.count

    async def _index_below(self, prefix: str, escaped_suffix: str = "") -> int:
        params = {"keys": "", "separator": "/", "consistent": ""}
        path = _path_of(prefix) + escaped_suffix
        return index_of(await self._http.request("GET", path, params=params, accept=(404,), bytes_max=BODY_BYTES_MAX))


def _is_one_deletion(keys: list[str], live_keys: list[str]) -> bool:
    """Whether one tombstone can account for all ``keys``.

    It can if their common directory is now empty, as after a recursive deletion. It also can if all are prefixes of the
    longest key, because the tombstone of ``a10`` masks the tombstone of ``a1``.
    """
    if all(map(max(keys).startswith, keys)):
        return True
    directory = _directory_of(keys[0])
    while not all(key.startswith(directory) for key in keys):
        directory = _directory_of(directory.removesuffix("/"))
    return not any(_below(directory, live_keys))


def _node_ids(servers: frozenset[str]) -> frozenset[str]:
    return frozenset(each.partition("@")[0] for each in servers)


def _differ(former: frozenset[str], current: frozenset[str]) -> bool:
    """Whether two sets of servers are both known, and have none in common."""
    return bool(former and current) and former.isdisjoint(current)


def _below(prefix: str, sorted_keys: list[str]) -> Iterator[str]:
    for position in range(bisect_left(sorted_keys, prefix), len(sorted_keys)):
        if not sorted_keys[position].startswith(prefix):
            return
        yield sorted_keys[position]


def _directory_of(key: str) -> str:
    return key[: key.rfind("/") + 1]


def _path_of(key: str) -> str:
    """The URL path of a key.

    A key such as ``a//b`` has no URL, and only a transaction can write it. An unused name below ``a/`` stands in for
    it.
    """
    segments = key.split("/")
    for position, segment in enumerate(segments):
        if segment in (".", "..") or (not segment and position < len(segments) - 1):
            key = "/".join([*segments[:position], UNUSED_NAME])
            break
    return f"/v1/kv/{escape_path(key)}"
