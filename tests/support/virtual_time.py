"""An event loop without IO whose clock jumps to the next timer."""

import asyncio
import selectors


class JumpingSelector(selectors.SelectSelector):
    now = 0.0

    def select(self, timeout=None):
        assert timeout is not None, "nothing would ever happen"
        self.now += timeout
        return []


def run(story):
    selector = JumpingSelector()
    loop = asyncio.SelectorEventLoop(selector)
    loop.time = lambda: selector.now
    try:
        return loop.run_until_complete(story)
    finally:
        loop.close()
