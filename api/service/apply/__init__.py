"""Applies the definition files of ``artemis apply``, and generates such definitions for ``artemis export``."""
