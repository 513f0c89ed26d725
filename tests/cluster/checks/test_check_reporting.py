"""What the operator of a real node sees of its checks: overload, and never a password."""

import json
import os
import re
import signal
import tarfile
import time
from base64 import b64encode

import httpx
import pytest

from artemis.api.programs.cli.tools import main
from jepsen_lite.cluster import HOST, READY_S, Cluster
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support.check_tls import python_server
from tests.support.processes import signal_unless_gone

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

PASSWORD = "s3cret-word"
BASIC = b64encode(f"ann:{PASSWORD}".encode()).decode()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("cluster")
    flags = ["--consul", "--region=eu", f"--check-networks={HOST}", "--log-level=debug", "--no-rate-limiting"]
    with checked(Cluster(directory, size=1, arguments=[*flags, f"--audit-file={directory}/audit.log"])) as cluster:
        yield cluster


@pytest.fixture
def token(cluster):
    return (cluster.directory / "n1" / "admin-token").read_text().strip()


@pytest.fixture
def http(cluster, token):
    """Keeps the headers and the body of each response in ``received``."""

    def keep(response):
        client.received.append(f"{response.headers.multi_items()} {response.read()}")

    headers = {"authorization": f"Bearer {token}", "x-artemis-timeout-ms": "20000"}
    options = {"headers": headers, "timeout": READY_S, "trust_env": False, "event_hooks": {"response": [keep]}}
    with httpx.Client(base_url=cluster.addresses["n1"].url, **options) as client:
        client.received = []
        yield client


@pytest.fixture
def artemis(cluster, capsys):
    def run(*arguments):
        flags = [f"--server={cluster.addresses['n1'].url}", f"--token-file={cluster.directory}/n1/admin-token"]
        main([*flags, "--timeout=20s", *map(str, arguments)])
        return "".join(capsys.readouterr())

    return run


def test_a_password_in_a_url_is_sent_and_shown_nowhere(cluster, http, artemis, tmp_path):
    def put(path, body, status=200):
        response = http.put(f"/v1/{path}", json=body)
        assert response.status_code == status, response.text

    def statuses():
        return {name: check["Status"] for name, check in http.get("/v1/agent/checks").json().items()}

    export = http.post("/api/regions/export", json={"name": "us", "all": True}).json()
    with python_server() as server:
        url = f"http://ann:{PASSWORD}@localhost:{server.server_port}"
        probe = {"Interval": "1s", "Header": {"Connection": ["keep-alive"]}}
        web = {"Name": "web", "Check": {"CheckID": "up", "HTTP": f"{url}/", **probe}}
        down = {"Name": "down", "Check": {"CheckID": "down", "HTTP": f"{url}/503", "Status": "passing", **probe}}
        for service in (web, down):
            put("agent/service/register", service)
        put("agent/check/register", {"Name": "added", "ServiceID": "web", "HTTP": f"{url}/", **probe})
        until(lambda: statuses() == {"up": "passing", "added": "passing", "down": "critical"})
        assert {(each["Authorization"], each["Connection"]) for each in server.requests} == {
            (f"Basic {BASIC}", "keep-alive")
        }

        # A repeated registration is recognized, although the stored URL has no password.
        before = http.get("/api/checks").json()["checks"]
        for service in (web, down):
            put("agent/service/register", service)
        assert http.get("/api/checks").json()["checks"] == before

        put("agent/check/register", {"Name": "of-node", "HTTP": f"{url}/", **probe})
        external = {"Name": "external", "Definition": {"HTTP": f"{url}/", "Interval": "1s"}}
        external["Definition"]["Header"] = {"Authorization": [f"Basic {BASIC}"]}
        put("catalog/register", {"Node": "far", "Address": HOST, "Check": external})
        assert "the password is not stored" in http.received[-1]
        assert "a credential is not stored" in http.received[-1]
        for invalid in (f"{url}0000/", f"ftp{url[4:]}/", f"{url}/a\nb", f"http://ann:{PASSWORD}/@localhost/", [url]):
            put("agent/service/register", {"Name": "bad", "Check": {"HTTP": invalid, **probe}}, 400)

        printed = [
            artemis("register", "own", "a", f"--ip={HOST}", "--port=1", f"--check=http={url}/", "--json"),
            artemis("register", "own", "b", f"--ip={HOST}", "--port=1", f"--check=htp={url}/"),
            artemis("checks", "run", "own", "a"),
            *(artemis(*line.split()) for line in ("checks", "history", "why down", "describe own a", "status")),
            artemis("debug", tmp_path / "debug.tar.gz"),
        ]
        assert "pass" in printed[2]
        for path in (
            *("agent/services", "agent/service/web", "agent/health/service/name/down", "health/state/any"),
            *("health/service/web", "health/node/far", "catalog/service/web"),
        ):
            assert http.get(f"/v1/{path}").status_code in (200, 503)
        for path in (
            *("api/checks", "api/instances", "api/history", "api/discovery/services", "api/watch?since=1", "metrics"),
            *("ui/", "ui/checks", "ui/history", "ui/service?id=web", "ui/service?id=down", "eureka/apps"),
        ):
            assert http.get(f"/{path}").is_success, path
        assert "web" in http.get("/api/export", headers={"authorization": f"Bearer {export['token']}"}).text
        for name in ("web", "down"):
            put(f"agent/service/deregister/{name}", None)
        put("agent/check/deregister/of-node", None)
        artemis("unregister", "own", "a")
    with tarfile.open(tmp_path / "debug.tar.gz") as archive:
        files = [archive.extractfile(member).read().decode() for member in archive]
    files += [cluster.nodes["n1"].log_path.read_text(), (cluster.directory / "audit.log").read_text()]
    assert [text for text in (*http.received, *printed, *files) if PASSWORD in text or BASIC in text] == []


def test_a_member_that_does_not_keep_up_says_so_and_hides_nothing(cluster, http, artemis):
    def metric(name):
        return sum(map(float, re.findall(rf"^{name} (\S+)$", http.get("/metrics").text, re.M)))

    def listed():
        return json.loads(artemis("instances", "busy", "--json"))["instances"][0]["in_traffic"]

    with python_server() as server:
        where = f"--url=http://{HOST}:{server.server_port}/"
        artemis("register", "busy", "a", where, "--check=http", "--check-interval=1s")
        until(listed)
        skipped = metric("artemis_check_probes_skipped_total")
        revision = metric("artemis_registry_revision")
        pid = int(re.findall(r"checks started as process (\d+)", cluster.nodes["n1"].log_path.read_text())[-1])
        os.kill(pid, signal.SIGSTOP)
        try:
            time.sleep(3)  # the fault itself: no processor time for three intervals
        finally:
            signal_unless_gone(pid, signal.SIGCONT)
        until(lambda: metric("artemis_check_probes_skipped_total") > skipped)
        assert "warning: n1: cannot keep up with its health checks" in artemis("status")
        assert "[!]cannot keep up with its health checks" in http.get("/readyz?verbose").text
        assert (listed(), metric("artemis_registry_revision")) == (True, revision)
    until(lambda: not listed(), "a real failure is still noticed")
