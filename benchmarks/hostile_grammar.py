"""Hostile requests, from a small grammar: a search draws them, and changes those that cost most.

A body is a JSON text made of few parts: many elements, many names, deep nesting, long texts and numbers, in the
spelling of the clients or in odd ones. Field names are those that the node reads.
"""

from __future__ import annotations

import gzip
import math
import random
from collections import Counter
from dataclasses import dataclass, replace
from typing import Literal
from urllib.parse import parse_qsl, quote_plus

import msgspec

from artemis.api.http.requests import OPTION_HEADERS
from artemis.api.protocols.dialects import schemas
from artemis.api.service.validation import InstanceSpec
from benchmarks.hostile_routes import SESSION, Example, filled

BYTES_MAX = 2_200_000
"""Maximum body size: slightly above the node's limit."""
HEAD_BYTES_MAX = 33_000
POOL = 5_000
"""Number of different instances. Otherwise writes would make the registry larger and larger."""

Kind = Literal["list", "object", "nested", "text", "digits"]
KINDS: tuple[Kind, ...] = ("list", "object", "nested", "text", "digits")


@dataclass(frozen=True, slots=True)
class Many:
    """``count`` times ``of``: elements of a list, values of an object, levels, characters or digits."""

    kind: Kind
    count: int
    of: Shape

    def __str__(self) -> str:
        return f"{self.kind} of {self.count:,} {_short(self.of)}"


@dataclass(frozen=True, slots=True)
class Fields:
    """An object with these fields."""

    items: tuple[tuple[str, Shape], ...]

    def __str__(self) -> str:
        return "{" + ", ".join(f"{name}: {_short(value)}" for name, value in self.items) + "}"


Shape = str | Many | Fields
"""A JSON template. A string is literal JSON, with ``#`` for the list index and ``~`` for a request-unique string."""

_CAMEL = (
    '{"serviceId":"hostile","instanceId":"i#","regionId":"lab","zoneId":"z","ip":"127.0.0.2","port":1,"url":"http://a/",'
    '"status":"up","groupId":"g","machineName":"m","protocol":"http","healthCheckUrl":"","metadata":{"a":"b"}}'
)
ATOMS = (
    "{}",
    "[]",
    "null",
    "0",
    '""',
    "1e999",
    "-0.1e-7",
    '"up"',
    '"~"',
    '"i#"',
    '"scale-#"',
    '"big"',
    '"\\u0130"',
    '"\\ud83d\\ude00"',
    '"now"',
    '"subscribe"',
    '{"~#":0}',
    '{"serviceId":"big"}',
    '{"service_id":"scale-#"}',
    '{"SERVICEID":"scale-#"}',
    _CAMEL,
    _CAMEL.replace("serviceId", "service_id").replace("instanceId", "instance_id").replace("regionId", "region_id"),
    _CAMEL.replace("serviceId", "SERVICEID"),
    '{"region_id":"lab","service_id":"big","instance_id":"i#"}',
    '{"regionId":"LAB","serviceId":"BIG","instanceId":"I#","port":"~"}',
)
_SNAKE_KEY = '{"region_id":"lab","service_id":"hostile","instance_id":"i#"}'
_CAMEL_KEY = '{"regionId":"lab","serviceId":"hostile","instanceId":"i#"}'
USUAL = (
    ("instances", _CAMEL),
    ("Instances", _CAMEL.replace("port", "Port").replace('"up"', '"~"')),
    ("instances", _SNAKE_KEY),
    ("instance_keys", _SNAKE_KEY),
    ("instanceKeys", _CAMEL_KEY),
    ("INSTANCEKEYS", _CAMEL_KEY.replace("region", "REGION")),
    ("discoveryConfigs", '{"serviceId":"scale-#"}'),
    ("discoveryConfigs", '{"serviceId":"unknown-~-#"}'),
    ("discovery_configs", '{"SERVICE_ID":"scale-#"}'),
    ("discovery_config", '{"service_id":"big"}'),
    ("serviceIds", '"scale-#"'),
)
"""Pairs of a field name of real requests and a typical element of that field."""
LETTERS = ("a", " ", ",", "[", "é", "İ", "\U0001f600", "\\\\", '\\"', "\\u0130", "\\n", "\x7f")


def _short(shape: Shape) -> str:
    text = str(shape)
    return f"{text[:27]}…" if isinstance(shape, str) and len(text) > 28 else text


def _names(*structs: type[msgspec.Struct]) -> list[str]:
    """Field names of ``structs``."""
    return sorted({field.encode_name for struct in structs for field in msgspec.structs.fields(struct)})


