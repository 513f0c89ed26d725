"""The command ``artemis`` as tests run it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

ARTEMIS = Path(sys.executable).with_name("artemis")


class Done(NamedTuple):
    code: int
    out: str
    err: str


Artemis = Callable[..., Done]
