"""The ports that the harness gives to its servers."""

import os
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


def test_processes_whose_ids_have_the_same_remainder_get_different_shares(monkeypatch):
    (own,) = free_ports(1)
    other_pid = os.getpid() + HARNESSES
    monkeypatch.setattr(os, "getpid", lambda: other_pid)
    (other,) = free_ports(1)
    assert own % HARNESSES != other % HARNESSES


def test_ports_at_an_offset_are_reserved_in_the_same_share():
    lower = free_ports(20, offset=1000)
    ports = [*lower, *(port + 1000 for port in lower), *free_ports(100)]
    assert len(set(ports)) == 140
    assert len({port % HARNESSES for port in ports}) == 1
