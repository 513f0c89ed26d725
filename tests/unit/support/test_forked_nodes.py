"""A node that a test forks behaves like one in a new interpreter."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from jepsen_lite.cluster import READY_S, Cluster
from jepsen_lite.process import ClusterError
from tests.support import fork_server
from tests.support.forked_nodes import NEW_INTERPRETER

pytestmark = [
    pytest.mark.tools,
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform != "linux", reason="nodes are forked only on Linux"),
]

PRINT_GLOBALS = f"""
import json, sys, threading, {fork_server.PRELOADED}
assert threading.active_count() == 1, "a fork would lose the other threads"
print(json.dumps({{
    f"{{module}}.{{name}}": repr(value)
    for module in list(sys.modules) if module.startswith("artemis")
    for name, value in vars(sys.modules[module]).items() if isinstance(value, (bytes, str, int, float))
}}))
"""


def is_forked(node):
    return fork_server.__file__ in Path(f"/proc/{node.pid}/cmdline").read_text()


def test_forks_share_no_value_that_each_process_draws_at_import():
    first, second = (json.loads(subprocess.check_output([sys.executable, "-P", "-c", PRINT_GLOBALS])) for _ in range(2))
    assert len(first) > 1_000
    assert {name for name in first if first[name] != second[name]} == set(fork_server.PER_PROCESS)


def test_a_forked_node_has_its_settings_and_session_and_can_be_stopped_and_restarted(tmp_path):
    with Cluster(tmp_path, size=2, environment={"ARTEMIS_LOG_FORMAT": "json"}) as cluster:
        for _ in range(2):
            cluster.heal()
            first, second = cluster.nodes.values()
            assert (is_forked(first), is_forked(second)) == (True, True)
            assert os.getsid(first.pid) == first.pid
            with pytest.raises(subprocess.TimeoutExpired):
                first.wait(0.01)
            assert first.terminate(READY_S) == 0
            cluster.kill("n2")
            assert (second.state, second.exit_code) == ("dead", -signal.SIGKILL)
            assert json.loads(first.log_tail(1))


@pytest.mark.parametrize("environment", [NEW_INTERPRETER, {"PYTHONHASHSEED": "1"}])
def test_a_further_variable_gets_a_new_interpreter(tmp_path, environment):
    with Cluster(tmp_path, size=1, environment=environment) as cluster:
        assert not is_forked(cluster.nodes["n1"])


def test_a_failed_start_has_its_exit_code_and_message(tmp_path):
    with pytest.raises(ClusterError, match=r"(?s)exit code 2 .*artemis-node: .*--no-such-flag"):
        Cluster(tmp_path, size=1, arguments=["--no-such-flag"]).start()
