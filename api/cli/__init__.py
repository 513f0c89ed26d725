"""The commands ``artemis-node`` and ``artemis``. They need the ``server`` extra, which a client-only install lacks."""

from importlib.util import find_spec

if find_spec("pysyncobj") is None:
    raise SystemExit("this is the Python client only; the commands need: pip install 'artemis-registry[server]'")
