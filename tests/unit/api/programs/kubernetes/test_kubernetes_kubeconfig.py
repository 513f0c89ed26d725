"""Kubeconfigs that work with kubectl: lists of files, and credential plugins."""

import asyncio
import json
import os

import click
import httpx2
import pytest
from lightkube import ConfigError

from artemis.api.programs.kubernetes import connections, credential_plugin, kubeconfig

V1 = "client.authentication.k8s.io/v1"
SERVER = "https://127.0.0.1:9"


def write(path, user=None, **fields):
    path.parent.mkdir(exist_ok=True)
    whole = {
        "clusters": [{"name": "c", "cluster": {"server": SERVER}}],
        "users": [{"name": "u", "user": user}],
        "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
        "current-context": "x",
    }
    path.write_text(json.dumps((whole if user else {}) | fields))
    return path


def authorizations(http, statuses):
    """Return the header of each request that a server gets which responds with ``statuses``."""
    seen = []

    def respond(request):
        seen.append(request.headers.get("authorization"))
        return httpx2.Response(statuses[len(seen) - 1])

    async def scenario():
        async with http, httpx2.AsyncClient(auth=http.auth, transport=httpx2.MockTransport(respond)) as client:
            while len(seen) < len(statuses):
                await client.get(SERVER)

    asyncio.run(scenario())
    return seen


def test_the_files_of_a_list_are_merged_and_the_first_entry_of_a_name_wins(tmp_path, monkeypatch):
    first = write(tmp_path / "a" / "config", users=[{"name": "u", "user": {"tokenFile": "token"}}], clusters=None)
    (first.parent / "token").write_text("first")
    second = write(tmp_path / "b" / "config", {"token": "second"})
    (tmp_path / "empty").touch()
    listed = (first, tmp_path / "missing", "", tmp_path / "empty", second)
    monkeypatch.setenv("KUBECONFIG", os.pathsep.join(map(str, listed)))
    assert authorizations(connections.api_server(None, None, in_cluster=False)._http, [200]) == ["Bearer first"]
    assert authorizations(connections.api_server(second, None, in_cluster=False)._http, [200]) == ["Bearer second"]
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "missing"))
    with pytest.raises(click.UsageError, match="no such file"):
        connections.api_server(None, None, in_cluster=False)


def with_plugin(tmp_path, script, **fields):
    plugin = tmp_path / "plugin"
    plugin.write_text(f"#!/bin/sh\ncd {tmp_path}\n{script}\n")
    plugin.chmod(0o700)
    user = {"exec": {"apiVersion": V1, "command": "./plugin", "interactiveMode": "Never", **fields}}
    return kubeconfig.http_client(kubeconfig.from_files([write(tmp_path / "config", user)], None))


@pytest.mark.parametrize(("year", "tokens"), [(2999, [1, 1, 2]), (2001, [1, 2, 3])])
def test_a_plugin_runs_again_when_its_token_has_expired_or_is_refused(year, tokens, tmp_path):
    status = f'{{"status": {{"token": "%s-%d", "expirationTimestamp": "{year}-01-01T00:00:00Z"}}}}'
    script = f"""echo "$KUBERNETES_EXEC_INFO" >>runs; printf '{status}' "$1$NAME" $(wc -l <runs)"""
    http = with_plugin(tmp_path, script, args=["a"], env=[{"name": "NAME", "value": "b"}], provideClusterInfo=True)
    assert authorizations(http, [200, 401, 200]) == [f"Bearer ab-{each}" for each in tokens]
    assert json.loads((tmp_path / "runs").read_text().splitlines()[0]) == {
        "apiVersion": V1,
        "kind": "ExecCredential",
        "spec": {"interactive": False, "cluster": {"server": SERVER}},
    }


@pytest.mark.parametrize(
    ("script", "fields", "message"),
    [
        ("exit 3", {}, "exited with 3"),
        ("echo secret", {}, "printed no valid token"),
        ("""echo '{"status": {}}'""", {}, "printed no valid token"),
        ("exec yes", {}, "printed more than"),
        ("exec sleep 600", {}, "did not finish"),
        ("", {"command": "./missing", "installHint": "Install it."}, "cannot run the exec plugin.*Install it"),
        ("", {"interactiveMode": "Always"}, "has no terminal"),
    ],
)
def test_a_plugin_that_fails_is_named(script, fields, message, tmp_path, monkeypatch):
    if "sleep" in script:
        monkeypatch.setattr(credential_plugin, "TIMEOUT_S", 0.1)
    with pytest.raises(ConfigError, match=message):
        authorizations(with_plugin(tmp_path, script, **fields), [200])


def test_a_user_who_impersonates_another_does_not_act_with_its_own_permissions(tmp_path):
    user = {"token": "t", "as": "sync", "as-uid": "7", "as-groups": ["a", "b"], "as-user-extra": {"x.io/y": ["z"]}}
    http = connections.api_server(write(tmp_path / "config", user), None, in_cluster=False)._http
    sent = http.build_request("GET", "/").headers.multi_items()
    assert [(name.removeprefix("impersonate-"), value) for name, value in sent if name.startswith("impersonate-")] == [
        ("user", "sync"),
        ("uid", "7"),
        ("group", "a"),
        ("group", "b"),
        ("extra-x.io%2fy", "z"),
    ]
    asyncio.run(http.aclose())
