"""A process goes on whatever the reader of its stderr does, and accounts for every line."""

import json
import subprocess
import sys
from contextlib import contextmanager

import pytest

LINES = 3_000
SETUP = """
import logging, os, sys
from artemis.api.server import logs, stderr
logs.configure("info", "json")
"""
FLOOD = f"""
for number in range({LINES}):
    logging.info("%1000d", number)
"""


@contextmanager
def running(script):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", SETUP + script], text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.parametrize("blocking", [True, False])
def test_a_late_reader_gets_the_last_lines_and_the_size_of_each_gap(blocking):
    script = f"os.set_blocking(2, {blocking}); stderr.DRAIN_S = 60{FLOOD}print(stderr.dropped_lines(), flush=True)"
    with running(script) as process:
        dropped = int(process.stdout.readline())
        messages = [json.loads(line)["message"] for line in process.stderr]
    gaps = []
    expected = 0
    for message in messages:
        if message.startswith("dropped"):
            gaps.append(int(message.split()[1]))
            expected += gaps[-1]
        else:
            assert int(message) == expected
            expected += 1
    assert expected == LINES
    assert sum(gaps) == dropped > 0


@pytest.mark.slow
def test_a_crash_ends_the_process_although_nobody_reads():
    with running(f"stderr.DRAIN_S = 0.01{FLOOD}1 / 0") as process:
        assert process.wait(60) == 1


def test_the_traceback_of_a_crash_follows_the_backlog():
    with running(f"stderr.DRAIN_S = 60{FLOOD}1 / 0") as process:
        assert process.stderr.readlines()[-1].startswith("ZeroDivisionError")


@pytest.mark.slow
def test_lines_for_a_closed_pipe_are_counted():
    with running(
        f"sys.stdin.read(); stderr.DRAIN_S = 60{FLOOD}stderr.drain(); print(stderr.dropped_lines())"
    ) as process:
        process.stderr.close()
        process.stdin.close()
        assert int(process.stdout.readline()) == LINES
        assert process.wait(60) == 0
