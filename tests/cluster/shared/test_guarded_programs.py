"""No process of a program under ``artemis lock`` or ``artemis run --primary`` works outside its lock."""

import gzip
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from artemis.client import ArtemisClient, Instance
from jepsen_lite.cluster import HOST, Cluster, free_ports, node_command
from jepsen_lite.proxy import Proxies
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support.processes import is_running, signal_group_unless_gone, signal_unless_gone
from tests.support.wrapped_programs import ARTEMIS, patched_watchdog, pid_in, with_default_signals

pytestmark = pytest.mark.cluster
slow = pytest.mark.slow

# Only SIGKILL ends it. The loop is bounded, in case a test fails.
STUBBORN = "trap '' TERM; echo $$ > pid; for n in $(seq 3000); do echo $n >> log; sleep 0.1; done"
# Three ways to leave the process group, and to lose the parent.
ESCAPING = 'timeout 300 sh -c \'(setsid sh -c "$0" &); sleep 300\' "$0"; echo done'
CLEANS_UP = "trap 'sleep 0.5; echo clean > result; exit' TERM; echo $$ > pid; sleep 300 & wait"
FAST_CLOCK = (
    "import time, types; from artemis.api.programs.cli.wrapper import leftovers;"
    "leftovers.clock = types.SimpleNamespace(now=lambda: 1000 * time.monotonic())"
)
"""Makes a second count as a quarter of an hour in the wait for leftovers."""
SHORT_HANDOVER = (
    "from artemis.api.programs.cli.wrapper import leftovers as l; l.HANDOVER_TERMINATE_S = 2; l.HANDOVER_KILL_S = 3"
)
DAEMON = "setsid sh -c 'echo $$ > pid; exec sleep 300' & until test -s pid; do sleep 0.02; done"
# Delays a call of the watchdog until the file ``resume`` exists, as a busy machine might.
DELAYED_CALL = """
def delayed(*arguments, call=os.{name}):
    with open("delayed", "w") as file:
        print(os.getpid(), file=file)
    for _ in range(3000):
        if os.path.exists("resume"):
            break
        time.sleep(0.02)
    return call(*arguments)
os.{name} = delayed
"""
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture
def start(tmp_path):
    """Starts ``artemis`` in a session of its own, with its stderr in the file ``errors``."""
    started = []

    def start(*arguments, setup=None, prefix=()):
        program = [ARTEMIS]
        if setup is not None:
            program = [sys.executable, "-c", f"{setup}\nfrom artemis.api.programs.cli import tools; exit(tools.main())"]
        with (tmp_path / "errors").open("a") as errors:
            command = with_default_signals(*prefix, *program, *arguments)
            started.append(
                subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=errors, cwd=tmp_path, start_new_session=True)
            )
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()
    with suppress(FileNotFoundError, ProcessLookupError, ValueError):
        pid = int((tmp_path / "pid").read_text())
        if is_running(pid) and Path(f"/proc/{pid}/cwd").resolve() == tmp_path.resolve():
            signal_unless_gone(pid)


def errors(tmp_path):
    return (tmp_path / "errors").read_text()


def revoke(client, name, **fields):
    client.request("/api/locks/revoke", body={"name": name, **fields})


def is_taken(client, name):
    return bool(client.request("/api/locks", {"name": name}).content["locks"])


def watchdog_of(wrapper):
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            is_child = int(stat.read_text().rpartition(")")[2].split()[1]) == wrapper.pid
            if is_child and b"watchdog.py" in stat.with_name("cmdline").read_bytes():
                return int(stat.parent.name)
    raise AssertionError("there is no watchdog")


# Losing the lock


