"""Health checks as clients describe them, and the targets that they probe."""
