"""A pytest plugin that gives every test the same environment, and skips tests that need what the machine lacks."""

import os
import resource
import shutil
import socket
from functools import cache

import pytest

from jepsen_lite.environment import isolate


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart():
    # A fixture would run too late: xdist workers inherit this locale, and test modules read variables on import.
    isolate()


@pytest.fixture(autouse=True)
def _restore_environment():
    """Restore the environment variables, which a command run in this process may have changed."""
    before = dict(os.environ)
    yield
    for name in os.environ.keys() - before.keys():
        del os.environ[name]
    os.environ.update(before.items() - os.environ.items())


@cache
def has_address(host):
    """Whether a server can listen on this IP address."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.bind((host, 0))
    except OSError:
        return False
    return True


def require(*programs, address=None, open_files=0):
    """Skip the test unless the machine has these programs, this local IP address, and enough file descriptors."""
    __tracebackhide__ = True
    if missing := [name for name in programs if shutil.which(name) is None]:
        pytest.skip(f"needs {', '.join(missing)} on PATH")
    if address is not None and not has_address(address):
        pytest.skip(f"needs the address {address}")
    if open_files > resource.getrlimit(resource.RLIMIT_NOFILE)[0]:
        pytest.skip(f"needs {open_files} open files, which is above the hard limit (ulimit -Hn)")


@pytest.hookimpl(tryfirst=True)  # skip before setting up fixtures, which may have the same requirements
def pytest_runtest_setup(item):
    for mark in item.iter_markers("needs"):
        require(*mark.args, **mark.kwargs)
