"""The state that a node reports to systemd, which decides whether ``install`` succeeds."""

import pytest
from msgspec.structs import replace

from artemis.api.jobs.supervisor import ChildState
from artemis.api.node import service_status
from artemis.api.server.systemd import NOT_READY, READY, WAITING
from tests.support.loopback import LoopbackCluster


class Node:
    def __init__(self, *, ready=False, quarantined=False, is_unwanted=False, has_bad_disk=False):
        status = replace(LoopbackCluster("n1")["n1"].status(), ready=ready, quarantined=quarantined)
        self.status = lambda: status
        self.is_about_to_stop = lambda: is_unwanted
        self.has_journal_failed = lambda: has_bad_disk


@pytest.mark.parametrize(
    ("node", "dns_problem", "discovery_s", "state"),
    [
        ({"ready": True}, None, 60, READY),
        ({}, None, 0, WAITING),
        ({}, None, 60, NOT_READY),
        ({"is_unwanted": True}, None, 0, NOT_READY),
        ({"quarantined": True}, None, 0, NOT_READY),
        ({"has_bad_disk": True}, None, 0, NOT_READY),
        ({"ready": True}, "it is restarting", 0, NOT_READY),
    ],
)
def test_a_node_waits_for_other_members_only_if_nothing_else_is_wrong(
    monkeypatch, node, dns_problem, discovery_s, state
):
    monkeypatch.setattr(service_status, "DISCOVERY_S", discovery_s)
    status = service_status.ServiceStatus(Node(**node), [ChildState("dns", True, dns_problem)], 1_000)
    assert status.text().partition(":")[0] == state
