"""The number of examples of a property test, which depends on the Hypothesis profile."""

from hypothesis import settings


def examples(full):
    """Scale ``max_examples`` of a full run as the current profile scales the default: ``make test`` draws a tenth."""
    return max(2, full * settings.default.max_examples // settings.get_profile("ci").max_examples)
