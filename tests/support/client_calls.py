"""The parts of a client that build calls and do no IO."""

import random

from artemis.client import RetryPolicy
from artemis.client.connection.factory import CallFactory
from artemis.client.discovery.calls import ServiceCalls
from artemis.client.registration.calls import DEFAULT_TTL_MS, RegistrationCalls
from artemis.client.registration.leases import HeartbeatScheduler


class Builders:
    def __init__(self, nodes, *, seed=1, new_request_id=lambda: "id", policy=None):
        rng = random.Random(seed)
        self.factory = CallFactory(nodes, policy=policy or RetryPolicy(), rng=rng, new_request_id=new_request_id)
        self.registrations = RegistrationCalls(self.factory, DEFAULT_TTL_MS)
        self.services = ServiceCalls(self.factory, None, None)
        self.scheduler = HeartbeatScheduler(rng)
