"""Look-ups and deltas."""
