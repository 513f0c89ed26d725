"""Health checks: who probes them, their results and verdicts, and the reports of TTL checks."""
