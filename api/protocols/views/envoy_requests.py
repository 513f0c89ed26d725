"""Reads Envoy's discovery requests.

Every poll contains over 70 kB in which Envoy describes itself. Validating and skipping that description takes ten times
as long as the rest of the request. Nearly all of it is the list of extensions, which is the same for all Envoys of one
build. So a list that has been seen in a valid request is cut out of later requests before they are decoded.
"""

from __future__ import annotations

import re
from collections import deque

import msgspec

from artemis.api.common.json_depth import decode_json
from artemis.api.http.errors import bad_request
from artemis.api.http.json_bounds import bounded

NAMES_MAX = 1_000
"""Maximum number of clusters in one request. Envoy requests each cluster separately, so this is generous."""
BUILDS_MAX = 8
EXTENSIONS_BYTES = range(4 * 1024, 128 * 1024)
"""A list of extensions is cached only if both its size and the size of its request are in this range."""
_EXTENSIONS_KEY = re.compile(rb'"extensions":\s*')


class _Request(msgspec.Struct, frozen=True):
    resource_names: tuple[str, ...]


class _Node(msgspec.Struct, frozen=True):
    extensions: msgspec.Raw


class _Description(msgspec.Struct, frozen=True):
    node: _Node


_request_decoder = msgspec.json.Decoder(_Request)
_description_decoder = msgspec.json.Decoder(_Description)


class DiscoveryRequests:
    """Decodes the requests of all Envoys that poll one process."""

    def __init__(self) -> None:
        self._known_extensions: deque[bytes] = deque(maxlen=BUILDS_MAX)

    def resource_names(self, body: bytes) -> tuple[str, ...]:
        """The clusters that a request asks for. Raises ``HTTPException`` (400, 413)."""
        shortened = self._without_known_extensions(body)
        try:
            names = decode_json(_request_decoder.decode, bounded(shortened, NAMES_MAX).content).resource_names
        except (msgspec.DecodeError, UnicodeDecodeError) as exc:
            if shortened is not body:
                return DiscoveryRequests().resource_names(body)  # so that the error names a position in what was sent
            raise bad_request(f"body: must be a discovery request: {exc}") from exc
        if len(names) > NAMES_MAX:
            raise bad_request(f"resource_names: must be at most {NAMES_MAX}, not {len(names)}")
        if shortened is body and len(body) in EXTENSIONS_BYTES:
            self._remember_extensions(body)
        return names

    def _without_known_extensions(self, body: bytes) -> bytes:
        # In valid JSON, the pattern matches only the end of a key, so a value follows it.
        if len(body) in EXTENSIONS_BYTES and (key := _EXTENSIONS_KEY.search(body)) is not None:
            for known in self._known_extensions:
                if body.startswith(known, key.end()):
                    return b"%b[]%b" % (body[: key.end()], body[key.end() + len(known) :])
        return body

    def _remember_extensions(self, body: bytes) -> None:
        try:
            extensions = bytes(_description_decoder.decode(body).node.extensions)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            return  # the description is optional, and may have any form
        is_list = extensions.startswith(b"[")
        if is_list and len(extensions) in EXTENSIONS_BYTES and extensions not in self._known_extensions:
            self._known_extensions.appendleft(extensions)
