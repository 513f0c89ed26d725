"""The rules for tokens, issuers and their keys that need no stored state."""
