"""Consul as the old registry of a bridge: its catalog in both directions, and its keys into Artemis."""
