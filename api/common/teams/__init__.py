"""The rules for teams that need no stored state."""
