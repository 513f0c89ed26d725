"""A program sees no difference between util-linux's ``flock``, ``artemis lock`` and ``artemis run``.

Each case runs under all of them, with the same expectation. The intended differences are in
``docs/coordination.md`` and in the docstring of ``wrapper/job_control.py``.
"""

import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from jepsen_lite.waiting import until
from tests.support.processes import is_running, signal_group_unless_gone, signal_unless_gone, state_of
from tests.support.wrapped_programs import ARTEMIS, Terminal, pid_in, with_default_signals

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.slow,
    pytest.mark.needs("flock"),
]

# Lists the signals that it gets, until SIGUSR2. They are blocked, so that each is taken as soon as it arrives.
RECORDER = """
import os, signal
wanted = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH}
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
open("pid", "w").write(f"{os.getpid()}\\n")
while (number := signal.sigwait(wanted)) != signal.SIGUSR2:
    open("signals", "a").write(f"{signal.Signals(number).name}\\n")
"""
RUNS = ("run", "run --primary")
UNTIL_READY = "for n in $(seq 3000); do test -e ready && break; sleep 0.02; done"


@pytest.fixture(params=["flock", "lock", *(pytest.param(each, marks=pytest.mark.repetition) for each in RUNS)])
def kind(request):
    return request.param


@pytest.fixture
def wrapper(kind, cluster, service, tmp_path, monkeypatch):
    """The beginning of a command line, to which the program is added."""
    monkeypatch.setenv("ARTEMIS_SERVERS", ",".join(address.url for address in cluster.addresses.values()))
    monkeypatch.setenv("PATH", str(ARTEMIS.parent), prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)
    if kind == "flock":
        return "flock lock-file"
    if kind.startswith("lock"):
        return f"artemis {kind} {service} --ttl 2m --"
    return f"artemis {kind} {service} --quiet --url http://127.0.0.1/ --ttl 2m --"


def bash(script):
    command = with_default_signals("bash", "-c", script)
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120).stdout


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        pytest.param(
            "echo in | W sh -c 'cat - $0; echo three >&3; echo err >&2' <(echo hi) 3>&1 2>&1",
            "in\nhi\nthree\nerr\n",
            id="descriptors",
        ),
        pytest.param(
            "W sh -c 'for n in 1 2; do test -e /proc/$$/fd/$n || echo closed $n >&3; done' 3>&1 <&- >&- 2>&-",
            "closed 1\nclosed 2\n",
            id="closed descriptors",
        ),
        pytest.param(
            "echo 'echo \"$1\"; exit 3' > job; chmod +x job; PATH=$PWD:$PATH W job 'a b'; echo $?",
            "a b\n3\n",
            id="script without #!",
        ),
        pytest.param(
            "V=$'\\xff\\n' W sh -c 'printf %s \"$V$0$1$2\"' '' $'\\xfe' --json | od -An -tx1 | tr -d ' '",
            "ff0afe2d2d6a736f6e\n",
            id="arguments and variables",
        ),
        pytest.param(
            "umask 027; ulimit -n 200; nice -n 19 W sh -c 'umask; ulimit -n; nice'", "0027\n200\n19\n", id="attributes"
        ),
        pytest.param(
            'ulimit -n 2000; for n in $(seq 3 1100); do eval "exec $n>&1"; done; W tee /dev/fd/1100 <<< x',
            "x\nx\n",
            id="many descriptors",
        ),
        pytest.param("W sh -c 'kill -KILL $$'; echo $?", "137\n", id="death by a signal"),
        pytest.param("W yes | head -1; echo ${PIPESTATUS[0]}", "y\n141\n", id="broken pipe"),
        pytest.param(
            "W env --list-signal-handling true 2>&1; echo $?",
            "0\n",
            id="default signals",
        ),
        pytest.param(
            "trap '' HUP INT QUIT USR1 TSTP; W sh -c 'for s in HUP INT QUIT USR1 TSTP; do kill -$s $$; done; echo up'",
            "up\n",
            id="ignored signals",
        ),
        pytest.param(
            "W timeout 0.1 nohup setsid env nice sleep 300 2>/dev/null; echo $?", "124\n", id="common wrappers"
        ),
        pytest.param(
            "W cut -d' ' -f6 /proc/self/stat /proc/$$/stat | uniq | wc -l",
            "1\n",
            id="session",
        ),
    ],
)
def test_a_script_gives_the_same_result(wrapper, script, expected):
    assert bash(script.replace("W ", f"{wrapper} ")) == expected