NAMES = _names(InstanceSpec, schemas.CamelInstance, schemas.DiscoveryConfig, schemas.CamelConfig)
OUTER_NAMES = [
    *_names(
        schemas.WriteRequest,
        schemas.CamelWriteRequest,
        schemas.LookupRequest,
        schemas.CamelLookupRequest,
        schemas.ServiceRequest,
        schemas.CamelServiceRequest,
    ),
    *("type", "since", "services", "version", "serviceId", "service_id", "serviceIds", "service_ids", "strategy"),
]
"""Top-level field names of requests and WebSocket messages."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Hostile:
    """One request, or one message of a WebSocket."""

    path: str
    body: Shape | None
    query: tuple[tuple[str, Shape], ...] = ()
    headers: tuple[tuple[str, Shape], ...] = ()
    packed: bool = False
    frames: int = 1
    """Frames of a WebSocket message."""
    messages: int = 1
    """WebSocket messages, or pings if there is no body."""

    def __str__(self) -> str:
        parts = [self.path]
        if self.frames > 1 or self.messages > 1:
            parts.append(f"{self.messages:,} messages of {self.frames:,} frames")
        parts += ["gzip"] * self.packed + ([] if self.body is None else [_short(self.body)])
        for mark, pairs in (("?", self.query), ("header ", self.headers)):
            parts += [f"{mark}{name}={_short(value)} x{count}" for (name, value), count in Counter(pairs).items()]
        return " ".join(parts)


def shape_of(value: object, position: str = "0") -> Shape:
    """The shape of an example's body. Each of its lists has one element at most."""
    if isinstance(value, dict) and value:
        return Fields(tuple((name, shape_of(each, position)) for name, each in value.items()))
    if isinstance(value, list) and value:
        return Many("list", 1, shape_of(value[0], "#"))
    return msgspec.json.encode(value).decode().replace("#", position)


def from_example(path: str, example: Example, name: str) -> Hostile:
    """The ordinary request for ``path``, about the service, node or key ``name``."""
    query = parse_qsl(example.query.replace("$", name))
    return Hostile(
        path=path.replace("$", example.name.replace("$", name)),
        body=None if example.body is None else shape_of(filled(example.body, name)),
        query=tuple((key, f'"{value}"') for key, value in query),
    )


