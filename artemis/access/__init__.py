"""Tokens and their permissions."""
