"""An in-process application with an audit log."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from artemis.api.config.settings import AuditSettings
from artemis.api.service.access.audit import AuditLog
from tests.support.http import NOW_MS


def audited(tmp_path: Path, **settings: Any) -> AuditLog:
    return AuditLog(AuditSettings(file=tmp_path / "audit", **settings), "n1", lambda: NOW_MS)


def lines(tmp_path: Path, name: str = "audit") -> list[dict[str, Any]]:
    return [json.loads(line) for line in (tmp_path / name).read_text().splitlines()]
