"""The ports that the harness gives to its servers."""

import socket
from contextlib import ExitStack

import pytest

from jepsen_lite.cluster import HARNESSES, HOST, free_ports

pytestmark = pytest.mark.tools


def test_ports_are_given_again_while_some_stay_in_use():
    with ExitStack() as stack:
        in_use = free_ports(3)
        for port in in_use:
            stack.enter_context(socket.create_server((HOST, port)))
        given = [free_ports(1)[0] for _ in range(2 * 65_536 // HARNESSES)]
    assert set(given).isdisjoint(in_use)
    assert len(set(given[:20])) == 20
