"""The types that describe writes of keys."""
