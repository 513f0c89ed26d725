"""The services that Consul's API shares with the other protocols."""

from __future__ import annotations

from typing import NamedTuple

from artemis.api.service.access.auth import Authorizer
from artemis.api.service.clock import WallClock
from artemis.api.service.coordination.sessions import SessionService
from artemis.api.service.keys.service import KeyService
from artemis.api.service.registration.service import RegistrationService
from artemis.api.service.traffic.service import TrafficService
from artemis.api.service.validation import WriteValidator


class SharedServices(NamedTuple):
    """The services whose rules also apply to Consul's clients."""

    authorizer: Authorizer
    validator: WriteValidator
    registration: RegistrationService
    traffic: TrafficService
    keys: KeyService
    sessions: SessionService
    clock: WallClock