@slow
@pytest.mark.parametrize(
    "fault",
    ["revoke", "cut", "kill", "pause", "kill the job", "pause the job", "kill the watchdog", "pause the watchdog"],
)
def test_no_descendant_outlives_the_lock(start, cluster, client, service, tmp_path, fault):
    with closing(Proxies([*cluster.ids, "holder"])) as proxies:
        proxies.start({node: address.http_port for node, address in cluster.addresses.items()})
        servers = ",".join(f"{HOST}:{proxies.ports['holder', node]}" for node in cluster.ids)
        wrapper = start("lock", service, "--server", servers, "--ttl", "6s", "--", "sh", "-c", ESCAPING, STUBBORN)
        worker = pid_in(tmp_path / "pid")
        number = signal.SIGKILL if fault.startswith("kill") else signal.SIGSTOP
        if fault == "cut":
            proxies.isolate("holder")
        elif fault in ("kill", "pause"):
            os.kill(wrapper.pid, number)
        elif fault.endswith("job"):
            os.killpg(wrapper.pid, number)
        elif fault.endswith("watchdog"):
            os.kill(watchdog_of(wrapper), number)
        if fault in ("revoke", "pause the watchdog"):
            revoke(client, service)
        with client.lock(service, timeout_s=60):
            assert not is_running(worker)
        proxies.heal()
        signal_group_unless_gone(wrapper.pid, signal.SIGCONT)
        assert wrapper.wait(60) == (-signal.SIGKILL if fault in ("kill", "kill the job") else 75), errors(tmp_path)


@slow
@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL], ids=["pause", "kill"])
def test_a_signal_for_the_job_spares_a_watchdog_that_has_just_started_the_program(
    start, client, service, tmp_path, number
):
    setup = patched_watchdog(DELAYED_CALL.format(name="setsid"))
    wrapper = start("lock", service, "--ttl", "6s", "--", "sh", "-c", 'sh -c "$0"; true', STUBBORN, setup=setup)
    worker = pid_in(tmp_path / "pid")
    pid_in(tmp_path / "delayed")
    os.killpg(wrapper.pid, number)
    (tmp_path / "resume").touch()
    try:
        with client.lock(service, timeout_s=60):
            assert not is_running(worker)
    finally:
        signal_group_unless_gone(wrapper.pid, signal.SIGCONT)
    assert wrapper.wait(60) == (75 if number == signal.SIGSTOP else -number), errors(tmp_path)


@slow
def test_a_job_that_is_paused_until_its_lock_expires_does_not_start_the_program(start, client, service, tmp_path):
    # The file shows the attempt itself: a program that is killed at once might leave no trace.
    setup = patched_watchdog(DELAYED_CALL.format(name="fork") + "Watchdog._prepare = lambda _: open('started', 'w')")
    wrapper = start("lock", service, "--ttl", "6s", "--", "true", setup=setup)
    pid_in(tmp_path / "delayed")
    os.killpg(wrapper.pid, signal.SIGSTOP)
    (tmp_path / "resume").touch()
    with client.lock(service, timeout_s=60):
        os.kill(watchdog_of(wrapper), signal.SIGCONT)  # first, because the wrapper would kill it
        until(lambda: not is_running(pid_in(tmp_path / "delayed")), "the watchdog exits")
        os.killpg(wrapper.pid, signal.SIGCONT)
        assert wrapper.wait(60) == 75, errors(tmp_path)
    assert not (tmp_path / "started").exists()


@slow
def test_no_descendant_of_a_primary_serves_beside_its_successor(start, client, service, tmp_path):
    options = "--url", "http://127.0.0.1/", "--primary", "--ttl", "6s"
    wrapper = start("run", service, *options, "--", "sh", "-c", ESCAPING, STUBBORN)
    worker = pid_in(tmp_path / "pid")
    successor = client.campaign(client.register(Instance(service_id=service, instance_id="b", url="http://b.test/")))
    until(lambda: client.request("/api/primaries", {"service_id": service}).content["primaries"][0]["candidates"])
    client.request("/api/primaries/move", body={"service_id": service})
    until(lambda: successor.is_primary)
    assert not is_running(worker)
    wrapper.terminate()
    assert wrapper.wait(60) == 128 + signal.SIGTERM


@pytest.mark.parametrize("fault", ["revoke", pytest.param("terminate", marks=slow), pytest.param("kill", marks=slow)])
def test_a_worker_below_a_shell_gets_sigterm_and_time_to_clean_up(start, client, service, tmp_path, fault):
    wrapper = start("lock", service, "--ttl", "2m", "--", "sh", "-c", 'sh -c "$0"; echo done > result', CLEANS_UP)
    worker = pid_in(tmp_path / "pid")
    if fault == "revoke":
        revoke(client, service)
    else:
        getattr(wrapper, fault)()
    assert wrapper.wait(60) == {"revoke": 75, "terminate": 128 + signal.SIGTERM, "kill": -signal.SIGKILL}[fault]
    if fault == "kill":
        until(lambda: not is_running(worker))
    assert (tmp_path / "result").read_text() == "clean\n"


