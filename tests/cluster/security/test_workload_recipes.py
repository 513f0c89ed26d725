"""The recipes of docs/security.md for pods and CI jobs, as they are on the page, with providers on loopback."""

import json
import os
import re
import shlex
import subprocess
import sys
import textwrap
import threading
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import httpx
import pytest
import yaml

from artemis.api.programs.cli import tools
from jepsen_lite.cluster import Cluster
from jepsen_lite.waiting import until
from tests.support.access import bearer
from tests.support.http import snake_instance
from tests.support.identity import Provider
from tests.support.paths import ROOT
from tests.support.processes import EXITED, signal_group_unless_gone

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SECTION = (ROOT / "docs/security.md").read_text("utf-8").partition("### Pods and CI jobs")[2].partition("\n### ")[0]
GITHUB = "https://token.actions.githubusercontent.com"
MAIN = "refs/heads/main"


def command(beginning):
    (line,) = re.findall(rf"artemis ({beginning} [^`\n]*)", SECTION.replace("\\\n", ""))
    return line


def block(first_word):
    (text,) = re.findall(rf"(?m)^ +{first_word}.*\n(?: .*\n)*", SECTION)
    return yaml.safe_load(textwrap.dedent(text))


def job(event_name="push", ref=MAIN, repository="corp/shop"):
    """The claims of GitHub's OpenID Connect reference that tell jobs apart."""
    context = "pull_request" if event_name == "pull_request" else f"ref:{ref}"
    claims = {"sub": f"repo:{repository}:{context}", "repository": repository, "ref": ref, "ref_type": "branch"}
    return claims | {"repository_owner": repository.partition("/")[0], "event_name": event_name}


class Site:
    def __init__(self, cluster, provider):
        self.cluster, self.provider, self.url = cluster, provider, cluster.addresses["n1"].url

    def run(self, line):
        admin = self.cluster.data_dir("n1") / "admin-token"
        assert tools.main([*shlex.split(line), f"--server={self.url}", f"--token-file={admin}", "--timeout=30s"]) == 0

    def registers(self, service_id, claims):
        body, headers = {"instances": [snake_instance(service_id, "a")]}, bearer(self.provider.issue(**claims))
        url = f"{self.url}/api/registry/register"
        response = httpx.post(url, json=body, headers=headers, trust_env=False, verify=False, timeout=30)
        assert response.status_code in (200, 403), response.text
        return response.is_success and not response.json().get("failed_instances")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("cluster")
    with Provider() as provider, Cluster(directory, size=1, arguments=["--access=enforce"]) as cluster:
        site = Site(cluster, provider)
        site.run(command("issuer add github").replace(GITHUB, provider.url))
        site.run(f"issuer add k8s --url {provider.url} --audience artemis")
        yield site


def test_a_pod_registers_only_its_own_service(site):
    site.run(command("token create cart"))
    pod = {"sub": f"system:serviceaccount:shop:{block('serviceAccountName')['serviceAccountName']}"}
    assert [site.registers(name, pod) for name in ("shop-cart", "shop-cart-admin")] == [True, False]
    assert not site.registers("shop-cart", {"sub": "system:serviceaccount:shop:other"})


def test_the_stated_outage_follows_from_the_lifetime_of_a_pod_token():
    (source,) = block("serviceAccountName")["volumes"][0]["projected"]["sources"]
    hours = source["serviceAccountToken"]["expirationSeconds"] / 3600
    text = " ".join(SECTION.split())
    assert f"With {hours:g} hours" in text
    assert f"up to {hours - min(0.8 * hours, 24):g} hours" in text


def test_only_a_push_to_the_branch_of_the_repository_matches(site):
    site.run(command("token create ci") + " --force")
    assert site.registers("shop-web", job())
    for other in (
        job("pull_request", "refs/pull/7/merge"),
        job("pull_request_target"),
        job("workflow_run"),
        job(ref="refs/heads/feature"),
        job(repository="other/shop"),
    ):
        assert not site.registers("shop-web", other), other

    site.run(command("token update ci"))
    release = "refs/heads/release"
    assert site.registers("shop-web", job(ref=release))
    for other in (job(), job("pull_request_target", release), job(ref=release, repository="other/shop")):
        assert not site.registers("shop-web", other), other


