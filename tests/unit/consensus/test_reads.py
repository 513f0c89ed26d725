"""Read barriers (``artemis.consensus.reads``): a round serves only reads that waited before it began."""

from __future__ import annotations

import pytest

from artemis.consensus.deadline import Deadline
from artemis.consensus.reads import RESEND_S, ROUNDS_IN_FLIGHT_MAX, ReadBarriers, ReadIndexQueue
from artemis.errors import ArtemisError, Unavailable


def test_a_majority_confirms_and_the_index_is_that_of_the_start() -> None:
    read_index, got = ReadIndexQueue(5), list[int]()
    read_index.request(got.append)
    number = read_index.start(10, now=0.0)
    assert number is not None
    read_index.on_probe_reply("n2", number)
    read_index.on_probe_reply("n2", number)
    assert got == [], "one member counts once"
    read_index.on_probe_reply("n3", number)
    assert got == [10]
    read_index.on_probe_reply("n4", number)
    assert got == [10]


def test_a_question_after_the_start_waits_for_the_next_round() -> None:
    read_index, got = ReadIndexQueue(3), list[int]()
    read_index.request(got.append)
    first = read_index.start(10, now=0.0)
    read_index.request(lambda index: got.append(index + 1000))
    assert first is not None
    read_index.on_probe_reply("n2", first)
    assert got == [10]
    second = read_index.start(11, now=0.1)
    assert second is not None
    read_index.on_probe_reply("n2", second)
    assert got == [10, 1011]


def test_a_lone_member_confirms_itself() -> None:
    read_index, got = ReadIndexQueue(1), list[int]()
    read_index.request(got.append)
    assert read_index.start(3, now=0.0) is None
    assert got == [3]


def test_a_question_is_repeated_and_any_answer_to_it_counts() -> None:
    read_index, got = ReadIndexQueue(3), list[int]()
    read_index.request(got.append)
    number = read_index.start(1, now=0.0)
    assert number is not None
    assert read_index.due_for_resend(RESEND_S / 2) == []
    assert read_index.due_for_resend(RESEND_S) == [number]
    assert read_index.due_for_resend(RESEND_S) == [], "just asked"
    read_index.on_probe_reply("n2", number)
    assert got == [1]
    assert read_index.due_for_resend(9.0) == [], "answered"


def test_a_read_question_is_repeated_until_the_leader_answers_it() -> None:
    reads, done = ReadBarriers(10, 0), list[ArtemisError | None]()
    reads.join(Deadline(10.0), done.append)
    number = reads.start(0.0)
    assert number is not None
    assert reads.due_for_resend(RESEND_S) == [number]
    reads.on_index(number, 7)
    assert reads.due_for_resend(1.0) == [], "it only waits for entry 7 now"
    reads.release(7)
    assert done == [None]


def test_an_answer_to_an_earlier_life_of_the_node_counts_for_nothing() -> None:
    earlier, reads, done = ReadBarriers(10, 1_000), ReadBarriers(10, 2_000), list[ArtemisError | None]()
    earlier.join(Deadline(1.0), done.append)
    reads.join(Deadline(1.0), done.append)
    asked_before = earlier.start(0.0)
    assert reads.start(0.0) is not None
    assert asked_before is not None
    reads.on_index(asked_before, 0)
    reads.release(100)
    assert done == []


def test_rounds_whose_reads_all_gave_up_make_room() -> None:
    reads, done = ReadBarriers(10, 0), list[ArtemisError | None]()
    for _ in range(ROUNDS_IN_FLIGHT_MAX):
        reads.join(Deadline(1.0), done.append)
        assert reads.start(0.0) is not None
    reads.expire(1.0)
    assert len(done) == ROUNDS_IN_FLIGHT_MAX
    assert reads.due_for_resend(2.0) == []
    reads.join(Deadline(3.0), done.append)
    assert reads.start(2.0) is not None


def test_reads_are_released_when_the_confirmed_index_is_applied() -> None:
    reads, done = ReadBarriers(10, 0), list[ArtemisError | None]()
    reads.join(Deadline(1.0), done.append)
    number = reads.start(0.0)
    assert number is not None
    reads.release(99)
    assert done == [], "not confirmed yet"
    reads.on_index(number, 5)
    reads.release(4)
    assert done == []
    reads.release(5)
    assert done == [None]
    assert len(reads) == 0


def test_a_restart_needs_a_fresh_round_and_ignores_the_old_answer() -> None:
    reads, done = ReadBarriers(10, 0), list[ArtemisError | None]()
    reads.join(Deadline(1.0), done.append)
    first = reads.start(0.0)
    reads.restart()
    assert first is not None
    reads.on_index(first, 0)
    reads.release(100)
    assert done == []
    second = reads.start(0.0)
    assert second is not None
    reads.on_index(second, 0)
    reads.release(0)
    assert done == [None]


def test_a_read_whose_time_is_up_is_refused_definitely() -> None:
    reads, done = ReadBarriers(10, 0), list[ArtemisError | None]()
    reads.join(Deadline(1.0), done.append)
    reads.start(0.0)
    reads.join(Deadline(2.0), done.append)
    reads.expire(1.0)
    (error,) = done
    assert isinstance(error, Unavailable)
    assert error.definite
    assert len(reads) == 1


def test_rounds_and_waiters_are_bounded() -> None:
    reads, done = ReadBarriers(1, 0), list[ArtemisError | None]()
    for _ in range(ROUNDS_IN_FLIGHT_MAX):
        reads.join(Deadline(1.0), done.append)
        assert reads.start(0.0) is not None
    reads.join(Deadline(1.0), done.append)
    assert reads.start(0.0) is None, "the next read waits for a round to end"
    with pytest.raises(Unavailable, match="too many reads"):
        reads.join(Deadline(1.0), done.append)
