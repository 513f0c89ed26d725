"""Operator routes: traffic, reports, members, tokens and backups."""