@slow
@needs_root
def test_a_process_that_cannot_be_signalled_is_reported_and_does_not_block(start, client, service, tmp_path):
    as_nobody = "sh", "-c", "echo $$ > pid; exec setpriv --reuid=65534 sleep 300"
    wrapper = start("lock", service, "--ttl", "6s", "--", *as_nobody, prefix=("setpriv", "--bounding-set=-kill"))
    worker = pid_in(tmp_path / "pid")
    until(lambda: Path(f"/proc/{worker}/comm").read_text() == "sleep\n")
    revoke(client, service)
    assert wrapper.wait(60) == 75
    assert f"cannot stop sleep (pid {worker})" in errors(tmp_path)


@slow
def test_without_a_subreaper_the_group_and_the_visible_tree_are_ended(start, client, service, tmp_path):
    setup = patched_watchdog("has_proc = lambda: False")
    script = '(sleep 300 & echo $! > orphan); timeout 300 sh -c "$0"; echo done'
    wrapper = start("lock", service, "--ttl", "10s", "--", "sh", "-c", script, STUBBORN, setup=setup)
    workers = pid_in(tmp_path / "pid"), pid_in(tmp_path / "orphan")
    revoke(client, service)
    assert wrapper.wait(60) == 75
    assert not any(map(is_running, workers))


@slow
@needs_root
def test_without_a_list_of_processes_the_group_is_ended(start, client, service, tmp_path):
    # ``/proc`` stays that of the outer namespace. Its first process has to outlive the command, or all would be killed.
    namespace = "unshare", "--pid", "--fork", "--kill-child", "sh", "-c", '"$@"; echo $? > code; sleep 300', "sh"
    worker = "trap '' TERM; exec flock alive sh -c 'echo 0 > started; sleep 300'"
    start("lock", service, "--ttl", "6s", "--", "sh", "-c", 'sh -c "$0"; true', worker, prefix=namespace)
    pid_in(tmp_path / "started")
    revoke(client, service)
    assert pid_in(tmp_path / "code") == 75
    assert subprocess.run(["flock", "--nonblock", tmp_path / "alive", "true"]).returncode == 0


@slow
def test_a_chain_of_short_lived_processes_is_ended_on_a_machine_with_many_processes(start, client, service, tmp_path):
    (tmp_path / "chain").write_text("trap '' TERM; echo $1 >> log; [ $1 = 0 ] || sh chain $(($1 - 1)) &")
    with ExitStack() as stack:
        for _ in range(400):
            bystander = stack.enter_context(subprocess.Popen(["sleep", "300"]))
            stack.callback(bystander.kill)
        wrapper = start("lock", service, "--ttl", "1m", "--", "sh", "-c", "sh chain 50000; sleep 300")
        until((tmp_path / "log").exists)
        revoke(client, service, force=True)
        assert wrapper.wait(60) == 75
    log = (tmp_path / "log").read_text()
    with client.lock(service):  # meanwhile, a living chain would write
        pass
    assert ((tmp_path / "log").read_text() == log, log.endswith("\n0\n")) == (True, False)


# Processes that the program leaves behind


@pytest.mark.slow
@pytest.mark.parametrize("command", ["lock", pytest.param("run", marks=slow)])
def test_output_through_a_process_substitution_is_whole_before_the_lock_is_free(
    start, client, service, tmp_path, command
):
    os.mkfifo(tmp_path / "gate")
    script = "exec > >(read < gate; gzip > out.gz); echo $$ > pid; seq 1000"
    options = ("--url", "http://127.0.0.1/", "--primary") if command == "run" else ()
    wrapper = start(command, service, *options, "--", "bash", "-c", script)
    shell = pid_in(tmp_path / "pid")
    until(lambda: "is held for bash (pid" in errors(tmp_path))
    assert (is_running(shell), is_taken(client, f"primary/{service}" if options else service)) == (False, True)
    (tmp_path / "gate").write_text("\n")
    assert wrapper.wait(60) == 0
    assert gzip.decompress((tmp_path / "out.gz").read_bytes()).split()[-1] == b"1000"


