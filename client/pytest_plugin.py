"""A pytest plugin that runs an application's tests without a cluster. It needs the extra ``testing``.

Load it with ``-p artemis.client.pytest_plugin``. Every client from ``from_env()``, including those of the server
adapters, then uses one in-memory registry. It is not loaded automatically, because other tests may want a real cluster.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from artemis.client.adapters.process_registry import process_registry
from artemis.client.environment import MEMORY, clusters_used
from artemis.client.testing import MemoryRegistry

# Set at import, because conftest.py and other plugins may import the application before this plugin's hooks run.
os.environ["ARTEMIS_SERVERS"] = MEMORY
os.environ.pop("ARTEMIS_CONTEXT", None)
_clusters_used_before = sorted(clusters_used)


@pytest.fixture
def artemis_registry() -> Iterator[MemoryRegistry]:
    """The application's registry, empty at the start of the test.

    Followed services and keys show each write as soon as the write returns.
    """
    if _clusters_used_before:
        pytest.fail(
            f"from_env() has created a client for {_clusters_used_before[0]} before the plugin was loaded; "
            f"add '-p {__name__}' to pytest's addopts",
            pytrace=False,
        )
    registry = process_registry()
    registry.reset()
    yield registry
    registry.reset()
