"""Keys: a small linearizable key-value store with its own quota and its own change history."""
