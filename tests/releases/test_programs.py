"""Programs, scripts and configuration files written for the previous release work with this version.

``test_manual_examples.py`` has the command lines of its manual.
"""

import http.server
import json
import re
import shutil
import subprocess
import sysconfig
import threading
import tomllib
from pathlib import Path

import httpx
import pytest

from jepsen_lite.cluster import READY_S, free_ports
from jepsen_lite.waiting import until
from tests.releases import reads
from tests.releases.installation import TIMEOUT_S
from tests.releases.writes import Writer, instance
from tests.support.sample_programs import JAVA_PROPERTIES, TWO_WORKERS

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

PYTHON_PAGES = ("README", "docs/client", "docs/coordination", "docs/key-versions")
"""The pages whose Python snippets need nothing but a node."""
RUN_SNIPPETS = """
import json, sys
sys.path.append(sys.argv[2])  # the application's own libraries, such as requests, which a release does not install
for snippet in json.loads(sys.argv[1]):
    exec(snippet, {"__name__": "__main__"})
    print("---")
"""


@pytest.fixture(scope="module")
def backend():
    """The address of an HTTP server that stands in for the application instances of the manual."""

    class Echo(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(self.path.encode())

        def log_message(self, *arguments):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Echo) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def manual(release, pages, node):
    """Return the text of a release's pages, with the node's URL in place of the example cluster's."""
    paths = [release.source / f"{page}.md" for page in pages]
    text = "\n".join(path.read_text("utf-8") for path in paths)
    return re.sub(r"127\.0\.0\.1:808\d", node.url.removeprefix("http://"), text)


