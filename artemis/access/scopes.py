"""The services to which a token is limited."""

from __future__ import annotations

import msgspec

from artemis.model import canonical
from artemis.regions.ids import plain_id, suffix_of


class ServiceScope(msgspec.Struct, frozen=True, gc=False):
    """A set of services. It is hashable, so it can be part of a cache key. Callers use None for all services."""

    prefixes: tuple[str, ...] = ()
    """Prefixes of canonical service ids."""
    exact: tuple[str, ...] = ()
    """Whole canonical service ids."""
    regions: tuple[str, ...] = ()
    """Imported regions. An exact id also covers its imports from these: ``pay`` covers ``pay@eu``."""

    def covers(self, service_id: str | None) -> bool:
        """Whether the service is in the set. Its id may be in any case."""
        service_id = canonical(service_id)
        if service_id.startswith(self.prefixes) or service_id in self.exact:
            return True
        return suffix_of(service_id) in self.regions and plain_id(service_id) in self.exact