@pytest.mark.parametrize("kind", ["flock", "lock", "run", pytest.param("run --primary", marks=pytest.mark.repetition)])
@pytest.mark.parametrize(("target", "name"), [("group", "SIGHUP"), ("group", "SIGWINCH"), ("each process", "SIGHUP")])
def test_a_signal_for_the_whole_job_arrives_once(wrapper, kind, tmp_path, target, name):
    command = with_default_signals(*shlex.split(wrapper), sys.executable, "-c", RECORDER)
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
    program, log = pid_in(tmp_path / "pid"), tmp_path / "signals"
    try:
        if kind != "flock":
            # Forwarded, which shows that the wrapper knows of the program. flock would die from it.
            process.send_signal(signal.SIGUSR1)
            until(lambda: log.exists() and log.read_text())
        log.write_text("")
        if target == "group":
            os.killpg(process.pid, getattr(signal, name))
        else:
            # As systemd does. The wrapper is paused, so that a busy machine cannot spread this over a long time.
            process.send_signal(signal.SIGSTOP)
            subprocess.run(["pkill", "--signal", name, "--session", str(process.pid)], check=True)
            process.send_signal(signal.SIGCONT)
        until(log.read_text)
        # A wrapper forwards signals in order, so a duplicate would come before this.
        os.kill(program if kind == "flock" else process.pid, signal.SIGUSR2)
        until(lambda: not is_running(program))
        assert log.read_text() == f"{name}\n"
    finally:
        if is_running(program):
            signal_unless_gone(program)
        process.wait(60)


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("kind", ["lock", "run", "run --primary"])
def test_sigwinch_is_forwarded(wrapper):
    program = "sh -c 'trap \"echo resized; exit\" WINCH; touch ready; for n in $(seq 600); do sleep 0.1; done'"
    assert bash(f"{wrapper} {program} & {UNTIL_READY}; kill -WINCH $!; wait") == "resized\n"


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("kind", ["lock", "run", "run --primary"])
def test_sigint_for_a_background_command_runs_the_cleanup_of_its_program(wrapper):
    code = "import time\ntry: open('ready', 'w'); time.sleep(100)\nfinally: print('clean')"
    program = shlex.join([sys.executable, "-c", code])
    script = f"{wrapper} {program} & {UNTIL_READY}; kill -INT $!; wait $!; echo $?"
    assert bash(script) == "clean\n130\n"


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("kind", ["lock", "run", "run --primary"])
def test_under_nohup_sigint_for_a_background_command_acts_as_sigterm(wrapper):
    program = "sh -c 'trap \"echo terminated; exit 5\" TERM; touch ready; for n in $(seq 600); do sleep 0.1; done'"
    assert bash(f"nohup {wrapper} {program} & {UNTIL_READY}; kill -INT $!; wait $!; echo $?") == "terminated\n5\n"


@pytest.mark.ci_sample(6)
@pytest.mark.parametrize(
    ("kind", "nohup", "exit_code"),
    [
        ("flock", "nohup", 7),
        *[(kind, *case) for kind in ("lock", "run", "run --primary") for case in (("nohup", 7), ("", 130))],
    ],
)
@pytest.mark.parametrize("key", ["\x03", "\x1c"], ids=["Ctrl-C", "Ctrl-backslash"])
def test_only_under_nohup_a_background_command_survives_its_script(wrapper, tmp_path, nohup, exit_code, key):
    (tmp_path / "program").write_text("echo $$ > pid; for n in $(seq 600); do test -e stop && exit 7; sleep 0.1; done")
    background = f"{nohup} {wrapper} sh program > log 2>&1 &"
    # The second wait outlasts the signal, which ends the first one and ``tail``.
    script = f"ulimit -c 0; trap : INT QUIT; {background} tail -f program; echo tail ended; wait $!; echo code $?."
    (tmp_path / "script").write_text(script)
    with Terminal(tmp_path) as terminal:
        terminal.type("bash script\n")
        terminal.expect("sleep 0.1")
        program = pid_in(tmp_path / "pid")
        terminal.type(key)
        terminal.expect("tail ended")
        if nohup:
            with pytest.raises(AssertionError):
                until(lambda: not is_running(program), seconds=1)  # time for the wrapper to react wrongly
            (tmp_path / "stop").touch()
        elif key != "\x03":
            exit_code = 128 + signal.SIGQUIT
        terminal.expect("code ")
        assert terminal.expect(".") == str(exit_code)


