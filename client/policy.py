"""The import path of ``RetryPolicy`` up to version 0.4.0."""

from artemis.client.connection.policy import RetryPolicy

__all__ = ["RetryPolicy"]
