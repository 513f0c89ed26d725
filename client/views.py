"""The import path of ``ServiceView`` up to version 0.4.0."""

from artemis.client.discovery.views import ServiceView

__all__ = ["ServiceView"]
