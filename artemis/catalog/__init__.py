"""Registered instances and their services."""
