"""A program that imports ``artemis-node`` once, and then forks nodes on request. ``forked_nodes.py`` is its client.

Its stdin is a socket. Each message on it is a node's command line and environment, with two descriptors: the node's
log, and a socket on which the client gets the node's pid and later its exit code. It exits at the end of its input.
"""

import gc
import json
import os
import runpy
import signal
import socket
import sys
from contextlib import suppress
from importlib import import_module

REQUEST_BYTES_MAX = 128 * 1024
PRELOADED = "artemis.api.programs.cli.node"
PER_PROCESS = ("artemis.consensus.transport.tcp._PROCESS",)
"""The values that differ between two imports of a node, and so are drawn again after a fork. A test checks the list."""


def serve():
    """Fork a supervisor and a node for each request. Only the nodes return, with their request and log."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the supervisors
    with socket.socket(fileno=os.dup(0)) as requests:
        while True:
            message, descriptors, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, 2)
            if not message:
                sys.exit()
            log, reports = descriptors
            if os.fork() == 0:
                break
            os.close(log)
            os.close(reports)
    with open(os.devnull) as null:
        os.dup2(null.fileno(), 0)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if pid := os.fork():
        supervise(pid, reports)
    os.setsid()  # first, because the client may signal the process group as soon as it has the pid
    os.write(reports, str(os.getpid()).encode())
    os.close(reports)
    return json.loads(message), log


def supervise(pid, reports):
    """Report the node's exit code, which only its parent can learn. Never returns."""
    with suppress(OSError):  # the client has exited
        _, status = os.waitpid(pid, 0)
        os.write(reports, str(os.waitstatus_to_exitcode(status)).encode())
    os._exit(0)


def run_node(request, log):
    """Take the node's log, environment and arguments, and run its script."""
    os.dup2(log, 1)
    os.dup2(log, 2)
    os.close(log)
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.argv = request["command"]

    tcp = sys.modules["artemis.consensus.transport.tcp"]
    tcp._PROCESS = tcp.PROCESS_MARK + os.urandom(tcp.PROCESS_BYTES - len(tcp.PROCESS_MARK))
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    import_module(PRELOADED)
    gc.freeze()  # a collection in a node would copy the memory that it shares with this process
    run_node(*serve())
