"""What a client knows of the services it follows, whatever comes in which order."""

from __future__ import annotations

from typing import Any

import pytest

from artemis.client import ClusterUnavailable, InvalidInput, Refused
from artemis.client.connection.cursor import WAIT_S
from artemis.client.connection.responses import Compacted
from artemis.client.discovery.service_cache import REBUILD_GRACE_S, CachedService, CacheRequest, ServiceCache
from artemis.client.results import Service, Services, WatchChanges, WatchedChange
from artemis.model import ChangeType, Instance
from tests.support.client_calls import Builders

AWAY = ClusterUnavailable("/lookup", "all attempts have failed", ())


def one(service_id: str, instance_id: str, **fields: Any) -> Instance:
    return Instance(service_id=service_id, instance_id=instance_id, url="http://x/", **fields)


def change(revision: int, kind: ChangeType, service_id: str, instance_id: str) -> WatchedChange:
    return WatchedChange(revision=revision, type=kind, instance=one(service_id, instance_id), time_ms=0)


class Story:
    """Tables that follow ``services``, and a registry that answers as a test says."""

    def __init__(self, *services: str) -> None:
        self.now = 1_000.0
        self.services = ServiceCache(Builders(["http://n1.test"]).services)
        for service_id in services:
            self.follow(service_id)

    def follow(self, service_id: str) -> CachedService:
        if not any(each.name == service_id for each in self.services.services()):
            self.services.add(CachedService(service_id))
        return next(each for each in self.services.services() if each.name == service_id)

    def next_request(self) -> tuple[str, CacheRequest]:
        """The next call in short, with what it needs to be answered."""
        self.now += self.services.delay_s(self.now)
        question = self.services.next_request(self.now)
        operation = question.call._operation
        path = operation.path.rpartition("/")[2]
        names = ",".join(table.name for table in question.services)
        return (path.partition("&wait")[0] if not operation.body else f"read {names}"), question

    def read(self, revision: int, **instances: str) -> str:
        """The next call must be a read; it is answered with ``instances``, one letter each, of these services."""
        asked, question = self.next_request()
        assert asked.startswith("read ")
        self.services.on_response(question, state(revision, **instances), self.now)
        return asked

    def poll(self, revision: int, *changes: WatchedChange) -> str:
        asked, question = self.next_request()
        assert asked.startswith("watch")
        self.services.on_response(question, WatchChanges(changes=changes, revision=revision), self.now)
        return asked

    def fail(self, error: Exception = AWAY) -> None:
        self.services.on_error(self.next_request()[1], error, self.now)

    def __getitem__(self, service_id: str) -> str:
        return "".join(sorted(key.instance_id for key in self.follow(service_id).balancer.by_key))


def state(revision: int, **instances: str) -> Services:
    found = [
        Service(service_id=name, instances=tuple(one(name, letter) for letter in letters), node="n1", revision=revision)
        for name, letters in instances.items()
    ]
    return Services(services=tuple(found), node="n1", revision=revision)


def test_services_are_read_once_and_then_polled_together() -> None:
    story = Story("orders", "stock")
    assert story.read(7, orders="ab") == "read orders,stock"
    assert (story["orders"], story["stock"]) == ("ab", "")
    assert story.poll(9, change(8, "delete", "orders", "a"), change(9, "new", "Stock", "c")) == "watch?since=7"
    assert (story["orders"], story["stock"]) == ("b", "c")
    assert story.poll(12) == "watch?since=9"
    assert story.poll(12) == "watch?since=12"


def test_a_new_service_is_read_alone_and_misses_no_change() -> None:
    story = Story("orders")
    story.read(5, orders="a")
    _, poll = story.next_request()
    stock = story.follow("stock")
    story.services.on_response(poll, WatchChanges(changes=(change(6, "new", "orders", "b"),), revision=9), story.now)
    assert story.read(7, stock="x") == "read stock"
    # Stock is behind orders now, whose change 8 was told already and is told again.
    changes = (change(8, "delete", "orders", "b"), change(8, "new", "stock", "y"), change(10, "new", "orders", "c"))
    assert story.poll(10, *changes) == "watch?since=7"
    assert (story["stock"], story["orders"]) == ("xy", "abc")
    assert stock.revision == 10


