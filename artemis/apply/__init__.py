"""The replicated state of ``artemis apply``: which set of files owns which object."""
