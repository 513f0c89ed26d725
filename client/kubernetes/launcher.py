"""The entry point that the ``artemis-kubernetes`` script of versions 0.3.0 to 0.5.0 imports.

An editable installation keeps that script after an upgrade.
"""

from artemis.api.kubernetes.launcher import main

__all__ = ["main"]
