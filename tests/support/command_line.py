"""The command ``artemis`` as tests run it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

ARTEMIS = Path(sys.executable).with_name("artemis")

SERVER_COMMANDS = (
    "config check",
    "convert-config old.toml new.toml",
    "member install .",
    "recover",
    "snapshot restore old.toml",
    "tls init cluster n1=127.0.0.1:8443",
    "tls issue cluster orders",
    "tls revoke cluster orders",
)
"""A call of each command that needs the extra ``server``. The file ``old.toml`` must exist."""


class Done(NamedTuple):
    code: int
    out: str
    err: str


Artemis = Callable[..., Done]