@slow
@pytest.mark.parametrize(("event", "exit_code"), [("terminate", 143), ("revoke", 75)])
def test_a_child_that_stays_is_stopped(start, client, service, tmp_path, event, exit_code):
    wrapper = start("lock", service, "--", "sh", "-c", "sleep 300 & echo $! > pid; exit 3")
    child = pid_in(tmp_path / "pid")
    until(lambda: f"sleep (pid {child})" in errors(tmp_path))
    if event == "terminate":
        wrapper.terminate()
    else:
        revoke(client, service)
    assert (wrapper.wait(60), is_running(child), is_taken(client, service)) == (exit_code, False, False)
    assert ("stopping what the program has left behind" in errors(tmp_path)) == (event != "revoke")


@pytest.mark.ci_sample(1)
@slow
@pytest.mark.parametrize("exit_code", [0, 3])
def test_an_idle_child_keeps_the_lock_until_it_ends(start, client, service, tmp_path, exit_code):
    os.mkfifo(tmp_path / "gate")
    script = f"(read x < gate; echo whole > result) & exit {exit_code}"
    wrapper = start("lock", service, "--", "sh", "-c", script, setup=FAST_CLOCK)
    until(lambda: errors(tmp_path).count("is held for") >= 5)  # one for each minute
    assert is_taken(client, service)
    (tmp_path / "gate").write_text("\n")
    assert (wrapper.wait(60), (tmp_path / "result").read_text()) == (exit_code, "whole\n")


@slow
@pytest.mark.parametrize("closes_descriptors", [True, False])
def test_a_daemon_outlives_a_program_that_ends_by_itself(start, client, service, tmp_path, closes_descriptors):
    launcher = (
        "import subprocess;"
        f"p = subprocess.Popen(['sleep', '300'], start_new_session=True, close_fds={closes_descriptors});"
        "open('pid', 'w').write(f'{p.pid}\\n')"
    )
    assert start("lock", service, "--", sys.executable, "-c", launcher).wait(60) == 0
    assert (is_running(pid_in(tmp_path / "pid")), is_taken(client, service)) == (True, False)
    assert "daemons go on without the lock" in errors(tmp_path)
    assert "is held for" not in errors(tmp_path)


@pytest.mark.ci_sample(4)
@slow
@pytest.mark.parametrize("event", ["terminate", "kill", "revoke", "kill the watchdog"])
@pytest.mark.parametrize("has_exited", [True, False], ids=["after the exit", "before the exit"])
def test_a_daemon_is_spared_exactly_if_the_program_has_exited(start, client, service, tmp_path, event, has_exited):
    script = f"{DAEMON}; sleep 300 & echo $! > job" + ("" if has_exited else "; wait")
    setup = "from artemis.api.programs.cli.wrapper import leftovers; leftovers.SETTLE_S = 0"
    wrapper = start("lock", service, "--", "sh", "-c", script, setup=setup)
    job = pid_in(tmp_path / "job")
    watchdog = watchdog_of(wrapper)
    if has_exited:
        until(lambda: "is held for" in errors(tmp_path))
    if event == "revoke":
        revoke(client, service)
    elif event == "kill the watchdog":
        os.kill(watchdog, signal.SIGKILL)
    else:
        getattr(wrapper, event)()
    wrapper.wait(60)
    until(lambda: not is_running(watchdog))
    assert (is_running(job), is_running(pid_in(tmp_path / "pid"))) == (False, has_exited)


@slow
def test_the_lock_covers_the_work_in_another_session_of_a_program_that_was_killed(start, client, service, tmp_path):
    script = 'setsid --wait sh -c "kill -KILL $$; sleep 1; touch result"; true'
    assert (start("lock", service, "--", "sh", "-c", script).wait(60), (tmp_path / "result").exists()) == (137, True)


@slow
def test_a_daemon_does_not_end_the_wait_for_a_chain_of_short_lived_processes(start, client, service, tmp_path):
    (tmp_path / "chain").write_text("echo $1 > log; [ $1 = 0 ] || sh chain $(($1 - 1)) &")
    assert start("lock", service, "--", "sh", "-c", f"{DAEMON}; sh chain 1000").wait(120) == 0
    assert (tmp_path / "log").read_text() == "0\n"


@pytest.mark.ci_sample(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "policy", "survivors"),
    [
        ("lock", "stop", ["pid"]),
        ("lock", "leave", ["job", "pid"]),
        ("run --primary", "stop", []),
        ("run --primary", "leave", ["job", "pid"]),
    ],
)
def test_the_user_decides_about_leftovers(start, client, service, tmp_path, command, policy, survivors):
    script = f"{DAEMON}; sleep 300 & echo $! > job; exit 3"
    assert start(*command.split(), service, "--leftovers", policy, "--", "sh", "-c", script).wait(50) == 3
    running = [name for name in ("job", "pid") if is_running(pid_in(tmp_path / name))]
    if "job" in running:
        signal_unless_gone(pid_in(tmp_path / "job"))
    assert running == survivors
    assert not is_taken(client, service)
    assert not is_taken(client, f"primary/{service}")


