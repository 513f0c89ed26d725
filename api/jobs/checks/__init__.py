"""Probing of health checks: which member probes what, the process that does it, and the reports of results."""
