"""The import path of ``Strategy`` up to version 0.4.0."""

from artemis.client.discovery.balancer import STRATEGIES, Strategy

__all__ = ["STRATEGIES", "Strategy"]
