"""The rows of all files ``rows_*.py``."""

from importlib import import_module
from pathlib import Path

FILES = sorted(Path(__file__).parent.glob("rows_*.py"))
ROWS = [row for file in FILES for row in import_module(f"tests.contract.entrances.{file.stem}").ROWS]
