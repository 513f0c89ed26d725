"""Health checks: their definitions and their replicated state."""
