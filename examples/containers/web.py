"""The service ``orders``. It responds with its container's host name, and knows nothing about Artemis."""

import socket
from wsgiref.types import StartResponse, WSGIEnvironment


def app(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [socket.gethostname().encode()]
