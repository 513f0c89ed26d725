"""``artemis lock --hold`` and ``--conflict-exit-code`` as processes, against real nodes."""

import shlex
import subprocess

import pytest

from jepsen_lite.cluster import Cluster
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support.paths import ROOT
from tests.support.wrapped_programs import ARTEMIS

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def run(*arguments, cwd=None):
    command = [ARTEMIS, *map(str, arguments)]
    return subprocess.run(command, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120)


def test_the_nightly_job_of_the_manual_runs_once_on_three_hosts(cluster, client, service, tmp_path):
    (line,) = [each for each in (ROOT / "docs/coordination.md").read_text("utf-8").splitlines() if "0 3 * * *" in each]
    job = shlex.split(line.split(" artemis ")[1].replace("reports/nightly", service))
    script = tmp_path / "report.sh"
    script.write_text("#!/bin/sh\necho ran\n")
    script.chmod(0o755)

    # Each host starts after the job of the first has ended, and the last one after a change of the leader.
    hosts = [run(*job, cwd=tmp_path), run(*job, cwd=tmp_path)]
    cluster.kill(cluster.leader())
    cluster.heal()
    hosts.append(run(*job, cwd=tmp_path))
    assert [(each.returncode, each.stdout) for each in hosts] == [(0, "ran\n"), (0, ""), (0, "")]
    assert hosts[0].stderr + hosts[1].stderr == ""

    listed = run("locks", service)
    assert listed.stdout.splitlines()[1].split()[:2] == [service, "on-hold"]
    assert "is on hold for another" in listed.stderr
    assert "starts now" in run("locks", service, "--revoke").stdout
    assert run(*job, cwd=tmp_path).stdout == "ran\n"


def test_a_failure_frees_the_lock_and_a_hold_ends_by_itself(client, service):
    assert run("lock", service, "--hold", "1h", "--", "sh", "-c", "exit 7").returncode == 7
    assert run("lock", service, "--wait", "0", "--ttl", "1h", "--hold", "1s", "--", "true").returncode == 0
    until(lambda: client.request("/api/locks", {"name": service}).content["locks"], equals=[])


def test_the_conflict_exit_code_is_only_for_a_taken_lock(client, service):
    arguments = "lock", service, "--wait", "100ms", "-E", "9", "--"
    with client.lock(service):
        done = run(*arguments, "true")
    assert (done.returncode, "was not free within 0.1 s" in done.stderr) == (9, True)
    assert run(*arguments, "false").returncode == 1


def test_a_hold_that_is_too_long_is_refused_before_the_program_runs(client, service):
    done = run("lock", service, "--hold", "32d", "--", "echo", "ran")
    assert (done.returncode, done.stdout, "31 days" in done.stderr) == (2, "", True)


def test_during_an_upgrade_a_hold_is_refused_before_the_program_runs(tmp_path):
    with checked(Cluster(tmp_path, size=1, arguments=["--upgrade-hold=0.10.0"])) as cluster:
        lock = "lock", "job", "--server", cluster.addresses["n1"].url, "--wait", "0"
        done = run(*lock, "--hold", "1h", "--", "echo", "ran")
        assert (done.returncode, done.stdout, "finalized" in done.stderr) == (2, "", True), done.stderr
        assert run(*lock, "--", "echo", "ran").stdout == "ran\n"


def test_a_hold_that_cannot_be_set_is_reported_but_the_job_has_succeeded(tmp_path):
    with checked(Cluster(tmp_path, size=1)) as cluster:
        lock = "lock", "job", "--server", cluster.addresses["n1"].url, "--ttl", "10m", "--hold", "1h"
        command = [ARTEMIS, *lock, "--", "sh", "-c", "echo started; read line"]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
            assert process.stdout.readline() == "started\n"
            cluster.kill("n1")
            _, errors = process.communicate("\n", timeout=120)
    assert (process.returncode, "on hold" in errors, "may run it again" in errors) == (0, True, True), errors
