"""``make run``, ``make demo``, the quick start and the tutorial, on free ports and in a temporary directory."""

from __future__ import annotations

import asyncio
import re
import resource
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from artemis.client import ArtemisClient, RetryPolicy
from jepsen_lite.cluster import free_ports
from jepsen_lite.process import ClusterError
from jepsen_lite.waiting import until
from tests.support.paths import ROOT
from tests.support.processes import signal_group_unless_gone
from tools.local_cluster import PortUnavailable
from tools.run import free_first_port
from tools.secure import Applications

pytestmark = pytest.mark.cluster

README = (ROOT / "README.md").read_text("utf-8")
TUTORIAL = (ROOT / "docs/tutorial.md").read_text("utf-8")
SHELL_BLOCK = re.compile(r"^```sh\n(.*?)^```$", re.MULTILINE | re.DOTALL)
PYTHON_BLOCK = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
FENCED_BLOCK = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)
END = "end-of-output"
DEADLINE_S = 60.0
RUN = """
import sys
from pathlib import Path
from tools.run import main
ports = [int(port) for port in sys.argv[2:]]
sys.exit(main(Path(sys.argv[1]), ports[:3], ports[3:]))
"""


class Terminal:
    """A program in the foreground; what it prints is in a file."""

    def __init__(self, path: Path, *command: str) -> None:
        self._path = path
        with path.open("wb") as output:
            self.process = subprocess.Popen(command, cwd=ROOT, stdout=output, stderr=output, stdin=subprocess.DEVNULL)

    @property
    def text(self) -> str:
        return self._path.read_text(encoding="utf-8")

    def wait_for(self, text: str) -> None:
        until(lambda: text in self.text or self.process.poll() is not None, text)
        assert text in self.text, self.text

    def interrupt(self) -> int:
        self.process.send_signal(signal.SIGINT)
        return self.process.wait(DEADLINE_S)


def processes_of(directory: Path) -> list[str]:
    """Command lines of nodes with their data below the directory."""
    listed = subprocess.run(["ps", "-eww", "-o", "args"], capture_output=True, text=True, check=True).stdout
    return [line for line in listed.splitlines() if f"--data-dir {directory}/" in line]