@pytest.mark.ci_sample(1)
@slow
@pytest.mark.parametrize("command", ["lock", "run --primary"])
def test_an_explicit_wait_covers_idle_leftovers_of_a_failed_program(start, client, service, tmp_path, command):
    setup = "from artemis.api.programs.cli.wrapper import leftovers; leftovers.SETTLE_S = 0.1"
    script = "(sleep 1; echo whole > result) & exit 3"
    assert start(*command.split(), service, "--leftovers", "wait", "--", "sh", "-c", script, setup=setup).wait(60) == 3
    assert (tmp_path / "result").read_text() == "whole\n"


@slow
@pytest.mark.parametrize("options", [(), ("--leftovers", "wait")], ids=["default", "wait"])
def test_a_primary_hands_over_in_a_fixed_time_whatever_it_leaves_behind(start, client, service, tmp_path, options):
    program = "sh", "-c", 'sh -c "$0" &', STUBBORN
    wrapper = start("run", service, "--primary", "--ttl", "5m", *options, "--", *program, setup=SHORT_HANDOVER)
    worker = pid_in(tmp_path / "pid")
    successor = client.campaign(client.register(Instance(service_id=service, instance_id="b", url="http://b.test/")))
    until(lambda: successor.is_primary)
    assert (is_running(worker), wrapper.wait(60)) == (False, 0)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["finish", "revoke"])
def test_a_primary_is_unlisted_and_keeps_its_lock_while_leftovers_finish(start, client, service, tmp_path, end):
    def listed():
        return [each["status"] for each in client.request("/api/instances", {"service": service}).content["instances"]]

    for name in "exit", "gate":
        os.mkfifo(tmp_path / name)
    wrapper = start("run", service, "--primary", "--", "sh", "-c", "(read x < gate; touch result) & read x < exit")
    until(lambda: listed() == ["up"])
    (tmp_path / "exit").write_text("\n")
    until(lambda: listed() == [])
    (lock,) = client.request("/api/locks", {"name": f"primary/{service}"}).content["locks"]
    assert [each["state"] for each in lock["holders"]] == ["held"]
    if end == "finish":
        (tmp_path / "gate").write_text("\n")
    else:
        revoke(client, f"primary/{service}")
    assert (wrapper.wait(60), (tmp_path / "result").exists()) == (0, end == "finish")


@slow
@pytest.mark.parametrize(("end", "exit_code"), [("finish", 3), ("terminate", 143), ("revoke", 75)])
def test_wait_all_holds_the_lock_for_a_daemon(start, client, service, tmp_path, end, exit_code):
    wrapper = start("lock", service, "--leftovers", "wait-all", "--", "sh", "-c", f"{DAEMON}; exit 3", setup=FAST_CLOCK)
    daemon = pid_in(tmp_path / "pid")
    until(lambda: "is held for sleep" in errors(tmp_path))
    assert (is_taken(client, service), is_running(daemon)) == (True, True)
    if end == "revoke":
        revoke(client, service)
    else:
        os.kill(daemon if end == "finish" else wrapper.pid, signal.SIGTERM)
    assert (wrapper.wait(60), is_running(daemon), is_taken(client, service)) == (exit_code, False, False)


@pytest.mark.ci_sample(2)
@slow
@pytest.mark.parametrize("end", ["finish", "terminate", "revoke"])
@pytest.mark.parametrize("detach", ["", "setsid"])
def test_with_wait_all_a_primary_serves_for_as_long_as_its_worker(start, client, service, tmp_path, end, detach):
    def listed():
        return [each["status"] for each in client.request("/api/instances", {"service": service}).content["instances"]]

    (port,) = free_ports(1)
    # It opens its port only after the script has exited.
    worker = f"echo $$ > pid; while test -e /proc/$0; do sleep 0.02; done; exec $1 -m http.server -b {HOST} {port}"
    script = "sh", "-c", f'{detach} sh -c "$0" $$ "$1" &', worker, sys.executable
    options = "--primary", "--leftovers", "wait-all", "--ip", HOST, "--port", port
    wrapper = start("run", service, *options, "--", *script, setup=SHORT_HANDOVER)
    first = pid_in(tmp_path / "pid")
    until(listed, equals=["up"])
    with pytest.raises(subprocess.TimeoutExpired):
        wrapper.wait(4)  # longer than the handover
    assert (listed(), is_running(first)) == (["up"], True)
    if end == "revoke":  # it competes again, like a primary whose program runs
        revoke(client, f"primary/{service}")
        until(lambda: pid_in(tmp_path / "pid") != first and listed() == ["up"])
        assert not is_running(first)
    last = pid_in(tmp_path / "pid")
    os.kill(last if end == "finish" else wrapper.pid, signal.SIGTERM)
    assert (wrapper.wait(60), is_running(last)) == (0 if end == "finish" else 143, False)
    until(listed, equals=[])


