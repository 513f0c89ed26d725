"""The cost of monitoring the permissions of many long calls. Time is virtual."""

import asyncio

from artemis.api.service import operations
from artemis.api.service.access.guard import GRANT_MS, SWEEP_MS, Grant, Guard
from artemis.api.service.access.principal import ClientCredentials
from tests.support.loopback import LoopbackCluster
from tests.support.virtual_time import run

WATCHERS = 200
SECONDS = 3 * GRANT_MS // 1000


class CountingAuthorizer:
    """Access control is off. Each look at a grant asks for the version of the policy."""

    audit = None
    looks = 0

    def policy_version(self):
        self.looks += 1
        return 1

    def now_ms(self):
        return round(asyncio.get_running_loop().time() * 1000)

    def read_scope(self, principal):
        return None

    def checks(self, permission):
        return False


def test_the_work_for_a_watcher_does_not_grow_with_the_others():
    async def story():
        guard = Guard(LoopbackCluster()["n1"], authorizer, limits=None)
        grants = []
        for _ in range(WATCHERS):  # their renewals fall due at different times
            grants.append(Grant(authorizer, operations.WATCH, ClientCredentials("", None, (), None), "/", None))
            guard.monitor(grants[-1], revoked.append)
            await asyncio.sleep(GRANT_MS / 1000 / WATCHERS)
        authorizer.looks = 0
        await asyncio.sleep(SECONDS)
        for grant in grants:
            guard.release(grant)

    authorizer, revoked = CountingAuthorizer(), []
    run(story())
    sweeps = SECONDS * 1000 // SWEEP_MS
    assert revoked == []
    assert WATCHERS * (sweeps - 1) <= authorizer.looks <= 2 * WATCHERS * sweeps
