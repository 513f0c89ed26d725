"""Recovery from the last surviving member applies its whole log."""

import random

import pytest

from artemis.commands import LOG_FORMAT, encode_entry
from artemis.consensus.storage.disk import FileDisk
from artemis.consensus.storage.formats import REGULAR
from artemis.consensus.storage.journal import SLICE_ENTRIES_MAX, Journal
from artemis.consensus.storage.restore import read_survivor

OWNER = {"node_id": "n1", "cluster": "artemis", "rng": random.Random(1), "wall_ms": 0}


@pytest.mark.parametrize("length", [2, SLICE_ENTRIES_MAX + 1, 2 * SLICE_ENTRIES_MAX + 1])
def test_a_log_of_any_length_is_applied_to_its_end_or_to_the_chosen_entry(tmp_path, length):
    journal = Journal.open(FileDisk(tmp_path), **OWNER)
    for index in range(1, length + 1):
        journal.add(REGULAR + encode_entry(index, log_format=LOG_FORMAT), index, 1)
    journal.close()
    assert read_survivor(FileDisk(tmp_path), **OWNER).applied_index == length
    assert read_survivor(FileDisk(tmp_path), **OWNER, before=length).applied_index == length - 1
