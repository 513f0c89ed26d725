"""Counts work instead of timing it."""

import gc
import sys
from collections.abc import Callable
from types import FrameType


def bytecodes(action: Callable[[], object]) -> int:
    count = 0

    def trace(frame: FrameType, event: str, argument: object) -> object:
        nonlocal count
        frame.f_trace_opcodes = True
        count += event == "opcode"
        return trace

    before = sys.gettrace()
    gc.disable()  # a collection runs the callbacks that others have set, hypothesis among them
    sys.settrace(trace)  # type: ignore[arg-type]
    try:
        action()
    finally:
        sys.settrace(before)
        gc.enable()
    return count
