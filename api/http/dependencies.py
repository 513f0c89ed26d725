"""The objects that the handlers of one node share."""

from __future__ import annotations

from collections.abc import Callable

from artemis.api.config.addresses import DEFAULT_CLUSTER_NAME
from artemis.api.config.settings import HttpSettings
from artemis.api.http.admission import Admission
from artemis.api.http.cache import EncodedChanges, EncodedServices
from artemis.api.http.options import OptionReader
from artemis.api.http.readers import RecentReaders
from artemis.api.http.response_cache import ResponseCache
from artemis.api.load.limits import ResourceLimits
from artemis.api.load.processes import Processes
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.api.service.history.recorder import Recorder
from artemis.api.service.layer import ServiceLayer
from artemis.api.service.replicated_registry import ReplicatedRegistry


class Dependencies:
    """The service layer, and the limits and caches of the HTTP side. It holds no logic."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        settings: HttpSettings,
        now_ms: Callable[[], int],
        filters: DiscoveryFilters | None = None,
        authorizer: Authorizer | None = None,
        processes: Processes | None = None,
        recorder: Recorder | None = None,
        cluster_name: str = DEFAULT_CLUSTER_NAME,
    ) -> None:
        """``now_ms``: the wall clock."""
        percent = settings.client_percent_max
        self.node = node
        """For reading the applied state and the status. Anything that waits or writes goes through ``layer``."""
        self.settings = settings
        self.processes = processes = processes or Processes()
        self.resources = ResourceLimits(settings.held_bytes_max, percent, settings.client_percent_exempt, processes)
        self.layer = ServiceLayer(node, settings, now_ms, authorizer, self.resources, filters, processes, recorder)
        self.cluster_name = cluster_name
        self.admission = Admission(self.layer.guard, self.resources, cluster_name)
        self.options = OptionReader(settings)
        self.readers = RecentReaders(self.layer.authorizer)
        self.filters = filters
        self.responses = ResponseCache(self.layer.catalog, self.layer.imports, filters)
        self.service_cache = EncodedServices(settings.cache_bytes_max, filters, self.layer.router)
        self.change_cache = EncodedChanges(settings.change_cache_bytes_max)
