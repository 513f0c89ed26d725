"""Test doubles and small helpers that several test suites share."""
