"""What the name in ``xds:///NAME`` stands for.

| name | stands for |
|---|---|
| ``orders``, ``orders@eu`` | the instances of a local or an imported service that get traffic |
| ``orders.service.eu`` | ``orders@eu``, as in DNS. gRPC Java cannot dial a name with ``@`` |
| ``primary.orders`` | the instances of ``orders`` with the tag ``primary`` |
| ``orders:50051`` | ``orders``. Each instance is called at the port that it has registered |

The forms can be combined. A service id may itself look like any of them, and then takes precedence.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from artemis.catalog.roles import PRIMARY_TAG

PRIMARY_PREFIX = f"{PRIMARY_TAG}."
_WITH_PORT = re.compile(r"(.+):[0-9]{1,5}")


class Selector(NamedTuple):
    """One interpretation of a name."""

    rewrites: int
    """How often the name was rewritten to get here: for its port, and for its region."""
    service_id: str
    only_primary: bool


def selectors_of(name: str) -> list[Selector]:
    """Return the interpretations of a canonical name, the most literal first."""
    spellings = [name]
    if with_port := _WITH_PORT.fullmatch(name):
        spellings.append(with_port[1])
    service_id, _, region = spellings[-1].rpartition(".service.")
    if service_id:
        spellings.append(f"{service_id}@{region}")
    selectors = []
    for rewrites, spelling in enumerate(spellings):
        selectors.append(Selector(rewrites, spelling, only_primary=False))
        if spelling.startswith(PRIMARY_PREFIX):
            selectors.append(Selector(rewrites, spelling.removeprefix(PRIMARY_PREFIX), only_primary=True))
    return selectors
