"""Queries between members are bounded, and never reach a version that does not know them."""

import asyncio
from functools import partial

from artemis.consensus import messages
from artemis.consensus.queries import PAUSE_S, PAYLOAD_BYTES_MAX, RUNNING_MAX, TIMEOUT_S, MemberQueries
from artemis.errors import Unavailable
from tests.support.virtual_time import run


class Members(dict):
    def __init__(self, **handlers):
        self.sent = []
        for name, handler in {"asker": None, **handlers}.items():
            self[name] = MemberQueries(partial(self._send, name), lambda peer: peer != "older")
            self[name].handler = handler

    def _send(self, sender, peer, message):
        self.sent.append((peer, message))
        if peer in self:
            asyncio.get_running_loop().call_soon(
                self[peer].on_message, sender, messages.decode(messages.encode(message))
            )


async def echo(payload):
    return payload


async def hang(_payload):
    await asyncio.Future()


async def flood(_payload):
    return bytes(PAYLOAD_BYTES_MAX + 1)


def test_only_the_members_that_reply_in_time_are_in_the_result():
    async def story():
        members = Members(good=echo, slow=hang, large=flood, starting=None, older=echo)
        peers = ["good", "slow", "large", "starting", "older", "frozen"]
        assert await members["asker"].ask(peers, b"a") == {"good": b"a"}
        assert "older" not in dict(members.sent)

    run(story())


def test_a_burst_is_limited_in_rate_and_each_query_gets_its_own_reply():
    async def story():
        asker = Members(good=echo)["asker"]
        results = await asyncio.gather(*[asker.ask(["good"], b"%d" % n) for n in range(100)], return_exceptions=True)
        served = {number: each for number, each in enumerate(results) if not isinstance(each, Unavailable)}
        assert RUNNING_MAX < len(served) <= RUNNING_MAX * (1 + TIMEOUT_S / PAUSE_S)
        assert served == {number: {"good": b"%d" % number} for number in served}
        assert await asker.ask(["good"], b"later") == {"good": b"later"}

    run(story())


def test_a_member_serves_a_limited_number_of_queries_at_once():
    async def story():
        members = Members(slow=hang)
        for number in range(RUNNING_MAX + 1):
            members["slow"].on_message("asker", messages.Query(number, b""))
        assert members.sent == [("asker", messages.QueryReply(RUNNING_MAX, None))]
        members["slow"].close()

    run(story())
