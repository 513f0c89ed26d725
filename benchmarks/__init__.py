"""Measurements of local clusters, alone and beside etcd and Consul. ``python -m benchmarks`` lists them."""

import sys
from pathlib import Path

# Benchmarks start their nodes with jepsen-lite, which only pytest and mypy have on their import path by default.
sys.path.append(str(Path(__file__).resolve().parent.parent / "jepsen-lite"))
