"""The ranges of the integer types of Java and Go, in which clients of other languages store numbers."""

from __future__ import annotations

INT32_MIN = -(2**31)
INT32_MAX = 2**31 - 1
INT64_MAX = 2**63 - 1