@contextmanager
def token_endpoint(respond):
    """The runner's endpoint for JWTs. ``respond`` returns a status and a body."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            is_valid = (self.path, self.headers["authorization"]) == ("/?v=2&audience=artemis", "Bearer runner")
            status, body = respond() if is_valid else (401, "")
            self.send_response(status)
            self.end_headers()
            self.wfile.write(body.encode())

        def log_message(self, *_args):
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/?v=2"
        finally:
            server.shutdown()


@contextmanager
def running_step(site, directory, respond):
    """Run the step as GitHub runs ``shell: bash``, with a minute that lasts 50 ms."""
    (directory / "step").write_text(block("permissions")["steps"][0]["run"])
    deploy = "touch started; for _ in $(seq 1200); do [ -e finish ] && exit 0; /bin/sleep 0.1; done; exit 1"
    for name, script in {"sleep": "exec /bin/sleep 0.05", "deploy.sh": deploy}.items():
        (directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (directory / name).chmod(0o700)
    with token_endpoint(respond) as url, (directory / "output").open("wb") as output:
        environ = os.environ | {
            "PATH": os.pathsep.join((str(directory), str(Path(sys.executable).parent), os.environ["PATH"])),
            "ARTEMIS_SERVERS": site.url,
            "RUNNER_TEMP": str(directory),
            "ACTIONS_ID_TOKEN_REQUEST_URL": url,
            "ACTIONS_ID_TOKEN_REQUEST_TOKEN": "runner",
        }
        shell = subprocess.Popen(
            ["bash", "--noprofile", "--norc", "-eo", "pipefail", "step"],
            cwd=directory,
            env=environ,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        try:
            yield shell
        finally:
            (directory / "finish").touch()
            signal_group_unless_gone(shell.pid)
            shell.wait()


def has_processes(group):
    listed = subprocess.run(["ps", "-A", "-o", "pgid=,stat="], capture_output=True, text=True, check=True).stdout
    return any(pgid == str(group) and state[0] not in EXITED for pgid, state in map(str.split, listed.splitlines()))


@pytest.mark.needs("bash", "curl", "jq", "ps")
def test_a_job_keeps_its_lock_beyond_its_first_jwt(site, tmp_path):
    site.run(command("token create ci") + " --force")
    file, issued, expiries, intact = tmp_path / "artemis.jwt", [], [], []
    faults = [(503, "down"), (200, ""), (200, "{}"), (200, '{"value": "cut'), (200, '{"value": ""}')]

    def respond():
        if issued:
            intact.append(file.read_text() == f"{issued[-1]}\n")
            if faults:
                return faults.pop()
        expiries.append(time.time() + 10)
        issued.append(site.provider.issue(exp=expiries[-1], **job()))
        return 200, json.dumps({"value": issued[-1]})

    with running_step(site, tmp_path, respond) as shell:
        until((tmp_path / "started").exists, equals=True)
        # Without a renewal, the lock would be lost within its TTL after the expiry.
        lost_at = expiries[-1] + 15
        until(lambda: shell.poll() is not None or expiries[-1] - 10 > lost_at, equals=True, seconds=120)
        (tmp_path / "finish").touch()
        assert shell.wait(60) == 0, (tmp_path / "output").read_text()
        until(lambda: has_processes(shell.pid), equals=False)
    assert (faults, set(intact), file.stat().st_mode & 0o777) == ([], {True}, 0o600)
    assert not re.search("warning|eyJ", (tmp_path / "output").read_text())


@pytest.mark.needs("bash", "curl", "jq")
def test_a_job_without_a_first_jwt_fails_before_it_deploys(site, tmp_path):
    with running_step(site, tmp_path, lambda: (403, "")) as shell:
        assert shell.wait(60) != 0
    assert not (tmp_path / "started").exists()