@slow
def test_a_primary_does_not_wait_for_a_daemon_that_has_closed_its_descriptors(start, client, service, tmp_path):
    launcher = (
        "import subprocess as s; print(s.Popen(['sleep', '300'], start_new_session=True).pid, file=open('pid', 'w'))"
    )
    assert start("run", service, "--primary", "--", sys.executable, "-c", launcher).wait(60) == 0
    assert (is_running(pid_in(tmp_path / "pid")), "is held for" in errors(tmp_path)) == (False, False)


@slow
def test_a_primary_that_crashes_leaves_nothing_behind(start, client, service, tmp_path):
    script = "setsid sleep 300 & echo $! > pid; exit 3"
    wrapper = start("run", service, "--url", "http://127.0.0.1/", "--primary", "--", "sh", "-c", script)
    assert (wrapper.wait(60), is_running(pid_in(tmp_path / "pid"))) == (3, False)


# The wrapper's surroundings


@pytest.mark.ci_sample(2)
@slow
@pytest.mark.parametrize("command", ["lock", "run --primary"])
@pytest.mark.parametrize("helper", ["watchdog.py", "witness.py"])
def test_a_program_does_not_start_without_its_helpers(start, client, service, tmp_path, command, helper):
    setup = (
        f"from artemis.api.programs.cli.wrapper import helpers; helpers.SOURCES[{helper!r}] = b'raise SystemExit(1)'"
    )
    assert start(*command.split(), service, "--", "touch", "started", setup=setup).wait(60) == 126
    assert (f"{helper} failed" in errors(tmp_path), (tmp_path / "started").exists()) == (True, False)
    assert not is_taken(client, service)
    assert not is_taken(client, f"primary/{service}")


@pytest.mark.ci_sample(1)
@slow
@pytest.mark.parametrize("command", ["lock", "run --primary"])
def test_a_waiting_wrapper_no_longer_needs_its_installation(start, client, service, tmp_path, command):
    # From the moment that the file ``removed`` exists, record each use of the package or its environment.
    setup = """
import os, sys, artemis
installed = sys.prefix, os.path.dirname(artemis.__file__)
def audit(event, arguments):
    if event == "import":
        is_used = arguments[0].partition(".")[0] not in sys.stdlib_module_names
    else:
        path = str(arguments[0]) if event in ("open", "subprocess.Popen") else ""
        is_used = path.startswith(installed) and not path.endswith(".pyc")
    if is_used and os.path.exists("removed"):
        os.write(2, f"uses the installation: {arguments[0]}\\n".encode())
sys.addaudithook(audit)
"""
    if command == "lock":
        rival = client.lock(service)
        rival.acquire()
    else:
        campaign = client.campaign(client.register(Instance(service_id=service, instance_id="b", url="http://b.test/")))
        until(lambda: campaign.is_primary)
        rival = campaign.lock
    wrapper = start(*command.split(), service, "--", "sh", "-c", "sleep 0.5 & exit 0", setup=setup)
    until(lambda: client.request("/api/locks", {"name": rival.name}).content["locks"][0]["waiters"])
    (tmp_path / "removed").touch()
    rival.release()
    assert wrapper.wait(60) == 0
    assert "uses the installation" not in errors(tmp_path)


