"""For the ``artemis-kubernetes`` script of versions 0.3.0 to 0.5.0, which an editable installation keeps."""

from artemis.api.kubernetes.launcher import main

__all__ = ["main"]
