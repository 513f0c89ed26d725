"""The commands ``artemis-node``, which needs the extra ``server``, and ``artemis``, which mostly needs only ``cli``."""
