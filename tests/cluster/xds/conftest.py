import contextlib
import fcntl
import json

import pytest

from tests.cluster.xds.scenario import Scenario
from tests.support.environment import require
from tests.support.grpc_callers import build_callers


@pytest.fixture(scope="session")
def caller_commands(tmp_path_factory, worker_id):
    require("envoy")
    base = tmp_path_factory.getbasetemp()
    built = (
        base if worker_id == "master" else base.parent
    ) / "grpc-callers.json"  # the workers of a run share one build
    with built.open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        if not built.read_text():
            json.dump(build_callers(tmp_path_factory.mktemp("grpc-callers")), file)
    return json.loads(built.read_text())


@pytest.fixture
def scenario(tmp_path, caller_commands, capsys):
    with contextlib.ExitStack() as stack:
        yield Scenario(stack, tmp_path, caller_commands, capsys)
    for log in tmp_path.glob("*/n?.log"):
        assert "has rejected a response" not in log.read_text()
        assert "Traceback" not in log.read_text()