@pytest.mark.parametrize("kind", ["flock", "lock --same-job", "run --same-job", "run --primary --same-job"])
def test_same_job_passes_on_the_group_and_the_signals_that_a_background_command_ignores(wrapper):
    program = "sh -c 'kill -INT $$; cut -d\" \" -f5 /proc/$$/stat /proc/$0/stat | uniq | wc -l' $$"
    assert bash(f"{wrapper} {program} & wait") == "1\n"


@pytest.mark.parametrize("kind", ["flock", "lock"])
def test_signals_that_cannot_be_caught_reach_the_whole_job(wrapper, tmp_path):
    script = "trap '' TERM HUP; sleep 300 & echo $! > pid; wait"
    with subprocess.Popen([*shlex.split(wrapper), "sh", "-c", script], start_new_session=True) as process:
        try:
            worker = pid_in(tmp_path / "pid")
            os.killpg(process.pid, signal.SIGSTOP)
            until(lambda: state_of(worker) == "T")
            os.killpg(process.pid, signal.SIGCONT)
            until(lambda: state_of(worker) == "S")
        finally:
            signal_group_unless_gone(process.pid)
    until(lambda: not is_running(worker))


@pytest.mark.parametrize("kind", ["flock", "lock"])
@pytest.mark.parametrize(
    "line",
    [
        "W sh ask; sh ask",
        "bash -c 'W sh ask; sh ask'",
        "bash -c 'W sh ask | cat; sh ask'",
        "bash -c 'W sh ask & wait; sh ask'",
        "bash -c 'W sh -c \"touch ready; cat gate\" & READY; sh ask; echo > gate; wait; sh ask'",
        "x=$(W sh ask); sh ask",
        "W sh -c 'sh ask; echo; cat gate' | (read x; sh ask; : > gate)",
        "W W2 sh ask; sh ask",
    ],
    ids=["job", "script", "pipeline", "background", "beside the caller", "substitution", "pager", "nested"],
)
def test_the_terminal_goes_to_whoever_reads_it(wrapper, service, tmp_path, line):
    os.mkfifo(tmp_path / "gate")
    (tmp_path / "ask").write_text("exec < /dev/tty >&2; stty -echo; echo password:; read word; echo got $word")
    inner = wrapper.replace(f" {service} ", f" {service}-2 ").replace("lock-file", "lock-file-2")
    with Terminal(tmp_path) as terminal:
        terminal.type(
            line.replace("READY", UNTIL_READY).replace("W2 ", f"{inner} ").replace("W ", f"{wrapper} ") + "\n"
        )
        for word in "one", "two":
            terminal.expect("password:")
            terminal.type(f"{word}\n")
            terminal.expect(f"got {word}")
        terminal.expect("prompt>")


@pytest.mark.parametrize("kind", ["lock"])
@pytest.mark.parametrize(
    ("line", "place"),
    [
        ("W", "foreground"),
        ("bash -c 'W; true'", "foreground"),
        ("bash -c 'W > /dev/null; true' | cat", "background"),
        ("bash -c 'W <&0 & wait'", "background"),
        (f"{shlex.quote(sys.executable)} threaded.py W", "background"),
    ],
    ids=["job", "script", "script in a pipeline", "ampersand", "caller with threads"],
)
def test_a_program_starts_with_the_terminal_only_if_the_whole_job_waits_for_it(wrapper, tmp_path, line, place):
    # Fields 5 and 8 are the process group and the terminal's foreground group.
    (tmp_path / "place").write_text(
        "set -- $(cat /proc/$$/stat); [ $5 = $8 ] && echo foreground >&2 || echo background >&2"
    )
    (tmp_path / "threaded.py").write_text(
        "import _thread, subprocess, sys, time\n"
        "_thread.start_new_thread(time.sleep, (60,)); subprocess.run(sys.argv[1:])"
    )
    before, _, after = line.rpartition("W")
    with Terminal(tmp_path) as terminal:
        terminal.type(f"{before}{wrapper} sh place{after}\n")
        assert place in terminal.expect("prompt>")


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("kind", ["lock"])
@pytest.mark.parametrize("name", ["TERM", "INT", "KILL"])
def test_kill_0_spares_the_caller_also_in_a_terminal(wrapper, tmp_path, name):
    (tmp_path / "script").write_text(
        f"{wrapper} sh -c 'stty -echo; kill -{name} 0'; code=$?; stty -echo; echo code $code"
    )
    with Terminal(tmp_path) as terminal:
        terminal.type("sh script\n")
        terminal.expect(f"code {128 + getattr(signal, f'SIG{name}')}")


