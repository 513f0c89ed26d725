"""Controls how many examples a property test draws, and what they depend on."""

import contextlib
from collections.abc import Iterator
from unittest import mock

from hypothesis import settings
from hypothesis.internal.conjecture import providers
from hypothesis.internal.constants_ast import Constants


def examples(full):
    """Scale ``full``, the ``max_examples`` of a full run, to the active profile. ``make test`` draws a tenth."""
    return max(2, full * settings.default.max_examples // settings.get_profile("ci").max_examples)


@contextlib.contextmanager
def without_local_constants() -> Iterator[None]:
    """Make the draws depend only on the seed, the strategies and the version of Hypothesis.

    Hypothesis also draws literals that it finds in the imported modules of the project, and has no setting against it.
    A new number in any source file would change what a seeded run tests.
    """
    providers.CONSTANTS_CACHE.cache.clear()
    try:
        with mock.patch.object(providers, "_get_local_constants", Constants):
            yield
    finally:
        providers.CONSTANTS_CACHE.cache.clear()
