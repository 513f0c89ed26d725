"""The fixed limits of sessions, locks and keys."""
