"""A node in the state that the sample writes expect, with faults for their proposals."""

import asyncio
import re
from itertools import count
from typing import NamedTuple
from unittest.mock import patch
from uuid import UUID

import httpx

from artemis import snapshot
from artemis.api.protocols.common.deployment import of_http_settings
from artemis.api.protocols.consul import coordination
from artemis.api.service.coordination import sessions
from artemis.errors import Unavailable
from tests.support.http import ADMIN, Api
from tests.support.loopback import LoopbackCluster
from tests.support.sample_writes import MAINTENANCE, SETTINGS, SETUP

HEADERS = {**ADMIN, "x-artemis-replication": "true"}


class Links:
    """A stub for the links to other regions, whose verification of a remote endpoint always succeeds."""

    async def verify(self, endpoint, timeout_ms):
        pass

    async def failures(self):
        return {}


class Run(NamedTuple):
    response: httpx.Response
    outcomes: list
    """Outcomes of the request's proposals that reached the log."""
    state: dict

    @property
    def reported(self):
        outcome = self.response.headers.get("x-artemis-outcome")
        is_success = self.response.is_success and not re.search(r'"(partial_)?fail"', self.response.text)
        assert is_success == (outcome is None), f"{outcome}: {self.response.status_code} {self.response.text}"
        return outcome or "applied"


class Site:
    """A node that can go back to the state after ``SETUP``, and fail a proposal."""

    def __init__(self):
        self.cluster = LoopbackCluster("n1", "n2", region_id="local")
        self.node = self.cluster["n1"]
        deployment = of_http_settings("n1", SETTINGS)
        deployment.links = Links()
        self.api = Api(self.node, SETTINGS, deployment)
        self._empty, self._session_numbers = self._snapshot(), count(1)
        self._real_propose, self.node.propose = self.node.propose, self._propose
        self.cluster["n2"].follows = False
        for write in SETUP:
            run = self.send(write)
            assert run.reported == "applied", f"{write}: {run.response.text}"
            if write.path == "/api/regions/export":
                self.export_token = run.response.json()["token"]
        asyncio.run(self._real_propose(MAINTENANCE, timeout_ms=1_000))
        self.cluster.advance(1_200)  # so that renewals change deadlines, and the service billing-job expires
        self._prepared, self._log = self._snapshot(), list(self.cluster.log)
        self.before = self.state()

    def _snapshot(self):
        return b"".join(snapshot.encode(self.node.registry.freeze()))

    def state(self):
        """Everything but the bookkeeping of proposals and request ids."""
        self.node.catch_up()
        frozen = self.node.registry.freeze()
        sections = {name: list(rows) for name, rows in frozen.sections.items() if name != "sessions"}
        return {**sections, "revision": frozen.header["revision"]}

    def reset(self, *, lagging=False):
        """``lagging``: the node has applied nothing of ``SETUP`` yet."""
        self.cluster.log[:], self._session_numbers = self._log, count(100)
        self.node._registry = snapshot.decode(self._empty if lagging else self._prepared)
        return self

    def plan_fault(self, fault, at=0):
        """Inject ``fault`` into an upcoming proposal. ``at`` is its index, where 0 is the next proposal."""
        self._faults = [None] * at + [fault]
        self._outcomes = []

    def send(self, write, fault=None, at=0, request_id=None):
        """Send a request, and inject ``fault`` into its proposal with index ``at``."""
        self.plan_fault(fault, at)
        headers = HEADERS | ({"x-artemis-request-id": request_id} if request_id else {})
        # Make secrets and session ids deterministic, so that two runs of a request leave the same state.
        with (
            patch.object(coordination, "RETRY_S", 3_600),  # otherwise Consul lock writes would retry past the fault
            patch("secrets.token_bytes", lambda size: b"s" * size),
            patch.object(sessions, "uuid4", lambda: UUID(int=next(self._session_numbers))),
        ):
            response = self.api.send(write.method, write.path, body=write.body, headers=headers)
        self.cluster.leader_id = "n1"
        return Run(response, self._outcomes, self.state())

    async def _propose(self, command, *, timeout_ms, **options):
        fault = self._faults.pop(0) if self._faults else None
        if fault in ("refused", "dropped"):
            await asyncio.sleep(0)
            raise Unavailable(fault, definite=fault == "refused")
        outcome = await self._real_propose(command, timeout_ms=-1 if fault == "expired" else timeout_ms, **options)
        self._outcomes.append(outcome)
        if fault == "unanswered":
            raise Unavailable(fault, definite=False)
        if fault == "isolated":
            self.cluster.leader_id = None
        return outcome
