"""Consul's API for keys, sessions and transactions, as tests call it."""

import asyncio
from base64 import b64decode, b64encode

from jepsen_lite.waiting import until_async
from tests.support.coordination import succeeded
from tests.support.http import call_app


class Consul:
    """A client of one application."""

    def __init__(self, app, token=None):
        self.app = app
        self.headers = {} if token is None else {"x-consul-token": token}

    async def sending(self, method, path, body=None, **headers):
        content = {"content": body} if isinstance(body, bytes) else {"json": body}
        headers = self.headers | {name.replace("_", "-"): value for name, value in headers.items()}
        return await call_app(self.app, method, f"/v1/{path}", address="192.0.2.7", headers=headers, **content)

    def send(self, method, path, body=None, **headers):
        return asyncio.run(self.sending(method, path, body, **headers))

    def get(self, path, **headers):
        return self.send("GET", path, **headers)

    def write(self, path, body=None, method="PUT"):
        response = self.send(method, path, body)
        assert response.status_code == 200, response.text
        return response.json() if response.content else None

    def put(self, key, value=b"v"):
        return self.write(f"kv/{key}", value)

    def delete(self, key):
        return self.write(f"kv/{key}", method="DELETE")

    def entry(self, key):
        """The key with its value decoded, or None."""
        response = self.get(f"kv/{key}")
        if response.status_code == 404:
            return None
        (entry,) = succeeded(response)
        return entry | {"Value": b64decode(entry["Value"] or "")}

    def index(self, path):
        return int(self.get(path).headers["x-consul-index"])

    def session(self, **fields):
        return self.write("session/create", {"TTL": "10s", **fields})["ID"]

    def is_alive(self, session):
        return bool(succeeded(self.get(f"session/info/{session}")))

    def watch(self, path, *writes):
        """Begin a blocking query, and send the ``writes``. Returns its response, or None if it is still waiting."""
        target = f"{path}{'&' if '?' in path else '?'}index={self.index(path)}"
        waiting = self.app.state.deps.layer.wakeups.waiting

        async def run():
            query = asyncio.ensure_future(self.sending("GET", target))
            await until_async(waiting.total)
            for write in writes:
                succeeded(await self.sending(*write))
            for _ in range(200):  # no real I/O is involved, so yielding to the loop is enough to get the response
                await asyncio.sleep(0)
            query.cancel()
            return query.result() if query.done() else None

        return asyncio.run(run())


def kv(verb, key, value=None, **fields):
    """An operation of a transaction."""
    return {"KV": {"Verb": verb, "Key": key, "Value": value and b64encode(value).decode(), **fields}}
