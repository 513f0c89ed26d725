"""At the connection limit: which connections are evicted, refused or aborted."""

from __future__ import annotations

import random

import pytest

from artemis.api.load.limits import ResourceLimits
from artemis.api.server.connection_limiter import REFUSED_MAX, ConnectionLimiter
from artemis.api.server.response_memory import BodyId
from tests.support.transports import ToldTransport

A, B, C = ("10.0.0.1", 1), ("10.0.0.2", 1), ("10.0.0.3", 1)
MOST = 10


class Scene:
    def __init__(self, bytes_max: int = 1_000) -> None:
        self.resources = ResourceLimits(bytes_max, client_percent=50)
        self.limiter = ConnectionLimiter(self.resources, MOST)
        self.refusals = {}

    def connect(self, peer: tuple[str, int], *, speaks: bool = True) -> ToldTransport:
        transport = ToldTransport()
        self.refusals[transport] = self.limiter.add(transport, peer)
        if speaks:
            self.limiter.mark_active(transport)
        return transport

    def is_served(self, transport: ToldTransport) -> bool:
        return not transport.aborted and self.refusals[transport] is None


def test_a_client_with_its_part_of_the_connections_is_refused_and_others_are_served() -> None:
    scene = Scene()
    own = [scene.connect(A) for _ in range(MOST)]
    assert [scene.is_served(each) for each in own] == [True] * 5 + [False] * 5
    refusal = scene.refusals[own[-1]]
    assert refusal is not None
    assert "5 of connections_max = 10" in refusal
    assert all(scene.is_served(scene.connect(B)) for _ in range(5))
    assert not scene.is_served(scene.connect(C))


def test_silent_connections_give_way_to_new_ones_the_oldest_first() -> None:
    scene = Scene()
    other = scene.connect(B, speaks=False)
    silent = [scene.connect(A, speaks=False) for _ in range(5)]
    assert scene.is_served(scene.connect(A))
    assert [each.aborted for each in (other, *silent)] == [False, True, False, False, False, False]
    speaking = [scene.connect(B) for _ in range(4)]
    assert scene.is_served(scene.connect(C)), "the node is full, so the oldest of all gives way"
    assert other.aborted
    assert all(map(scene.is_served, speaking))


def test_a_connection_keeps_its_place_until_it_is_closed() -> None:
    scene = Scene()
    own = [scene.connect(A) for _ in range(6)]
    scene.limiter.remove(own[0])
    scene.limiter.remove(own[0])
    assert not scene.is_served(own[5])
    assert scene.is_served(scene.connect(A))
    assert not scene.is_served(scene.connect(A))


def test_the_last_refused_connections_stay_to_hear_why() -> None:
    scene = Scene()
    refused = [scene.connect(A) for _ in range(5 + REFUSED_MAX + 3)][5:]
    assert [each.aborted for each in refused] == [True] * 3 + [False] * REFUSED_MAX


def test_the_oldest_unread_answer_is_given_up_when_memory_is_short() -> None:
    scene = Scene(bytes_max=1_000)
    a, b, c = scene.connect(A), scene.connect(B), scene.connect(C)
    for transport, peer in ((a, A), (b, B)):
        transport.unread = 5_000  # over a client's limit, which is tolerated for a single response
        scene.limiter.stalled(transport, peer)
    assert [a.aborted, b.aborted] == [False, False]
    c.unread = 10
    scene.limiter.stalled(c, C)
    assert (a.aborted, b.aborted, c.aborted) == (True, False, False)
    scene.limiter.caught_up(c)
    scene.limiter.remove(b)
    assert scene.resources.memory.used == 0


def test_an_unread_answer_counts_also_for_what_the_kernel_has_taken() -> None:
    scene = Scene(bytes_max=1_000)
    a = scene.connect(A)
    a.unread = 10
    scene.limiter.stalled(a, A, 400)
    assert scene.resources.memory.used == 400


def test_what_waits_for_its_turn_takes_memory() -> None:
    scene = Scene(bytes_max=1_000)
    a = scene.connect(A)
    assert scene.limiter.set_buffered(a, A, 500)
    assert scene.limiter.set_buffered(a, A, 400)
    assert scene.resources.memory.used == 400
    assert not scene.limiter.set_buffered(a, A, 501)
    scene.limiter.remove(a)
    assert scene.resources.memory.used == 0


def download(scene, peer, *bodies):
    transport = scene.connect(peer)
    transport.unread = sum(body.size for body in bodies)
    scene.limiter.stalled(transport, peer, 0, bodies)
    return transport


def test_a_shared_body_counts_once_and_its_next_reader_pays_for_it() -> None:
    scene = Scene(bytes_max=1_000)
    first, *others = [download(scene, peer, BodyId(1, 400)) for peer in (A, B, B, B, C)]
    assert scene.resources.memory.used == 400
    scene.limiter.caught_up(first)
    assert scene.resources.memory.used == 400
    assert not download(scene, A, BodyId(2, 500)).aborted
    assert not any(each.aborted for each in others)


def test_a_client_cannot_exceed_its_share_by_outlasting_other_readers() -> None:
    scene = Scene(bytes_max=1_000)
    starters = [download(scene, A, BodyId(1, 400)), download(scene, B, BodyId(2, 400))]
    joiners = [download(scene, C, BodyId(1, 400)), download(scene, C, BodyId(2, 400))]
    for transport in starters:
        scene.limiter.remove(transport)
    assert [each.aborted for each in joiners] == [False, True]
    assert scene.resources.memory.used == 400


def test_all_readers_of_the_oldest_body_make_room_for_a_new_one() -> None:
    scene = Scene(bytes_max=1_000)
    old = [download(scene, peer, BodyId(1, 400)) for peer in (A, C)]
    kept = [download(scene, B, BodyId(2, 400)), download(scene, C, BodyId(3, 400))]
    assert [each.aborted for each in old + kept] == [True, True, False, False]


@pytest.mark.parametrize("seed", range(20))
def test_memory_covers_what_the_open_connections_keep_and_ends_at_zero(seed) -> None:
    rng, scene = random.Random(seed), Scene(bytes_max=1_000)
    bodies, memory = [BodyId(number, rng.randrange(1, 200)) for number in range(12)], scene.resources.memory
    reading = {}
    for _ in range(300):
        if reading and rng.random() < 0.4:
            transport = rng.choice(list(reading))
            rng.choice((scene.limiter.caught_up, scene.limiter.remove))(transport)
            del reading[transport]
        else:
            peer, transport = rng.choice((A, B, C)), ToldTransport()
            reading[transport] = rng.randrange(30), rng.choices(bodies, k=rng.randrange(3))
            scene.limiter.stalled(transport, peer, *reading[transport])
        reading = {transport: kept for transport, kept in reading.items() if not transport.aborted}
        distinct = {body for _, kept in reading.values() for body in kept}
        assert memory.used == sum(own for own, _ in reading.values()) + sum(body.size for body in distinct)
        assert memory.largest_client() <= 500
