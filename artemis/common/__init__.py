"""Data structures and rules for text that depend on no part of the state machine."""
