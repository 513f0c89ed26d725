"""``--check`` and ``artemis checks``, on a cluster that probes servers of the test on loopback."""

from __future__ import annotations

import json
import socket
import subprocess
import sys

import pytest

from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.support.command_line import ARTEMIS

pytestmark = pytest.mark.cluster


def verdicts(artemis, service):
    return [row["verdict"] for row in json.loads(artemis(f"checks {service} --json").out or "{}").get("checks", ())]


def test_a_permanent_instance_is_checked_listed_and_explained(artemis, service):
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        done = artemis(f"register {service} db --url postgres://{address}/ --permanent --check tcp --check-interval 1s")
        assert "permanently" in done.out
        until(lambda: verdicts(artemis, service) == ["passing"])
        done = artemis(f"checks run {service} db")
        assert (done.code, [line.split() for line in done.out.splitlines()[1:]]) == (
            0,
            [[member, "tcp", address, "pass", "-"] for member in ("n1", "n2", "n3")],
        )
    until(lambda: verdicts(artemis, service) == ["failing"])
    for line in "checks", "checks --verdict failing", *(f"{verb} {service}" for verb in ("instances", "history")):
        assert "connection refused, seen by n" in artemis(line).out, line
    assert f"Its check tcp {address} has been failing since" in artemis(f"describe {service} db").out
    assert artemis(f"checks run {service} db").code == 1
    assert artemis(f"unregister {service} db").code == 0
    assert artemis(f"checks {service}").code == 1


@pytest.mark.parametrize(
    ("options", "code", "message"),
    [
        ("--check script", 2, "--check"),
        ("--check ttl", 2, "ttl=30s"),
        ("--remove-after 5m", 2, "requires a --check"),
        ("--permanent --ttl 1h", 2, "cannot be combined"),
        ("--check tcp --remove-after 1s", 1, "checks[0].remove_after_ms"),
        ("--check grpc=nowhere", 1, "checks[0].address"),
    ],
)
def test_invalid_options_register_nothing(artemis, service, options, code, message):
    done = artemis(f"register {service} a --ip 127.0.0.1 --port 1 {options}")
    assert (done.code, message in done.err) == (code, True), done.err
    assert artemis(f"instances {service}").code == 1


@pytest.mark.slow
def test_a_program_is_listed_once_its_check_passes(artemis, service, tmp_path):
    (port,) = free_ports(1)
    options = f"--ip 127.0.0.1 --port {port} --drain 1ms --check http=/ready --check-interval 1s".split()
    program = [sys.executable, "-m", "http.server", "--bind", "127.0.0.1", str(port)]
    command = [ARTEMIS, "run", service, *options, "--", *program]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            until(lambda: "status 404" in artemis(f"checks {service}").out)
            (tmp_path / "ready").touch()
            assert artemis(f"wait {service}").code == 0
        finally:
            process.terminate()