def test_an_empty_answer_after_an_outage_is_believed_if_its_revision_is_not_lower() -> None:
    story = Story("orders")
    story.read(5, orders="ab")
    story.fail()
    assert (story["orders"], story.services.last_error) == ("ab", AWAY)
    story.read(7)
    assert (story["orders"], story.services.last_error) == ("", None)


def test_a_registry_that_lost_its_data_has_time_to_hear_of_its_services_again() -> None:
    story = Story("orders")
    story.read(50, orders="abc")
    story.fail()
    story.read(0)
    assert story["orders"] == "abc"
    assert story.poll(2, change(1, "new", "orders", "a"), change(2, "new", "orders", "d")) == "watch?since=0"
    assert story["orders"] == "abcd"
    story.poll(3, change(3, "delete", "orders", "a"))
    assert story["orders"] == "bcd"
    story.fail()
    story.read(4, orders="d")
    assert story["orders"] == "bcd", "a second outage does not shorten the time"
    story.now += REBUILD_GRACE_S
    story.read(4, orders="d")
    assert story["orders"] == "d"
    assert story.poll(4) == "watch?since=4"


def test_a_forked_child_keeps_instances_from_before_a_rebuild_only_if_none_is_listed() -> None:
    story = Story("orders", "stock")
    story.read(50, orders="ab", stock="s")
    story.services.on_reset(is_fork=True)
    story.services.restart(story.now)
    story.read(9, orders="c")
    assert (story["orders"], story["stock"]) == ("c", "s")
    story.fail()
    story.read(1, orders="d")
    assert story["orders"] == "cd", "the child was watching during the second rebuild"


def test_an_answer_below_a_tables_revision_makes_it_read() -> None:
    """The registry lost its data between two calls, and only a new service showed it."""
    story = Story("orders")
    story.read(50, orders="a")
    story.follow("stock")
    story.read(3, stock="x")
    assert story.poll(4) == "watch?since=3"
    assert story.read(4, orders="b") == "read orders"
    assert story["orders"] == "ab"
    assert story.poll(4) == "watch?since=4"


def test_an_answer_that_was_overtaken_is_no_sign_of_lost_data() -> None:
    story = Story("orders")
    orders = story.follow("orders")
    slow = story.services.read_request([orders])
    story.read(9, orders="ab")
    story.services.on_response(slow, state(8, orders="a"), story.now)
    assert (story["orders"], orders.revision) == ("ab", 9)


def test_changes_that_are_no_longer_kept_are_replaced_by_a_read() -> None:
    story = Story("orders")
    story.read(5, orders="a")
    story.services.on_response(story.next_request()[1], Compacted(), story.now)
    assert story.read(90, orders="z") == "read orders"
    assert story["orders"] == "z"


def test_polls_grow() -> None:
    story = Story("orders")
    story.read(5)

    def wait_ms() -> int:
        question = story.next_request()[1]
        story.services.on_response(question, WatchChanges(changes=(), revision=5), story.now)
        return question.call._operation.wait_ms

    assert [wait_ms() for _ in range(5)] == [1_000, 2_000, 4_000, 8_000, 10_000]
    story.services.reset_poll_wait(story.now)
    assert [wait_ms() for _ in range(2)] == [1_000, 2_000]


@pytest.mark.parametrize("error", [Refused("http-404", "Not Found"), InvalidInput("request", "URL too long")])
def test_a_server_that_refuses_polls_is_read_every_so_often(error: Exception, caplog) -> None:
    story = Story("orders")
    story.read(0, orders="a")
    began = story.now
    for letter in "bcd":
        story.fail(error)
        assert story.services.last_error is None
        story.read(0, orders=letter)
        assert story["orders"] == letter
    assert 2 * WAIT_S <= story.now - began < 3 * WAIT_S
    (warning,) = caplog.messages
    assert str(error) in warning


def test_calls_have_a_distance_also_if_every_answer_comes_at_once() -> None:
    story = Story("orders")
    story.read(0)
    began = story.now
    for revision in range(100):
        story.poll(revision)
    assert 9 < story.now - began < 11
    began = story.now
    for _ in range(10):
        story.fail()
    assert 4 < story.now - began < 11
