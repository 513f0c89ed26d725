"""wrk never repeats a request whose path has the placeholder ``UNIQUE``."""

from __future__ import annotations

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from benchmarks import wrk

pytestmark = [pytest.mark.repetition, pytest.mark.needs("wrk")]


def test_no_path_repeats_within_or_across_samples(tmp_path: Path) -> None:
    paths: list[str] = []

    class Recorder(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            paths.append(self.path)
            self.wfile.write(b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n")

    workload = wrk.Workload(name="misses", method="GET", path=f"/a?b={wrk.UNIQUE}&c", bodies=[b""], status=404)
    with ThreadingHTTPServer(("127.0.0.1", 0), Recorder) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            for _ in range(2):
                wrk.drive(
                    f"http://127.0.0.1:{server.server_port}", workload, connections=1, seconds=1, scratch=tmp_path
                )
        finally:
            server.shutdown()
            thread.join()
    assert len(set(paths)) == len(paths) > 2
    assert all(path.startswith("/a?b=") and path.endswith("&c") and wrk.UNIQUE not in path for path in paths)
