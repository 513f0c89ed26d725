"""``artemis apply`` and ``artemis export``: the files, their errors, and the two commands."""
