"""The files of ``artemis apply``, and its request and result."""
