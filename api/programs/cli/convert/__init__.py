"""Converts the configuration of the Java or Rust server into a file for ``artemis-node``."""
