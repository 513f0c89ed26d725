"""A web server of which two copies must never run at once. It knows nothing of Artemis but its fencing token.

Arguments: a directory that all copies share, a name and a port. The kernel is the witness: each copy holds a file lock
from its start to its death, and one that cannot get the lock records an overlap.
"""

import fcntl
import json
import os
import signal
import sys
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

SHUTDOWN_S = 0.5
"""Duration of a graceful shutdown. A new copy that starts before the shutdown ends records an overlap."""


def shut_down(*_):
    time.sleep(SHUTDOWN_S)
    sys.exit(0)


def main(directory, name, port):
    identity = {"name": name, "pid": os.getpid(), "token": int(os.environ["ARTEMIS_LOCK_TOKEN"])}
    overlaps = False
    try:
        fcntl.flock(os.open(directory / "witness", os.O_CREAT | os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        overlaps = True
    with (directory / "starts").open("a") as starts:
        starts.write(json.dumps({**identity, "overlaps": overlaps}) + "\n")

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            body = json.dumps(identity).encode()
            self.send_response(200)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    signal.signal(signal.SIGTERM, shut_down)
    HTTPServer(("127.0.0.1", port), Handler).serve_forever()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