@pytest.mark.parametrize("kind", ["flock", "lock"])
@pytest.mark.parametrize("first", ["true", "stty -echo -F /dev/tty"], ids=["without the terminal", "with the terminal"])
def test_ctrl_z_and_ctrl_c_reach_the_calling_script_and_the_workers(wrapper, tmp_path, first):
    program = f"bash -c '{first}; bash -c \"echo \\$\\$ > pid; exec sleep 300\"; echo survived'"
    (tmp_path / "script").write_text(f"{wrapper} {program} < /dev/null; echo survived")
    with Terminal(tmp_path) as terminal:
        terminal.type("bash script\n")
        worker = pid_in(tmp_path / "pid")
        until(lambda: Path(f"/proc/{worker}/comm").read_text() == "sleep\n")
        terminal.type("\x1a")
        terminal.expect("prompt>")
        until(lambda: state_of(worker) == "T")
        terminal.type("fg\n")
        until(lambda: state_of(worker) == "S")
        terminal.type("\x03")
        assert "survived" not in terminal.expect("prompt>")
        until(lambda: not is_running(worker))


def test_ctrl_c_ends_a_loop_of_the_shell(wrapper, tmp_path):
    # Not ``sh -c``, which loses a SIGINT that arrives just before its ``exec``.
    (tmp_path / "loop").write_text(f"for n in 1 2; do {wrapper} cat - /dev/tty <<< round-$n; done")
    with Terminal(tmp_path) as terminal:
        terminal.type("bash loop\n")
        terminal.expect("round-1")
        terminal.type("\x03")
        assert "round-2" not in terminal.expect("prompt>")
        terminal.type("echo status $?\n")
        terminal.expect("status 130")


@pytest.mark.parametrize("kind", ["flock", "lock", "run", pytest.param("run --primary", marks=pytest.mark.repetition)])
def test_ctrl_z_stops_the_job_and_fg_continues_it(wrapper, tmp_path):
    with Terminal(tmp_path) as terminal:
        terminal.type(f"{wrapper} sh -c 'echo $$ > pid; read line; echo got $line; exit 7'\n")
        program = pid_in(tmp_path / "pid")
        terminal.type("\x1a")
        terminal.expect("Stopped")
        until(lambda: state_of(program) == "T")
        terminal.type("fg\n")
        until(lambda: state_of(program) != "T")
        terminal.type("it\n")
        terminal.expect("got it")
        terminal.expect("prompt>")
        terminal.type("echo status $?\n")
        terminal.expect("status 7")


def test_a_background_job_that_reads_the_terminal_stops_until_fg(wrapper, tmp_path):
    with Terminal(tmp_path) as terminal:
        terminal.type(f"set -b; {wrapper} sh -c 'echo $$ > pid; read line; echo got $line' &\n")
        program = pid_in(tmp_path / "pid")
        terminal.expect("Stopped")
        terminal.type("fg\n")
        until(lambda: state_of(program) != "T")
        terminal.type("it\n")
        terminal.expect("got it")
        terminal.expect("prompt>")


@pytest.mark.parametrize("kind", ["flock", "lock"])
def test_ctrl_c_ends_a_loop_that_waits_for_the_lock(wrapper, kind, tmp_path, artemis, service):
    (tmp_path / "loop").write_text(f"for n in 1 2; do echo round $n; {wrapper} true; done")
    with subprocess.Popen([*shlex.split(wrapper), "sh", "-c", "echo $$ > pid; cat"], stdin=subprocess.PIPE):
        pid_in(tmp_path / "pid")
        with Terminal(tmp_path) as terminal:
            terminal.type("bash loop\n")
            terminal.expect("round 1")
            if kind == "flock":
                inode = f":{(tmp_path / 'lock-file').stat().st_ino} "
                until(lambda: Path("/proc/locks").read_text().count(inode) == 2)
            else:
                until(lambda: "waiting" in artemis(f"locks {service}").out)
            terminal.type("\x03")
            assert "round 2" not in terminal.expect("prompt>")
            assert "waiting" not in artemis(f"locks {service}").out