def python_output(release, client, node, backend, cwd):
    text = re.sub(r"10\.0\.0\.\d+:8080", backend, manual(release, PYTHON_PAGES, node))
    # A block that begins with a file name needs its server, such as gunicorn.
    snippets = re.findall(r"^```python\n(?!# \S+\.py\n)(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    assert len(snippets) >= 8
    cwd.mkdir()
    done = client.run("python", "-c", RUN_SNIPPETS, json.dumps(snippets), sysconfig.get_path("purelib"), cwd=cwd)
    # On a busy machine, the node may be slow enough for the client to report an outage and its end.
    errors = [line for line in done.stderr.splitlines() if not line.startswith("the registry ")]
    assert (done.returncode, errors) == (0, [])
    # Revisions and ports differ between runs. The manual prints error texts after "|", and their wording may change.
    return re.sub(r"\d+(\.\d+)?|(?<= \| ).*", "N", done.stdout).split("---\n")


def test_the_python_snippets_of_the_manual_print_the_same(comparison, backend, tmp_path):
    release, old, new = comparison.release, comparison.old, comparison.new
    with old.node(tmp_path / "old", free_ports(2)) as node:
        expected = python_output(release, old, node, backend, tmp_path / "expected")
    for name, client in ("old-client", old), ("new-client", new):
        with new.node(tmp_path / f"node-of-{name}", free_ports(2)) as node:
            assert python_output(release, client, node, backend, tmp_path / name) == expected


REFUSALS = """\
no such check: Refused data-not-found True
no author: InvalidInput - True
minimum: BelowMinimum below-minimum True
same id: InvalidInput - True
other's check: InvalidInput - True
no permission: Refused http-403 True
no such group: 2
no such region: 2
no permission: 4
"""


def test_a_refusal_has_the_same_exception_and_exit_code_with_either_node_and_client(comparison, tmp_path):
    program, installations = Path(__file__).with_name("refusals_program.py"), (comparison.old, comparison.new)
    for number, server in enumerate(installations):
        with server.node(tmp_path / str(number), free_ports(2), "--access=enforce") as node:
            for host, client in enumerate(installations, 1):
                done = client.run("python", "-P", program, f"shop{host}", f"127.9.8.{host}", **node.cli_environment)
                assert (done.stdout, done.returncode) == (REFUSALS, 0), (server.bin, client.bin, done.stderr)


@pytest.mark.repetition(of="releases/test_manual_examples.py::test_the_examples_of_a_page_have_the_same_results")
def test_the_commands_of_the_release_read_from_this_version(comparison, tmp_path):
    shutil.copytree(comparison.data, tmp_path / "n1")
    expected = {command: done.returncode for command, done in comparison.before.commands.items()}
    with comparison.new.node(tmp_path, comparison.ports) as node:
        results = reads.run_commands(node, comparison.old)
    assert {command: done.returncode for command, done in results.items()} == expected
    assert not [done.stderr for done in results.values() if "Traceback" in done.stderr]


@pytest.fixture(scope="module")
def node(current, tmp_path_factory):
    with current.node(tmp_path_factory.mktemp("node"), free_ports(2)) as node:
        yield node


def test_an_instance_of_two_workers_outlives_the_second(current, node):
    done = current.run("python", "-c", TWO_WORKERS, node.url)
    assert done.returncode == 0, done.stderr


def test_one_request_may_name_5000_instances(node):
    writer, fleet = Writer(node), [instance("large", str(n)) for n in range(5000)]
    writer.register(*fleet)
    writer.by_key("heartbeat", fleet)
    assert len(writer.listed("large")) == 5000


def member_config(release, directory):
    """Return the release's example for a member, as a cluster of one on this machine, and its HTTP port."""
    http_port, raft_port = free_ports(2)
    secret = directory / "secret"
    secret.touch(0o600)
    secret.write_text("0123456789abcdef0123456789abcdef")
    text = (release.source / "configs" / "member.toml").read_text("utf-8")
    text = re.sub(r"^(peers\.)?n[23] = .*\n", "", text, flags=re.MULTILINE)
    text = text.replace('\nlisten = "10.0.0.1:8080"', f'\nlisten = "0.0.0.0:{http_port}"')
    text = text.replace("10.0.0.1:8080", f"127.0.0.1:{http_port}").replace("10.0.0.1:9080", f"127.0.0.1:{raft_port}")
    text = text.replace("/var/lib/artemis", str(directory / "data")).replace("/etc/artemis/secret", str(secret))
    assert "10.0.0." not in str(tomllib.loads(text))
    (directory / "member.toml").write_text(text)
    return directory / "member.toml", http_port


def is_ready(port):
    try:
        return httpx.get(f"http://127.0.0.1:{port}/readyz", trust_env=False, timeout=READY_S).is_success
    except httpx.TransportError:
        return False


def start_and_stop(installation, log, port, *flags):
    with log.open("w") as output:
        process = subprocess.Popen([installation.bin / "artemis-node", *flags], stdout=output, stderr=output)
    try:
        until(lambda: process.poll() is not None or is_ready(port), "the node is ready")
        assert process.poll() is None, log.read_text()
    finally:
        process.terminate()
        process.wait(TIMEOUT_S)


def test_a_member_starts_with_its_old_configuration_and_data(comparison, tmp_path):
    config, port = member_config(comparison.release, tmp_path)
    start_and_stop(comparison.old, tmp_path / "log", port, f"--config={config}", "--bootstrap")
    start_and_stop(comparison.new, tmp_path / "log", port, f"--config={config}")


def test_the_release_reads_the_directory_of_this_version(comparison, tmp_path):
    done = comparison.new.run("artemis", "tls", "init", tmp_path, "n1=127.0.0.1:8443", "--backup-dir", tmp_path / "b")
    assert done.returncode == 0, done.stderr
    done = comparison.old.run("artemis", "config", "check", "member.toml", cwd=tmp_path / "n1")
    assert done.returncode == 0, done.stderr


def test_convert_config_keeps_its_results(comparison, tmp_path):
    (tmp_path / "java.properties").write_text(JAVA_PROPERTIES)
    settings = []
    for installation, options in (comparison.old, ()), (comparison.new, ("--access", "warn")):
        command = "artemis", "convert-config", "java.properties", "node.toml", "--force", *options
        done = installation.run(*command, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        settings.append(tomllib.loads((tmp_path / "node.toml").read_text()))
    before, now = settings
    assert {name: now.get(name) for name in before} == before
