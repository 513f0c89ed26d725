"""``artemis snapshot`` holds no backup in memory, takes ``-`` as a file, and leaves no temporary file behind."""

from __future__ import annotations

import errno
import json
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from hashlib import blake2b
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import msgspec
import pytest

from artemis import snapshot
from artemis.api.jobs.backups import SUMMARY_HEADER
from artemis.api.programs.cli import tools
from artemis.cluster import backup
from artemis.common import byte_source
from artemis.common.byte_source import ByteSource
from artemis.consensus.storage.disk import FileDisk
from artemis.consensus.storage.snapshot_store import SnapshotStore
from tests.support.backups import LABEL, busy, saved
from tests.support.http import ADMIN, Api
from tests.support.loopback import LoopbackCluster
from tests.support.replica import frozen_bytes

ARTEMIS = str(Path(sys.executable).with_name("artemis"))
MEGABYTE = bytes(1024 * 1024)
REGISTRY = busy().registry
DATA, DIGEST = saved(REGISTRY), backup.digest(REGISTRY)
SUMMARY = {SUMMARY_HEADER: msgspec.json.encode(backup.summarize(LABEL, REGISTRY)).decode()}


@contextmanager
def node(pieces, headers=SUMMARY):
    """A server that responds with ``pieces()`` as the backup. Yields its ``--server`` option."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            for header in headers.items():
                self.send_header(*header)
            self.end_headers()
            with suppress(ConnectionError):
                for piece in pieces():
                    self.wfile.write(piece)

        def log_message(self, *_): ...

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"--server=http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


@pytest.mark.slow
@pytest.mark.parametrize("file", ["large.backup", "-"])
def test_save_takes_under_100_mb_for_a_larger_backup(file, tmp_path):
    def pieces():
        checksum = blake2b(digest_size=16)
        for _ in range(200):
            checksum.update(MEGABYTE)
            yield MEGABYTE
        yield checksum.digest()

    # VmHWM, because ru_maxrss would include the memory of this process before the exec.
    program = "import sys; from artemis.api.programs.cli import tools; code = tools.main(sys.argv[1:]);"
    program += "sys.stderr.write(open('/proc/self/status').read()); sys.exit(code)"
    with node(pieces) as server:
        command = [sys.executable, "-c", program, "snapshot", "save", file, server, "--timeout=1m"]
        done = subprocess.run(
            command, cwd=tmp_path, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, check=True
        )
    assert int(done.stderr.partition("VmHWM:")[2].split()[0]) * 1024 < 100e6
    assert [path.name for path in tmp_path.iterdir()] == ([] if file == "-" else [file])
    (tmp_path / file).unlink(missing_ok=True)


@pytest.mark.slow
def test_a_killed_save_leaves_nothing_behind(tmp_path):
    sent, killed = threading.Event(), threading.Event()

    def pieces():
        yield from [MEGABYTE] * 64  # more than the socket buffers hold, so the command has written some
        sent.set()
        killed.wait(60)

    with node(pieces) as server:
        with subprocess.Popen([ARTEMIS, "snapshot", "save", tmp_path / "x", server, "--timeout=1m"]) as process:
            assert sent.wait(60)
            process.kill()
        killed.set()
    assert list(tmp_path.iterdir()) == []


def test_a_response_without_the_summary_saves_nothing(tmp_path, capsys):
    with node(lambda: [DATA], {}) as server:
        assert tools.main(["snapshot", "save", str(tmp_path / "backup"), server]) == 3
    assert f"lacks the header {SUMMARY_HEADER}" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_save_reports_what_inspect_does(tmp_path, monkeypatch, capfdbinary):
    monkeypatch.chdir(tmp_path)
    with node(lambda: [DATA]) as server:
        assert tools.main(["snapshot", "save", "./-", server, "--json"]) == 0
        summary = json.loads(capfdbinary.readouterr().out)
        assert tools.main(["snapshot", "inspect", "./-", "--json"]) == 0
        assert json.loads(capfdbinary.readouterr().out) == summary
        Path("-").unlink()
        assert tools.main(["snapshot", "save", "-", server, "--json"]) == 0
    out, err = capfdbinary.readouterr()
    assert (out, json.loads(err)) == (DATA, summary)
    assert list(tmp_path.iterdir()) == []


def test_a_node_sends_the_summary_of_its_backup():
    response = Api(LoopbackCluster("n1")["n1"]).get("/api/snapshot", **ADMIN)
    found = backup.decode(response.content)
    summary = msgspec.json.decode(response.headers[SUMMARY_HEADER], type=backup.Summary)
    assert summary == backup.summarize(found.label, found.registry)


@pytest.mark.slow
def test_a_truncated_backup_fails_over_only_into_a_file(tmp_path, capfdbinary):
    with node(lambda: [DATA[:-1]]) as broken, node(lambda: [DATA]) as whole:
        assert tools.main(["snapshot", "save", str(tmp_path / "x"), broken]) == 3
        assert list(tmp_path.iterdir()) == []
        assert tools.main(["snapshot", "save", str(tmp_path / "x"), broken, whole]) == 0
        assert (tmp_path / "x").read_bytes() == DATA
        capfdbinary.readouterr()
        assert tools.main(["snapshot", "save", "-", broken, whole]) == 3
    out, err = capfdbinary.readouterr()
    assert out == DATA[:-1]
    assert b"the output is incomplete" in err


@pytest.mark.slow
def test_restore_reads_standard_input_and_replaces_data_only_when_told(tmp_path, monkeypatch, capsys):
    data_dir = tmp_path / "data"

    def restore(data, *flags):
        (tmp_path / "input").write_bytes(data)
        with (tmp_path / "input").open() as stdin:
            monkeypatch.setattr(sys, "stdin", stdin)
            code = tools.main(["snapshot", "restore", "-", f"--data-dir={data_dir}", *flags])
        return code, "".join(capsys.readouterr())

    code, text = restore(DATA)
    assert (code, DIGEST in text) == (0, True)
    names = sorted(path.name for path in data_dir.iterdir())
    assert "--replace" in restore(DATA)[1]
    assert "standard input: is damaged" in restore(DATA[:-1], "--replace")[1]
    running = FileDisk(data_dir)
    running.lock()
    assert "in use by another process" in restore(DATA, "--replace")[1]
    running.unlock()
    assert sorted(path.name for path in data_dir.iterdir()) == names

    for previous in ("before-recovery", "before-recovery-2"):
        assert restore(DATA, "--replace")[0] == 0
        assert len(list((data_dir / previous).glob("snapshot-*"))) == 1


@pytest.mark.parametrize("command", [["recover", "--confirm=artemis"], ["snapshot", "restore", "saved", "--replace"]])
def test_a_failed_replacement_puts_the_previous_data_back(command, tmp_path, monkeypatch, capsys):
    def files():
        return {path.name: path.read_bytes() for path in (tmp_path / "data").glob("*-[0-9]*")}

    def full_disk(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.chdir(tmp_path)
    (tmp_path / "saved").write_bytes(DATA)
    assert tools.main(["snapshot", "restore", "saved", "--data-dir=data"]) == 0
    before = files()
    with monkeypatch.context() as patch:
        patch.setattr(SnapshotStore, "create", full_disk)
        assert tools.main([*command, "--data-dir=data"]) == 2
    assert "No space left on device" in capsys.readouterr().err
    # Opening a journal appends to it.
    assert {name: data[: len(before[name])] for name, data in files().items()} == before
    assert tools.main([*command, "--data-dir=data"]) == 0
    assert DIGEST in capsys.readouterr().out
    assert [path.name for path in (tmp_path / "data").glob("before-*")] == ["before-recovery"]


@pytest.mark.parametrize(
    ("stream", "command", "message"),
    [
        ("stdout", ["snapshot", "save"], "standard output is closed"),
        ("stdout", ["debug"], "standard output is closed"),
        ("stdin", ["snapshot", "inspect"], "standard input is closed"),
    ],
)
def test_a_closed_stream_is_named(stream, command, message, monkeypatch, capsys):
    with monkeypatch.context() as patch:
        patch.setattr(sys, stream, None)
        assert tools.main([*command, "-", "--server=127.0.0.1:9"]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("piece_bytes", [1, 7, 100])
def test_a_backup_is_decoded_in_pieces(piece_bytes, monkeypatch):
    monkeypatch.setattr(snapshot, "PIECE_BYTES", piece_bytes)
    monkeypatch.setattr(byte_source, "PIECE_BYTES", piece_bytes)
    registry, lengths = busy(20).registry, []
    data = saved(registry)

    def read_at(offset, length):
        lengths.append(length)
        return data[offset : offset + length]

    assert frozen_bytes(backup.decode(ByteSource(read_at, len(data))).registry) == frozen_bytes(registry)
    assert max(lengths) < len(data) / 2
