"""Operator routes: traffic, history, members, tokens and backups."""
