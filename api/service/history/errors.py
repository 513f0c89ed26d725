"""Why the history's database cannot be used. Each message completes "The member records no history, because …"."""

from __future__ import annotations


class StoreUnusable(Exception):
    """The database cannot be used now. What was not written is lost."""


class StoreDamaged(StoreUnusable):
    """The file is damaged, so trying again cannot help."""


class StoreBlocked(StoreUnusable):
    """Another process is in the way. The call that raised this can be repeated later, and nothing is lost."""
