"""Keeps the old entry point of ``artemis-kubernetes``. The program is in ``artemis.api.kubernetes``."""
