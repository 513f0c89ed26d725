import contextlib

import pytest

from tests.cluster.xds.scenario import Scenario
from tests.support.environment import require
from tests.support.grpc_callers import build_caller


@pytest.fixture(scope="session")
def caller_commands(once_per_run, tmp_path_factory):
    """The command of each language's caller, which is built on first use."""
    require("envoy")

    class Commands(dict):
        def __missing__(self, language):
            name = f"grpc-{language}"
            return once_per_run(name, lambda: build_caller(language, tmp_path_factory.mktemp(name)))

    return Commands()


@pytest.fixture
def scenario(tmp_path, caller_commands, capsys):
    with contextlib.ExitStack() as stack:
        yield Scenario(stack, tmp_path, caller_commands, capsys)
    for log in tmp_path.glob("*/n?.log"):
        assert "has rejected a response" not in log.read_text()
        assert "Traceback" not in log.read_text()
