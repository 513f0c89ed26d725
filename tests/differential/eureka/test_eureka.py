"""A short run against the real Eureka server finds no difference, but finds those that are planted."""

import pytest

from artemis.api.common.foreign.eureka import LeaseInfo, PortInfo
from artemis.api.config.settings import HttpSettings
from artemis.api.protocols.eureka import applications, decoding
from artemis.api.service.eureka import service as rules
from tests.differential.eureka import machine
from tests.differential.harness import run
from tests.support.http import Api
from tests.support.loopback import LoopbackCluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SEED = 1
PLANTED = {
    "a duration of 0 is not the default": (decoding, "DEFAULT_LEASE", LeaseInfo(30, 1)),
    "a port without a flag is disabled": (decoding, "DEFAULT_PORT", PortInfo(7001, False)),
    "a registration ignores the override": (rules, "_status_on_registration", lambda reported, *_: reported),
    "a delayed registration wins": (rules, "_supersedes", lambda *_: False),
    "no heartbeat asks for a registration": (rules, "_is_outdated", lambda *_: False),
    "the hash counts one too many": (applications, "_hash_of", lambda counts: f"UP_{counts.total() + 1}_"),
}


@pytest.fixture(scope="module")
def theirs(tmp_path_factory):
    with machine.eureka(tmp_path_factory.mktemp("eureka")) as send:
        yield send


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("rounds", [4, 2])
def test_a_node_responds_as_eureka_does(theirs, tmp_path, rounds):
    with machine.artemis(tmp_path) as ours:
        totals = run(lambda: machine.EurekaMachine(theirs, ours), seed=SEED, seconds=600, rounds=rounds)
    assert totals.steps > 30


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("name", PLANTED)
def test_a_planted_difference_is_found(theirs, monkeypatch, name):
    monkeypatch.setattr(*PLANTED[name])
    ours = Api(LoopbackCluster()["n1"], HttpSettings(rate_limiting=False)).send
    with pytest.raises(AssertionError, match="Eureka has"):
        run(lambda: machine.EurekaMachine(theirs, ours, compares_deltas=False), seed=SEED, seconds=600, rounds=40)
