"""The order of the answer records in successive responses. Most callers use the first record."""

from __future__ import annotations

import random
from itertools import accumulate

from artemis.api.protocols.dns.wire import EncodedResponse


class Rotation:
    """Serves one response in rounds, in each of which every record comes first exactly once.

    A round shuffles the records and then rotates them, which costs a query only two slices. The shuffle keeps the load
    even for callers that would fall into step with a fixed cycle, skip a dead server, or prefer some of the addresses.
    """

    __slots__ = ("_joined", "_offsets", "response")

    def __init__(self, response: EncodedResponse) -> None:
        self.response = response
        self._joined = b"".join(response.answers)
        self._offsets: list[int] = []
        """Where each record ends in ``_joined``, for those that have yet to come first in this round."""

    def next_answers(self) -> bytes:
        """Return the answer section of the next message."""
        if len(self.response.answers) < 2:
            return self._joined
        if not self._offsets:
            shuffled = list(self.response.answers)
            random.shuffle(shuffled)
            self._joined = b"".join(shuffled)
            self._offsets = list(accumulate(map(len, shuffled)))
        end = self._offsets.pop()
        start = self._offsets[-1] if self._offsets else 0
        if self.response.one_answer:
            return self._joined[start:end]
        return self._joined[start:] + self._joined[:start]
