"""The HTTP API of sessions, locks, primaries and keys, as tests call it."""

from __future__ import annotations

import asyncio
from base64 import b64encode

from tests.support.http import call_app, snake_instance


def encoded(value):
    return b64encode(value).decode()


class Caller:
    """A client of one application. Unless a test says otherwise, every response must be a 200."""

    def __init__(self, app, token=None):
        self._app = app
        self.headers = {} if token is None else {"authorization": f"Bearer {token}"}

    async def sending(self, method, path, /, headers=(), **fields):
        content = {"params": fields} if method == "GET" else {"json": fields}
        headers = self.headers | dict(headers)
        return await call_app(self._app, method, f"/api/{path}", address="192.0.2.7", headers=headers, **content)

    def send(self, method, path, /, **fields):
        return asyncio.run(self.sending(method, path, **fields))

    def get(self, path, /, **query):
        return succeeded(self.send("GET", path, **query))

    def post(self, path, /, **body):
        return succeeded(self.send("POST", path, **body))

    def session(self, ttl_ms=10_000):
        return self.post("sessions/create", ttl_ms=ttl_ms)["session"]["id"]

    def acquire(self, name, session, **fields):
        return self.post("locks/acquire", name=name, session=session, **fields)["claim"]

    def claims(self, name):
        """The state of each claim of a lock, by session."""
        locks = self.get("locks", name=name)["locks"]
        return {claim["session"]: claim["state"] for lock in locks for claim in lock["holders"] + lock["waiters"]}

    def put(self, key, value=b"v", **fields):
        return self.post("keys/put", key=key, value=encoded(value), **fields)

    def keys(self, prefix=""):
        return [entry["key"] for entry in self.get("keys", prefix=prefix)["entries"]]

    def register(self, service_id, *instance_ids, **fields):
        instances = [snake_instance(service_id, instance_id, **fields) for instance_id in instance_ids]
        assert self.post("registry/register", instances=instances)["response_status"]["status"] == "success"

    def campaign(self, service_id, instance_id, **fields):
        """Campaign for the service's primary lock with a new session, and return the resulting claim."""
        instance = {"service_id": service_id, "instance_id": instance_id}
        return self.acquire(f"primary/{service_id}", self.session(), instance=instance, **fields)


def succeeded(response):
    assert response.status_code == 200, response.text
    return response.json()
