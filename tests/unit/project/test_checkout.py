"""The symbolic links in ``artemis/``: ``make`` restores them, and Pyright finds references through them."""

import errno
import json
import os
import shlex
import shutil
import subprocess
import sys
from importlib.metadata import distribution
from unittest.mock import Mock

import pytest

from tests.support.paths import ROOT
from tools import links, pyright_stubs


@pytest.fixture
def checkout(tmp_path):
    """What git checks out with ``core.symlinks=false``, with an environment that is up to date."""
    for folder in ("artemis", "tools", "requirements", ".venv", *links.PACKAGES):
        (tmp_path / folder).mkdir()
    for file in ("Makefile", "tools/links.py", "pyproject.toml", "requirements/run.txt"):
        shutil.copy(ROOT / file, tmp_path / file)
    (tmp_path / ".venv/.runtime").touch()
    for link in (ROOT / "artemis").iterdir():
        if link.is_symlink():
            (tmp_path / "artemis" / link.name).write_text(os.readlink(link))
    return tmp_path


def make(checkout):
    command = ["make", ".venv/.runtime", f"PYTHON={shlex.quote(sys.executable)}"]
    environment = {"PATH": os.environ["PATH"]}  # without the variables of the make that runs this test
    return subprocess.run(command, cwd=checkout, env=environment, capture_output=True, text=True, check=False)


def test_make_restores_the_links(checkout):
    (checkout / "artemis/client").unlink()  # as in an sdist
    assert make(checkout).returncode == 0
    assert {link.resolve() for link in (checkout / "artemis").iterdir()} == {checkout / each for each in links.PACKAGES}


def test_make_stops_at_a_copy_and_keeps_it(checkout):
    copy = checkout / "artemis/api"
    copy.unlink()
    copy.mkdir()
    done = make(checkout)
    assert (done.returncode, copy.is_symlink()) == (2, False)
    assert "artemis/api must be a symbolic link to ../api" in done.stderr


def test_a_file_system_without_links_is_explained(checkout, monkeypatch):
    monkeypatch.setattr(os, "symlink", Mock(side_effect=OSError(errno.EPERM, "Operation not permitted")))
    with pytest.raises(SystemExit, match="Clone to a file system with symbolic links"):
        links.restore(checkout / "artemis/api")
    assert (checkout / "artemis/api").read_text() == "../api"


class LanguageServer:
    """A client of the Language Server Protocol."""

    def __init__(self, process):
        self._process = process

    def send(self, method, params, **fields):
        body = json.dumps({"jsonrpc": "2.0", "method": method, "params": params, **fields}).encode()
        self._process.stdin.write(b"Content-Length: %d\r\n\r\n%b" % (len(body), body))
        self._process.stdin.flush()

    def wait_for(self, condition):
        while True:
            length = int(self._process.stdout.readline().split()[1])
            self._process.stdout.readline()
            message = json.loads(self._process.stdout.read(length))
            if condition(message):
                return message

    def call(self, method, params):
        self.send(method, params, id=method)
        return self.wait_for(lambda message: message.get("id") == method)["result"]


@pytest.fixture(scope="module")
def pyright():
    if not shutil.which("node"):
        pytest.skip("Node.js is not installed")
    pyright_stubs.main()
    # Not the package's command, which asks the package index for a newer version.
    script = distribution("pyright").locate_file("pyright/dist/langserver.index.js")
    with subprocess.Popen(["node", script, "--stdio"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            server = LanguageServer(process)
            folders = [{"uri": ROOT.as_uri(), "name": "artemis"}]
            server.call("initialize", {"processId": os.getpid(), "workspaceFolders": folders, "capabilities": {}})
            server.send("initialized", {})
            server.send("workspace/didChangeConfiguration", {"settings": {}})
            server.wait_for(lambda message: "source files" in message.get("params", {}).get("message", ""))
            yield server
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "name", "users"),
    [
        (
            "api/programs/cli/extras.py",
            "require_unix",
            ["api/programs/cli/commands/run.py", "api/programs/cli/commands/locks.py"],
        ),
        ("client/runtime/blocking.py", "iterate_sync", ["client/sync.py"]),
    ],
)
def test_pyright_finds_references_from_a_real_path(pyright, file, name, users):
    text = (ROOT / file).read_text("utf-8")
    document = {"uri": (ROOT / file).as_uri(), "languageId": "python", "version": 1, "text": text}
    position = {"line": text[: text.index(f"def {name}(")].count("\n"), "character": len("def ")}
    pyright.send("textDocument/didOpen", {"textDocument": document})
    query = {"textDocument": document, "position": position, "context": {"includeDeclaration": True}}
    found = {each["uri"] for each in pyright.call("textDocument/references", query)}
    assert {(ROOT / user).as_uri() for user in users} <= found
