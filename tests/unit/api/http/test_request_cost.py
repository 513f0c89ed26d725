"""The hottest requests do not grow dearer unnoticed.

Their cost is counted in bytecodes, which the load of the machine cannot change. The count covers a request from its
bytes to its response, including libraries. It leaves out the event loop and the tests' stand-in for Raft, and cannot
see the time spent in C. If a change is worth its cost, or saves some, record the new count.
"""

import asyncio
import gc
import selectors
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.open_connections import IDLE_S, LOOKUP, Server, get, heartbeat, virtual

RECORDED_WITH = (3, 11)
GROWTH_MAX = 1.1
SAMPLES = 10
LEFT_OUT = (str(Path(__file__).parents[3]), str(Path(asyncio.__file__).parent), selectors.__file__)
STALE_LOOKUP = get("/api/discovery/service?serviceId=orders", b"x-artemis-consistency: stale\r\n")


def new_lookup(number):
    """One of many lookups that differ only in their bodies, like those for different services."""
    body = b'{"regionId":"lab","zoneId":"zone%03d","discoveryConfig":{"serviceId":"orders"}}' % number
    head = b"POST /artemis/api/discovery/service.json HTTP/1.1\r\nhost: a\r\ncontent-type: application/json\r\n"
    return b"%bcontent-length: %d\r\n\r\n%b" % (head, len(body), body)


REQUESTS = {
    "repeated lookup": (980, lambda _: LOOKUP),
    "repeated stale lookup": (823, lambda _: STALE_LOOKUP),
    "new lookup": (2_884, new_lookup),
    "repeated heartbeat": (4_084, lambda _: heartbeat("i0")),
    "registration": (6_541, lambda number: heartbeat(f"new{number:03}").replace(b"heartbeat", b"register")),
}
"""The recorded count of each request, and a function from a serial number to its bytes."""


class BytecodeCounter:
    count = 0

    def _on_call(self, frame, _event, _argument):
        if frame.f_code.co_filename.startswith(LEFT_OUT):
            return None
        frame.f_trace_opcodes = True
        return self._on_event

    def _on_event(self, _frame, event, _argument):
        if event == "opcode":
            self.count += 1
        return self._on_event

    @contextmanager
    def counting(self):
        former = sys.gettrace()
        was_collecting = gc.isenabled()
        gc.disable()  # a collection would run the finalizers of other tests' objects
        sys.settrace(self._on_call)
        try:
            yield self
        finally:
            sys.settrace(former)
            if was_collecting:
                gc.enable()


@virtual
async def bytecodes_of(make_request):
    """The lowest count of several requests, which is that without first uses and periodic work."""
    server = Server()
    server.cluster["n2"].follows = False  # only this node's work counts
    connection = await server.connect(LOOKUP, *(f"i{number}" for number in range(10)), ttl_ms=3_600_000)
    counts = []
    for number in range(3 + SAMPLES):
        request = make_request(number)
        await asyncio.sleep(IDLE_S / 10)
        with BytecodeCounter().counting() as counter:
            response = await server.send(connection, request)
        assert response.startswith(b"HTTP/1.1 200")
        assert b'"success"' in response
        counts.append(counter.count)
    await server.close()
    return min(counts[3:])


if sys.version_info[:2] == RECORDED_WITH:  # each version of Python has bytecodes of its own

    @pytest.mark.parametrize("name", REQUESTS)
    def test_a_hot_request_costs_what_was_recorded(name):
        recorded, make_request = REQUESTS[name]
        count = bytecodes_of(make_request)
        assert count < recorded * GROWTH_MAX, f"a {name} has grown from {recorded} to {count} bytecodes"
        assert count > recorded / GROWTH_MAX, f"record the new count, {count}, so that the saving is guarded too"
