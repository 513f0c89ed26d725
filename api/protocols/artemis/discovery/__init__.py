"""Lookups and deltas."""