@pytest.mark.ci_sample(3)
@slow
@needs_root
@pytest.mark.parametrize("proc", [("--mount-proc",), ()], ids=["own proc", "foreign proc"])
@pytest.mark.parametrize("command", ["lock", "run --primary", "run --url http://127.0.0.1/"])
def test_as_pid_1_the_wrapper_reaps_orphans_and_exits(start, client, service, tmp_path, command, proc):
    # ``kill -0`` succeeds for a zombie. The last job becomes one only after the program has exited.
    script = "orphan=$(sleep 0.1 & echo $!); while kill -0 $orphan; do sleep 0.05; done; (sleep 0.3; touch result) &"
    namespace = "unshare", "--pid", "--fork", "--kill-child", *proc
    assert start(*command.split(), service, "--", "sh", "-c", script, prefix=namespace).wait(50) == 0, errors(tmp_path)
    assert (tmp_path / "result").exists() or "--url" in command


@pytest.mark.ci_sample(1)
@slow
@needs_root
@pytest.mark.parametrize("launcher", ["env", "timeout 300"])
def test_as_pid_1_without_its_proc_a_deposed_primary_stops_and_competes_again(
    start, client, service, tmp_path, launcher
):
    script = "flock --nonblock alive sh -c 'echo term >> log; sleep 300'; echo overlap >> log"
    namespace = "unshare", "--pid", "--fork", "--kill-child"
    start("run", service, "--primary", "--ttl", "5m", "--", *launcher.split(), "sh", "-c", script, prefix=namespace)
    until(lambda: (tmp_path / "log").exists() and (tmp_path / "log").read_text())
    revoke(client, f"primary/{service}")
    until(lambda: (tmp_path / "log").read_text() == "term\nterm\n")


# Waiting for the cluster


@slow
def test_lock_waits_for_a_leader(start, cluster, client, service, tmp_path):
    cluster.kill("n2", "n3")
    waiters = [start("lock", service, "--timeout", "1s", *wait, "--", "true") for wait in (("--wait", "10m"), ())]
    # By the time this third command gives up, the two waiters have also had several failed attempts.
    assert start("lock", service, "--timeout", "1s", "--wait", "5s", "--", "true").wait(60) in (3, 5)
    assert [each.poll() for each in waiters] == [None, None]
    cluster.heal()
    assert [each.wait(60) for each in waiters] == [0, 0]


@pytest.mark.slow
def test_lock_does_not_wait_for_ever_at_a_wrong_address(start):
    wrapper = start("lock", "job", "--timeout", "0.2s", "--server", f"{HOST}:{free_ports(1)[0]}", "--", "true")
    assert wrapper.wait(60) == 3


@slow
def test_lock_and_run_wait_at_a_full_session_quota(start, tmp_path):
    with checked(Cluster(tmp_path / "cluster", size=1, arguments=("--quota-sessions=1",))) as cluster:
        server = "--server", cluster.addresses["n1"].url
        with ArtemisClient([server[1]]) as client, client.session(ttl_ms=600_000):
            lock = start("lock", "job", *server, "--", "true")
            run = start("run", "orders", *server, "--url", "http://127.0.0.1/", "--primary", "--", "true")
            until(lambda: errors(tmp_path).count("quota_sessions") >= 2)
            assert start("lock", "job", *server, "--wait", "2s", "--", "true").wait(60) == 1
        assert (lock.wait(60), run.wait(60)) == (0, 0)


# Restoring a backup


@pytest.mark.ci_sample(1)
@slow
@pytest.mark.parametrize("is_revoked", [False, True], ids=["held", "revoked"])
def test_a_holder_that_reaches_a_restored_cluster_stops_before_its_successor_starts(start, tmp_path, is_revoked):
    with checked(Cluster(tmp_path / "cluster", size=1)) as cluster:
        url = cluster.addresses["n1"].url
        token = "--token-file", cluster.data_dir("n1") / "admin-token"
        assert start("snapshot", "save", "backup", "--server", url, *token).wait(60) == 0, errors(tmp_path)
        wrapper = start("lock", "job", "--server", url, "--ttl", "5m", "--", "sh", "-c", STUBBORN)
        worker = pid_in(tmp_path / "pid")
        if is_revoked:
            assert start("locks", "job", "--revoke", "--server", url).wait(60) == 0, errors(tmp_path)
        cluster.kill("n1")
        flags = cluster.command_of("n1")[len(node_command()) :]
        assert start("snapshot", "restore", "backup", "--replace", *flags).wait(60) == 0, errors(tmp_path)
        cluster.heal()
        with ArtemisClient([url]) as client, client.lock("job", timeout_s=90):
            assert not is_running(worker)
        assert wrapper.wait(60) == 75
