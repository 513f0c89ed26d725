"""HTTP responses for tests of the client's retry logic."""

from __future__ import annotations

import json

from artemis.client.connection.actions import HttpResponse

NODES = ["http://a:1", "http://b:1", "http://c:1"]
SUCCESS = {"status": "success", "errorCode": "success", "message": ""}


def answer(status: dict[str, str] | None = None, *, http: int = 200, **headers: str) -> HttpResponse:
    names = {f"x-artemis-{name.replace('_', '-')}": value for name, value in headers.items()}
    return HttpResponse(status=http, headers=names, body=json.dumps({"responseStatus": status or SUCCESS}).encode())
