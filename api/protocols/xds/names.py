"""What the name in ``xds:///NAME`` stands for.

| name | stands for |
|---|---|
| ``orders``, ``orders@eu`` | the instances of a local or an imported service that get traffic |
| ``orders.service.eu`` | ``orders@eu``, as in DNS. gRPC Java cannot dial a name with ``@`` |
| ``primary.orders`` | the instances of ``orders`` with the tag ``primary`` |

The forms can be combined. A service id may itself look like any of them, and then takes precedence. A ``:port`` suffix
is not stripped, because while a service named ``orders:2`` has no instances, its calls would then go to ``orders``.
"""

from __future__ import annotations

from typing import NamedTuple

from artemis.catalog.roles import PRIMARY_TAG

PRIMARY_PREFIX = f"{PRIMARY_TAG}."


class Selector(NamedTuple):
    """One interpretation of a name."""

    service_id: str
    only_primary: bool


def selectors_of(name: str) -> list[Selector]:
    """Return the interpretations of a canonical name, the most literal first."""
    spellings = [name]
    service_id, _, region = name.rpartition(".service.")
    if service_id:
        spellings.append(f"{service_id}@{region}")
    selectors = []
    for spelling in spellings:
        selectors.append(Selector(spelling, only_primary=False))
        if spelling.startswith(PRIMARY_PREFIX):
            selectors.append(Selector(spelling.removeprefix(PRIMARY_PREFIX), only_primary=True))
    return selectors
