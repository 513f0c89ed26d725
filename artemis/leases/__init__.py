"""Lease deadlines, and protection against mass eviction."""
