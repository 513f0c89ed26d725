"""Keeps the former import path of ``AcceptProbe`` for running ``artemis run`` processes of version 0.5.0.

They import this module when their program starts, which may be long after an upgrade has replaced the package.
"""

from artemis.client.adapters.serving import AcceptProbe

__all__ = ["AcceptProbe"]
