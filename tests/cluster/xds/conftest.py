import contextlib

import pytest

from tests.cluster.xds.scenario import Scenario
from tests.support.environment import require
from tests.support.grpc_callers import build_callers


@pytest.fixture(scope="session")
def caller_commands(once_per_run, tmp_path_factory):
    require("envoy")
    return once_per_run("grpc-callers", lambda: build_callers(tmp_path_factory.mktemp("grpc-callers")))


@pytest.fixture
def scenario(tmp_path, caller_commands, capsys):
    with contextlib.ExitStack() as stack:
        yield Scenario(stack, tmp_path, caller_commands, capsys)
    for log in tmp_path.glob("*/n?.log"):
        assert "has rejected a response" not in log.read_text()
        assert "Traceback" not in log.read_text()