def rendered(shape: Shape, salt: str, bytes_max: int = BYTES_MAX) -> bytes:
    """``shape`` as JSON. Counts are reduced until it fits into ``bytes_max``."""
    if isinstance(shape, str):
        return shape.replace("~", salt).encode()
    if isinstance(shape, Fields):
        room = bytes_max // max(1, sum(not isinstance(of, str) for _, of in shape.items))
        return b"{%b}" % b",".join([b'"%b":%b' % (name.encode(), rendered(of, salt, room)) for name, of in shape.items])
    inner = rendered(shape.of, salt, bytes_max)
    match shape.kind:
        case "nested":
            levels = max(0, min(shape.count, (bytes_max - len(inner)) // 2))
            return b"[" * levels + inner + b"]" * levels
        case "text":
            letter = LETTERS[shape.count % len(LETTERS)].encode()
            return b'"%b%b"' % (salt.encode(), letter * min(shape.count, bytes_max // len(letter)))
        case "digits":
            return b"1" * max(1, min(shape.count, bytes_max))
        case "object":
            count = min(shape.count, max(1, bytes_max // (len(inner) + 12 + len(salt))))
            return b"{%b}" % b",".join([b'"%b%d":%b' % (salt.encode(), at, inner) for at in range(count)])
        case "list":
            count = min(shape.count, max(1, bytes_max // (len(inner) + 1)))
            if b"#" not in inner:
                return b"[%b]" % b",".join([inner] * count)
            pool = [inner.replace(b"#", b"%d" % at) for at in range(min(count, POOL))]
            return b"[%b]" % b",".join((pool * (count // POOL + 1))[:count])


class Grammar:
    """Draws and changes requests."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng

    def request(self, path: str, *, has_body: bool) -> Hostile:
        """A new request for ``path``."""
        rng = self._rng
        made = Hostile(path=path, body=self._top() if has_body else None, packed=has_body and rng.random() < 0.5)
        return made if has_body and rng.random() < 0.7 else self._with_head(made)

    def message(self, path: str) -> Hostile:
        """A new message for the WebSocket at ``path``."""
        rng = self._rng
        body = None if rng.random() < 0.1 else self._top()
        return Hostile(path=path, body=body, frames=self._few(), messages=self._few())

    def changed(self, former: Hostile) -> Hostile:
        """``former`` with one difference."""
        rng = self._rng
        if former.frames + former.messages > 2 and rng.random() < 0.3:
            return replace(former, frames=self._few(), messages=self._few())
        if former.body is None or rng.random() < 0.15:
            return self._with_head(former)
        if rng.random() < 0.1:
            return replace(former, packed=not former.packed)
        return replace(former, body=self._changed(former.body))

    def _with_head(self, request: Hostile) -> Hostile:
        rng = self._rng
        if rng.random() < 0.3:
            name = rng.choice([*OPTION_HEADERS, b"accept", b"accept-encoding", b"content-type", b"cookie", b"origin"])
            return replace(request, headers=((name.decode(), self._value(1)),) * self._few())
        own = [name for name, _ in request.query]
        other = [*OUTER_NAMES, "region_ids", "wait", "naming", "appIds", "verbose", "filter", "tag", "node-meta"]
        named = (rng.choice(own if own and rng.random() < 0.5 else other), self._value(1))
        return replace(request, query=(*request.query[-3:], *(named,) * self._few()))

    def _top(self) -> Shape:
        rng = self._rng
        if rng.random() < 0.1:
            return self._value(3)
        if rng.random() < 0.6:
            name, element = rng.choice(USUAL)
            return Fields(((name, Many("list", self._count(), element) if name[-1] in "sS" else element),))
        return Fields(tuple((rng.choice(OUTER_NAMES), self._value(3)) for _ in range(rng.choice((1, 1, 1, 2, 3)))))

    def _value(self, depth: int) -> Shape:
        rng = self._rng
        if depth == 0 or rng.random() < 0.3:
            return rng.choice(ATOMS)
        if rng.random() < 0.2:
            return Fields(tuple((rng.choice(NAMES), self._value(depth - 1)) for _ in range(rng.randint(1, 3))))
        return Many(rng.choice(KINDS), self._count(), self._value(depth - 1))

    def _changed(self, shape: Shape) -> Shape:
        rng = self._rng
        if rng.random() < 0.15:
            return self._value(2)
        if isinstance(shape, Many):
            if shape.count == 1 and rng.random() < 0.6:
                return replace(shape, count=self._count())
            if rng.random() < 0.4:
                return replace(shape, count=max(1, int(shape.count * rng.choice((0.3, 0.7, 0.98, 1.02, 1.5, 4.0)))))
            return replace(shape, of=self._changed(shape.of))
        if isinstance(shape, Fields):
            items = list(shape.items)
            at = rng.randrange(len(items))
            if rng.random() < 0.2 and len(items) < 6:
                items.append((rng.choice(NAMES), self._value(2)))
            else:
                name, value = items[at]
                items[at] = (rng.choice(NAMES), value) if rng.random() < 0.2 else (name, self._changed(value))
            return Fields(tuple(items))
        if shape.startswith('"') and rng.random() < 0.5:
            return Many("text", self._count(), shape)
        return Many(rng.choice(KINDS), self._count(), shape) if rng.random() < 0.5 else rng.choice(ATOMS)

    def _count(self) -> int:
        """Draw a log-uniform count or, 30% of the time, the maximum number of services or instances in a request."""
        if self._rng.random() < 0.3:
            return self._rng.choice((1_000, POOL))
        return int(math.exp(self._rng.uniform(0, math.log(BYTES_MAX))))

    def _few(self) -> int:
        return self._rng.choice((1, 1, 1, 2, 10, 100, 1_000))


def target_of(request: Hostile, salt: str, session: str = "") -> str:
    """Render the path and query, truncated to ``HEAD_BYTES_MAX``."""
    room = HEAD_BYTES_MAX // max(1, len(request.query))
    pairs = [f"{quote_plus(name)}={quote_plus(_text(value, salt, room))}" for name, value in request.query]
    return (request.path + ("?" + "&".join(pairs) if pairs else "")).replace(SESSION, session)[:HEAD_BYTES_MAX]


def head_of(request: Hostile, salt: str) -> list[tuple[str, str]]:
    """Render the headers, with their values truncated to ``HEAD_BYTES_MAX`` in total."""
    room = HEAD_BYTES_MAX // max(1, len(request.headers))
    return [(name, _text(value, salt, room)) for name, value in request.headers]


def body_of(request: Hostile, salt: str, bytes_max: int = BYTES_MAX, session: str = "") -> bytes:
    body = b"" if request.body is None else rendered(request.body, salt, bytes_max)
    body = body.replace(SESSION.encode(), session.encode())
    return gzip.compress(body, 1) if request.packed else body


def _text(value: Shape, salt: str, room: int) -> str:
    return rendered(value, salt, room).decode().strip('"')[:room]
