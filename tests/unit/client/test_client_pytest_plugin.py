"""An application that creates its clients at import runs its tests, and its commands, without a cluster."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

APPLICATION = """
from fastapi import FastAPI
from artemis.client import ArtemisClient, AsyncArtemisClient
from artemis.client.asgi import register

client = ArtemisClient.from_env(cache_dir="cache")
stock = client.follow("stock")
settings = client.keys.follow("config/", persist=True)
async_client = AsyncArtemisClient.from_env()
app = FastAPI(lifespan=register("orders", port=8000, client=async_client))

@app.get("/")
async def state():
    followed = await async_client.follow("stock")
    return [len(stock.instances), len(followed.instances), list(settings), stock.stale or settings.stale]
"""
TESTS = """
import pytest
from starlette.testclient import TestClient
from application import app, client
from artemis.client import Instance

@pytest.mark.parametrize("name", "abcdefgh")
def test_state(artemis_registry, name):
    with TestClient(app) as http, artemis_registry.client() as operator:
        assert http.get("/").json() == [0, 0, [], False]
        operator.register(Instance(service_id="stock", instance_id=name, url="http://a/"))
        operator.register(Instance(service_id="stock", instance_id="kept", url="http://b/"), permanent=True)
        operator.keys.put(f"config/{name}", "1")
        assert http.get("/").json() == [2, 2, [name], False]
        artemis_registry.advance(60)
        assert http.get("/").json() == [1, 1, [name], False]

earlier = []

@pytest.mark.parametrize("name", "ab")
def test_leases_and_locks(artemis_registry, name):
    assert all(registration.state == "closed" for registration in earlier)
    earlier.append(client.register(Instance(service_id="stock", instance_id=name, url="http://a/")))
    with client.lock("job", timeout_s=30) as lock:
        assert lock.held
"""
PLUGIN = "artemis.client.pytest_plugin"


def python(directory, *arguments, servers="127.0.0.1:1"):
    (directory / "application.py").write_text(APPLICATION)
    variables = {**os.environ, "ARTEMIS_SERVERS": servers, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=directory, env=variables, capture_output=True, text=True, timeout=170)


def test_each_test_has_an_empty_registry_whose_writes_the_application_sees_at_once(tmp_path):
    (tmp_path / "test_application.py").write_text(TESTS)
    done = python(tmp_path, "-m", "pytest", "-p", PLUGIN)
    assert "10 passed" in done.stdout, done.stdout
    assert not (tmp_path / "cache").exists()


def test_a_plugin_that_is_loaded_too_late_says_so(tmp_path):
    early_client = "from artemis.client import ArtemisClient\nclient = ArtemisClient.from_env()\n"
    (tmp_path / "conftest.py").write_text(f"{early_client}pytest_plugins = [{PLUGIN!r}]")
    (tmp_path / "test_application.py").write_text("def test_it(artemis_registry): pass")
    assert "127.0.0.1:1 before the plugin was loaded" in python(tmp_path, "-m", "pytest").stdout


def test_a_command_and_its_forked_child_run_without_a_cluster(tmp_path):
    program = "import application, os; os.fork() and os.wait(); print(len(application.settings), flush=True)"
    done = python(tmp_path, "-W", "ignore", "-c", program, servers="memory://")
    assert (done.returncode, done.stdout, done.stderr) == (0, "0\n0\n", "")
