"""The gRPC probe: one call of ``grpc.health.v1.Health/Check`` over HTTP/2.

It uses ``h2`` on the probe's own connection, because grpcio resolves names and connects by itself, which would bypass
``check_networks``. This module encodes the two one-field messages, and handles GOAWAY, after which ``h2`` refuses all
frames.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import H2Error

from artemis.api.common.checks.targets import CheckTarget
from artemis.api.common.endpoints import address_of
from artemis.api.jobs.checks.connections import USER_AGENT
from artemis.api.jobs.checks.errors import ProbeFailed
from artemis.api.jobs.checks.stream import Stream, no_response
from artemis.api.service.checks.results import PASS, ProbeResult

_CONFIGURATION = H2Configuration(
    client_side=True,
    validate_outbound_headers=False,
    normalize_outbound_headers=False,
    validate_inbound_headers=False,
    normalize_inbound_headers=False,
)
_STREAM_ID = 1
_FRAME_HEADER_BYTES = 9
_SETTINGS, _GOAWAY = 4, 7
"""Frame types of HTTP/2."""
_SERVING = 1
"""``HealthCheckResponse.ServingStatus.SERVING``."""
_VARINT, _FIXED64, _LENGTH_DELIMITED, _FIXED32 = 0, 1, 2, 5
"""Wire types of protobuf."""

_Response = tuple[dict[bytes, bytes], bytes]
"""The headers merged with the trailers, and the body."""


async def probe_grpc(target: CheckTarget, connect: Callable[[], AbstractAsyncContextManager[Stream]]) -> ProbeResult:
    """Ask for the status of the target's service. Raises ``ProbeFailed`` or ``OSError``."""
    try:
        # Like gRPC's own clients, repeat a call once if the server says that it has not processed it.
        response = await _call(target, connect) or await _call(target, connect)
        if response is None:
            raise ProbeFailed("reset")
        headers, body = response
        http_status = _status_code(headers.get(b":status"))
        if http_status != 200:
            raise ProbeFailed("status", http_status)
        if grpc_status := _status_code(headers.get(b"grpc-status")):
            raise ProbeFailed("status", grpc_status)
        if serving_status(body) != _SERVING:
            raise ProbeFailed("not-serving")
    except (H2Error, ValueError):
        raise ProbeFailed("protocol") from None
    return PASS


async def _call(target: CheckTarget, connect: Callable[[], AbstractAsyncContextManager[Stream]]) -> _Response | None:
    """Make the call on a new connection. Returns None if the server has not processed it."""
    async with connect() as stream:
        connection = H2Connection(_CONFIGURATION)
        connection.initiate_connection()
        connection.send_headers(_STREAM_ID, _request_headers(target))
        connection.send_data(_STREAM_ID, _encode_request(target.service), end_stream=True)
        response = await _read_response(connection, stream)
        connection.close_connection()
        stream.send(connection.data_to_send())
        stream.finish(no_response)
    return response


async def _read_response(connection: H2Connection, stream: Stream) -> _Response | None:
    """Read until the HTTP/2 stream ends. Returns None if the server has not processed the call."""
    headers: dict[bytes, bytes] = {}
    body = unparsed = b""
    is_http2 = False
    while True:
        stream.send(connection.data_to_send())
        frames, unparsed = _split_frames(unparsed + await stream.read())
        if not is_http2:
            is_http2 = _confirm_http2(frames[0] if frames else unparsed)
        for event in _events(connection, frames):
            match event:
                case events.ResponseReceived() | events.TrailersReceived():
                    headers.update(event.headers)
                case events.DataReceived():
                    body += event.data
                case events.StreamEnded():
                    return headers, body
                case events.ConnectionTerminated() | events.StreamReset(error_code=ErrorCodes.REFUSED_STREAM):
                    return None
                case events.StreamReset():
                    raise ProbeFailed("reset")


def _confirm_http2(first_frame: bytes) -> bool:
    """Check the server's first frame. False while its header is incomplete; raises ``ProbeFailed`` if not HTTP/2."""
    if len(first_frame) < _FRAME_HEADER_BYTES:
        return False
    if first_frame[3] not in (_SETTINGS, _GOAWAY):
        raise ProbeFailed("protocol")
    return True


def _events(connection: H2Connection, frames: list[bytes]) -> Iterator[events.Event]:
    """Yield the events of ``frames``. A GOAWAY yields ``ConnectionTerminated`` only if it excludes the probe's call.

    h2 never sees a GOAWAY: it would refuse all later frames, although the server still completes the streams up to the
    frame's last stream id (RFC 9113, 6.8). Proxies send GOAWAY on every reload, and at a connection's request limit.
    """
    for frame in frames:
        if frame[3] != _GOAWAY:
            yield from connection.receive_data(frame)
        elif _last_stream_id(frame) < _STREAM_ID:
            yield events.ConnectionTerminated()


def _last_stream_id(goaway: bytes) -> int:
    return int.from_bytes(goaway[_FRAME_HEADER_BYTES:][:4], "big") & 0x7FFF_FFFF


def _split_frames(data: bytes) -> tuple[list[bytes], bytes]:
    """Return the complete frames at the start of ``data``, and the rest. A frame begins with its payload's length."""
    frames: list[bytes] = []
    start = 0
    while (end := start + _FRAME_HEADER_BYTES + int.from_bytes(data[start : start + 3], "big")) <= len(data):
        frames.append(data[start:end])
        start = end
    return frames, data[start:]


def _request_headers(target: CheckTarget) -> list[tuple[str, str]]:
    return [
        (":method", "POST"),
        (":scheme", "https" if target.tls else "http"),
        (":path", "/grpc.health.v1.Health/Check"),
        (":authority", address_of(target.tls_server_name or target.request_host, target.port)),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        ("user-agent", USER_AGENT),
    ]


def _status_code(text: bytes | None) -> int:
    if text is None or not text.isdigit() or len(text) > 3:
        raise ValueError("no status code")
    return int(text)


def _encode_request(service: str) -> bytes:
    """A ``HealthCheckRequest`` as an uncompressed gRPC message. Field 1 is the service."""
    name = service.encode()
    message = bytes([1 << 3 | _LENGTH_DELIMITED]) + _encode_varint(len(name)) + name if name else b""
    return b"\0" + len(message).to_bytes(4, "big") + message


def serving_status(body: bytes) -> int:
    """Return field 1 of the ``HealthCheckResponse`` that is the only message in ``body``. Raises ``ValueError``."""
    if body[:5] != b"\0" + max(0, len(body) - 5).to_bytes(4, "big"):
        raise ValueError("not exactly one uncompressed message")
    status, offset = 0, 5
    while offset < len(body):
        tag, offset = _decode_varint(body, offset)
        field, wire_type = tag >> 3, tag & 7
        if wire_type == _VARINT:
            value, offset = _decode_varint(body, offset)
            status = value if field == 1 else status
        elif wire_type == _LENGTH_DELIMITED:
            length, offset = _decode_varint(body, offset)
            offset += length
        elif wire_type in (_FIXED64, _FIXED32):
            offset += 8 if wire_type == _FIXED64 else 4
        else:
            raise ValueError("unknown wire type")
    if offset != len(body):
        raise ValueError("truncated field")
    return status


def _encode_varint(value: int) -> bytes:
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes([*encoded, value])


def _decode_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Return the value and the offset after it."""
    value = 0
    for index, byte in enumerate(data[offset : offset + 10]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value, offset + index + 1
    raise ValueError("truncated varint")
