"""Process supervision for ``artemis run`` and ``artemis lock``."""
