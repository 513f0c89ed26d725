"""``artemis run`` reports the crashes of real programs, and none of their orderly stops."""

import os
import subprocess
from contextlib import ExitStack
from signal import SIGABRT, SIGHUP, SIGINT, SIGKILL, SIGQUIT, SIGTERM

import pytest

from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.support.ending_programs import Wrapped
from tests.support.wrapped_programs import ARTEMIS, Terminal, pid_in

pytestmark = [pytest.mark.cluster]
MODES = pytest.mark.parametrize("mode", [(), ("--primary",)], ids=["plain", "primary"])


@pytest.fixture
def serving(client, service):
    return lambda: [each.instance_id for each in client.lookup(service).instances if each.status != "starting"]


@pytest.fixture
def run(client, service, serving, tmp_path):
    def start(*options, **fields):
        wrapped = Wrapped(stack, tmp_path, os.environ["ARTEMIS_SERVERS"], service, "--ttl=1m", *options, **fields)
        until(serving, equals=["a"])
        return wrapped

    with ExitStack() as stack:
        yield start


@pytest.fixture
def outcome(client, service):
    """The crash that ``why`` names for the unregistered instance, and whether its service is interrupted."""

    def read():
        (reason,) = client.request("/api/why", query={"service": service, "instance": "a"}).content["reasons"]
        assert reason["code"] == "unregistered"
        query = {"service": service, "interrupted": "true"}
        rows = client.request("/api/lost-services", query=query).content["services"]
        assert (service in artemis("lost", "--interrupted", service).split()) == bool(rows)
        return reason["text"].partition("because it crashed with ")[2].rstrip("."), bool(rows)

    return read


def artemis(*arguments):
    return subprocess.run([ARTEMIS, *arguments], capture_output=True, text=True, check=False).stdout


@pytest.mark.ci_sample(3)
@pytest.mark.sample(1)
@MODES
@pytest.mark.parametrize("number", [SIGABRT, SIGKILL, SIGTERM, SIGHUP], ids=lambda number: number.name)
def test_a_fatal_signal_for_the_program_alone_is_a_crash(run, outcome, mode, number):
    wrapped = run(*mode, traits=())
    wrapped.send(number, to="program")
    assert (wrapped.wait(), outcome()) == (128 + number, (f"signal {number.name}", True))


@pytest.mark.ci_sample(1)
@pytest.mark.slow
@MODES
def test_a_failure_after_a_reload_is_a_crash_until_it_is_dismissed(run, outcome, service, mode):
    wrapped = run(*mode)
    wrapped.reload()
    wrapped.exit(143)
    assert (wrapped.wait(), outcome()) == (143, ("exit status 143", True))
    assert "crashed with exit status 143" in artemis("why", service)
    assert "crashed with exit status 143" in artemis("history", service)
    assert artemis("dismiss", "--prefix", service) == f"dismissed the outage of {service}\n"
    assert outcome() == ("exit status 143", False)


@pytest.mark.slow
def test_a_primary_reports_its_crash_before_its_leftovers_have_ended(run, outcome, serving):
    wrapped = run("--primary", "--leftovers=wait", traits=("leftover",))
    wrapped.exit(3)
    until(serving, equals=[])
    assert (wrapped.wrapper.poll(), outcome()) == (None, ("exit status 3", True))


@pytest.mark.ci_sample(2)
@pytest.mark.slow
@MODES
@pytest.mark.parametrize(("status", "options"), [(0, ()), (3, ("--no-crash-report",))])
def test_success_and_the_failure_of_a_job_are_no_crash(run, outcome, mode, status, options):
    wrapped = run(*mode, *options)
    wrapped.exit(status)
    assert (wrapped.wait(), outcome()) == (status, ("", False))


@pytest.mark.ci_sample(4)
@pytest.mark.slow
@MODES
@pytest.mark.parametrize("to", ["group", "wrapper"])
@pytest.mark.parametrize(
    ("number", "traits"), [(SIGINT, ["traps"]), (SIGTERM, ["traps"]), (SIGQUIT, []), (SIGHUP, [])], ids=str
)
def test_a_requested_stop_is_no_crash(run, outcome, mode, to, number, traits):
    wrapped = run(*mode, traits=traits)
    wrapped.send(number, to)
    assert (wrapped.wait(), outcome()) == (128 + number, ("", False))


@pytest.mark.ci_sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("mode", ["--url=worker://127.0.0.1/", "--primary"])
def test_ctrl_c_is_no_crash(client, service, serving, outcome, tmp_path, mode):
    with Terminal(tmp_path) as terminal:
        terminal.type(f"{ARTEMIS} run {service} --instance=a {mode} -- sh -c 'echo $$ >pid; exec sleep 600'\n")
        pid_in(tmp_path / "pid")
        until(serving, equals=["a"])
        terminal.type("\x03")
        terminal.expect("prompt>")
    assert outcome() == ("", False)


@pytest.mark.slow
def test_a_program_that_a_deposed_primary_has_stopped_is_no_crash(run, outcome, service, serving, tmp_path):
    wrapped = run("--primary")
    first_pid = wrapped.pid
    artemis("locks", "--revoke", f"primary/{service}")
    until(lambda: wrapped.pid != first_pid, "the next term")
    until(serving, equals=["a"])
    wrapped.exit(0)
    assert (wrapped.wait(), outcome()) == (0, ("", False))


@pytest.mark.ci_sample(3)
@pytest.mark.slow
@MODES
@pytest.mark.parametrize(("program", "code"), [(["sh", "-c", "exit 3"], 3), (["/no/such/program"], 127)], ids=str)
def test_a_release_that_exits_before_it_listens_interrupts_a_stopped_service(
    client, run, service, serving, mode, program, code
):
    def start_next(*options):
        command = [ARTEMIS, "run", service, f"--port={free_ports(1)[0]}", "--ip=127.0.0.1", *options, "--", *program]
        assert subprocess.run(command, check=False).returncode == code
        return artemis("lost", "--interrupted", service).split().count(service)

    previous = run()
    assert (start_next("--instance=a"), serving()) == (0, ["a"])
    previous.send(SIGTERM)
    previous.wait()
    assert start_next(*mode, "--no-crash-report") == 0
    assert start_next(*mode) == 1
    (outage,) = client.request("/api/outages", query={"service": service}).content["outages"]
    assert not outage["orderly"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["never listens", "never passes"])
def test_a_primary_that_is_not_ready_in_time_resigns(run, service, tmp_path, fault):
    cause = f"--port={free_ports(1)[0]}" if fault == "never listens" else "--check=ttl=1m"
    options = "--primary", "--ttl=1m", "--ip=127.0.0.1", cause, "--start-timeout=2s"
    with ExitStack() as stack:
        slow = Wrapped(stack, tmp_path, os.environ["ARTEMIS_SERVERS"], service, *options, name="slow")
        first_pid = slow.pid
        standby = run("--primary", "--start-timeout=1ms")  # without a port, its program is ready at once
        assert slow.wrapper.poll() is None
        with pytest.raises(ProcessLookupError):
            os.kill(first_pid, 0)
        last_pid = slow.pid
        standby.exit(0)
        until(lambda: slow.pid != last_pid, "the next term")
    assert subprocess.run([ARTEMIS, "run", service, "--start-timeout=1s", "--", "true"], check=False).returncode == 2
