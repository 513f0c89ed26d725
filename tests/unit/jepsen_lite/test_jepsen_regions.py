"""The checker of jepsen-lite's ``regions`` finds each kind of anomaly, and its network delays and holds bytes."""

from __future__ import annotations

import dataclasses
import socket
import time

import pytest

from jepsen_lite.region_checker import Acknowledged, Claim, Event, Observations, violations
from jepsen_lite.wan import Route, Wan

pytestmark = pytest.mark.tools

A, GONE, B = Event("orders", "a", "1"), Event("orders", "a", None), Event("orders", "b", "2")
VALID = Observations(
    exported=[A, GONE, B],
    imported=[A, GONE, B],
    acknowledged=[Acknowledged(1.0, 1, A), Acknowledged(3.0, 3, B)],
    claims=[Claim(0.5, 0), Claim(2.9, 1), Claim(3.1, 3)],
    originals={B},
    copies={"n1": {B}, "n2": {B}},
)


@pytest.mark.parametrize(
    ("changed", "anomaly"),
    [
        ({"imported": [A, B]}, "1 changes are lost"),
        ({"exported": [A, GONE], "imported": [A, GONE]}, "1 changes are lost"),
        ({"imported": [A, GONE, A, GONE, B]}, "2 changes are duplicated"),
        ({"imported": [A, B, GONE]}, "changes are reordered"),
        ({"copies": {"n1": {B}, "n2": {A, B}}}, "the copy at n2 differs"),
        ({"claims": [Claim(3.1, 2)]}, "a copy at revision 2 claimed an age"),
    ],
)
def test_an_anomaly_is_found(changed, anomaly):
    assert not list(violations(VALID))
    (found,) = violations(dataclasses.replace(VALID, **changed))
    assert found.startswith(anomaly)


def test_the_wan_delays_bytes_and_holds_them_during_a_cut():
    with socket.create_server(("127.0.0.1", 0)) as server:
        route = Route("a", socket.create_server(("127.0.0.1", 0)), server.getsockname()[1])
        with Wan([route], 0.08) as wan, socket.create_connection(route.listener.getsockname(), 10) as near:
            with server.accept()[0] as far:
                started = time.monotonic()
                near.sendall(b"1")
                far.sendall(far.recv(1))
                assert near.recv(1) == b"1"
                assert time.monotonic() - started >= 0.079
                wan.cut("a")
                far.sendall(b"2")
            near.settimeout(0.3)
            with pytest.raises(TimeoutError):
                near.recv(1)
            near.settimeout(10)
            wan.heal()
            assert (near.recv(1), near.recv(1)) == (b"2", b"")
