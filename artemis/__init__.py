"""Artemis: a Raft-replicated, strongly consistent service registry.

This package is the pure domain. It knows no clock, no randomness, no IO, no thread, no event loop, no consensus
library and no web framework; a test enforces it. Imports go in one direction::

    artemis.api -> artemis.consensus -> artemis        artemis.client -> artemis (model and errors only)

Start with ``part`` (what a piece of the state must provide), ``parts`` (the list of them) and ``registry`` (how an
entry is applied). ``DESIGN.md`` beside this file explains the decisions.
"""