@pytest.fixture(autouse=True)
def _company_shell(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A proxy that refuses every request and does not exempt loopback, and the file limit of macOS."""
    for name in ("http_proxy", "https_proxy", "ALL_PROXY"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{free_ports(1)[0]}")
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Callable[..., Terminal]]:
    opened: list[Terminal] = []

    def open_terminal(*command: str) -> Terminal:
        opened.append(Terminal(tmp_path / f"output-{len(opened)}", sys.executable, *command))
        return opened[-1]

    yield open_terminal
    for each in opened:
        each.process.terminate()
        each.process.wait(DEADLINE_S)


@pytest.mark.slow
def test_run_prints_lines_that_work_and_finds_its_data_again(terminal: Callable[..., Terminal], tmp_path: Path) -> None:
    def paste(line: str) -> str:
        return subprocess.run(line, shell=True, cwd=tmp_path, capture_output=True, text=True, check=True).stdout

    (tmp_path / ".venv").symlink_to(sys.prefix)
    directory = tmp_path / "data"
    run = ("-c", RUN, str(directory), *map(str, free_ports(6)))
    first = terminal(*run)
    first.wait_for("Ctrl-C stops the cluster.")
    status, register, lookup = [line for line in first.text.splitlines() if line.startswith(".venv/bin/artemis ")]
    assert "3 of 3 members are ready" in paste(status)
    assert register.split(maxsplit=3)[3] in README, "a reader who also follows the README must not get two instances"
    paste(register)
    assert "orders-1" in paste(lookup)

    second = terminal(*run)
    assert second.process.wait(DEADLINE_S) == 1
    assert re.fullmatch(
        r"make run: port \d+, meant for n1, cannot be used: Address already in use\n.* PORT=\d+\n", second.text
    )

    victim = re.search(r"n2  http://\S+  pid (\d+) ", first.text)
    assert victim is not None
    on_the_same_data = terminal(*run[:3], *map(str, free_ports(6)))
    assert on_the_same_data.process.wait(DEADLINE_S) == 1
    assert "in use by another process" in on_the_same_data.text
    assert "has loaded its data" not in on_the_same_data.text, "lines of an earlier start would hide the cause"
    assert (directory / "n2.pid").read_text() == f"{victim[1]}\n"
    assert len(processes_of(directory)) == 3
    subprocess.run(["kill", "-9", victim[1]], check=True)
    first.wait_for("n2 ended with exit code -9; 2 left, the cluster goes on.")
    assert first.interrupt() == 0
    assert "stopped: n1 exit 0, n3 exit 0" in first.text
    assert processes_of(directory) == []

    # As the error advises: make run PORT=…
    again = terminal(*run[:3], *map(str, free_ports(6)))
    again.wait_for("Ctrl-C stops the cluster.")
    assert "with the data found in" in again.text
    (lookup,) = [line for line in again.text.splitlines() if line.endswith("instances orders")]
    assert "orders-1" in paste(lookup)
    assert again.interrupt() == 0


@pytest.mark.parametrize("busy", [6081, 6082, 6083, 7081, 7082, 7083])
def test_run_suggests_a_port_only_if_all_six_are_free(monkeypatch: pytest.MonkeyPatch, busy: int) -> None:
    # No real listener: consecutive ports belong to other workers.
    def check(http_ports, raft_ports):
        if busy in (*http_ports, *raft_ports):
            raise PortUnavailable(busy)

    monkeypatch.setattr("tools.run.checked_addresses", check)
    assert free_first_port([6081, 6084]) == 6084
    assert free_first_port([6081]) is None


@pytest.mark.repetition(
    of="cluster/regions/test_failover.py::test_callers_move_to_the_other_region_when_checks_fail_or_instances_are_pulled_out_and_move_back"
)
@pytest.mark.slow
def test_run_regions_prints_lines_that_end_in_a_failover(terminal: Callable[..., Terminal], tmp_path: Path) -> None:
    ports = {name: (free_ports(3), free_ports(3)) for name in ("eu", "us")}
    code = f"import pathlib, sys, tools.run_regions as run; sys.exit(run.main(pathlib.Path(sys.argv[1]), {ports}))"
    running = terminal("-c", code, str(tmp_path / "data"))
    running.wait_for("Ctrl-C stops both regions.")
    *lines, last = [line.split()[1:] for line in running.text.splitlines() if line.startswith(".venv/bin/artemis ")]
    artemis = Path(sys.executable).with_name("artemis")
    for arguments in lines:
        # Lines that name the import need the first copy, which a person cannot outrun.
        until(
            lambda arguments=arguments: subprocess.run([artemis, *arguments], check=False).returncode == 0, "it works"
        )
    until(lambda: "eu-1@eu" in subprocess.check_output([artemis, *last], text=True), "orders has failed over")
    assert running.interrupt() == 0
    assert processes_of(tmp_path / "data") == []


@pytest.mark.slow
def test_the_demo_ends_by_itself_and_succeeds(terminal: Callable[..., Terminal]) -> None:
    demo = terminal("-m", "tools.demo")
    assert demo.process.wait(2 * DEADLINE_S) == 0, demo.text
    assert "WRONG" not in demo.text
    assert demo.text.rstrip().endswith("The story went as promised.")


@pytest.mark.slow
def test_an_interrupted_demo_fails_and_leaves_no_process_and_no_file(terminal: Callable[..., Terminal]) -> None:
    demo = terminal("-m", "tools.demo")
    demo.wait_for("n1 is ready")
    started = re.search(r"Start three nodes in (\S+)", demo.text)
    assert started is not None
    directory = Path(started[1])
    # The story goes on meanwhile and may be between killing the leader and starting it again.
    assert len(processes_of(directory)) >= 2
    assert demo.interrupt() != 0
    assert processes_of(directory) == []
    assert not directory.exists()


def readme_steps() -> list[tuple[str, str]]:
    """Each shell command of the README with the output shown below it."""
    shown = [line[4:] for line in FENCED_BLOCK.sub("", README).splitlines() if line.startswith("    ")]
    steps = [part.partition("\n") for part in "\n".join(shown).removeprefix("$ ").split("\n$ ")]
    return [(command, output) for command, _, output in steps]


class Reader:
    """A reader of the manual, with ``make run`` in one terminal and a shell in the other. All ports are free ones."""

    def __init__(self, terminal: Callable[..., Terminal], directory: Path) -> None:
        self._terminal, self._directory = terminal, directory
        self._ports = free_ports(8)
        (directory / ".venv").symlink_to(sys.prefix)

    def make_run(self) -> Terminal:
        cluster = self._terminal("-c", RUN, str(self._directory / ".artemis/cluster"), *map(str, self._ports[:6]))
        cluster.wait_for("Ctrl-C stops the cluster.")
        return cluster

    def localize(self, text: str) -> str:
        """Replace the manual's node addresses."""
        for number, port in enumerate(self._ports[:3], start=8081):
            text = text.replace(f"127.0.0.1:{number}", f"127.0.0.1:{port}")
        return text

    def paste(self, script: str) -> str:
        """Run ``script`` in a new shell until a command fails, and return its standard output."""
        output, errors = self._directory / "stdout", self._directory / "stderr"
        with output.open("wb") as stdout, errors.open("wb") as stderr:
            shell = subprocess.Popen(
                ["bash", "-ec", self.localize(script)],
                cwd=self._directory,
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                start_new_session=True,
            )
        try:
            assert shell.wait(2 * DEADLINE_S) == 0, output.read_text() + errors.read_text()
        finally:
            signal_group_unless_gone(shell.pid)
            shell.wait()
        return output.read_text()

    def follow_the_quick_start(self) -> None:
        (start, started), *steps = readme_steps()
        (example,) = PYTHON_BLOCK.findall(README)
        cluster = self.make_run()
        assert start == "make run"
        assert started in cluster.text.replace(f"{self._directory}/", "")

        script = "".join(f"{command}\necho {END}\n" for command, _ in steps)
        *outputs, printed = self.paste(f"{script}python - <<'EOF'\n{example}EOF\n").split(f"{END}\n")
        # A script can list the instance before the lease clock has advanced, which a person cannot.
        outputs = [re.sub(r"(?m) 1d$", " 23h", output).strip() for output in outputs]
        assert outputs == [shown for _, shown in steps]
        assert printed == "['http://127.0.0.1:9000/', 'http://127.0.0.1:9001/']\n"
        cluster.wait_for("n2 ended with exit code -9")
        assert cluster.interrupt() == 0

    def follow_the_tutorial(self) -> None:
        first, second = sorted(map(str, self._ports[6:]))
        page = re.sub(r"900[12]", lambda port: first if port[0] == "9001" else second, TUTORIAL)
        (program,) = PYTHON_BLOCK.findall(page)
        (self._directory / "call.py").write_text(program)
        self.make_run()

        printed = self.paste("".join(SHELL_BLOCK.findall(page)))
        assert "healthy: 3 of 3 members are ready" in printed
        listed = re.findall(r"(?m)^(\S+) +http://\S+ +- +(\S+)", printed)
        assert listed == [(f"web-{first}", "up"), (f"web-{second}", "up")]
        both = [f"http://127.0.0.1:{first}/", f"http://127.0.0.1:{second}/"]
        assert re.findall(r"(?m)^200\n(.*)$", printed) == [str(both), str(both[1:])]
        assert re.search(r"pulled out by .*: kernel update", printed)
        assert re.search(r"(?m)^50\n?only one of us runs this at a time$", printed)
        assert self.lookup("web") == []

    def lookup(self, service_id: str) -> list[str]:
        with ArtemisClient([self.localize("127.0.0.1:8081")]) as client:
            return [each.instance_id for each in client.lookup(service_id).instances]


needs_curl = pytest.mark.needs("curl")


@needs_curl
@pytest.mark.slow
def test_the_tutorial_runs_after_the_quick_start(terminal: Callable[..., Terminal], tmp_path: Path) -> None:
    reader = Reader(terminal, tmp_path)
    reader.follow_the_quick_start()
    reader.follow_the_tutorial()
    assert reader.lookup("orders") == ["orders-1"], "the tutorial ran on the data of the quick start"


def test_secure_test_ends_when_an_application_cannot_register() -> None:
    starting = Applications(1).start([f"http://127.0.0.1:{free_ports(1)[0]}"], policy=RetryPolicy(budget_s=0.1))
    with pytest.raises(ClusterError, match="application 0 did not start"):
        asyncio.run(asyncio.wait_for(starting, DEADLINE_S))
