"""Which servers and credentials a command or ``from_env`` uses, for every mix of flags, variables and contexts."""

import itertools
import json
import os
import stat
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from artemis.api.programs.cli import tools
from artemis.client import ArtemisClient, InvalidInput
from artemis.client.contexts import file_path
from jepsen_lite.environment import isolate


class Site:
    """Servers that note the token and the cluster of each request. ``member`` belongs to the cluster ``prod``."""

    def __init__(self, stack, directory):
        self.requests, self.urls = [], {}
        for name in ("prod", "member", "staging", "other"):
            server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), self._handler(name)))
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
            stack.callback(server.shutdown)
            self.urls[name] = f"http://127.0.0.1:{server.server_address[1]}"
        for name in ("prod", "staging", "flag", "variable"):
            (directory / f"{name}.token").write_text(name)

    def _handler(site, name):
        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                token = self.headers.get("authorization", "").removeprefix("Bearer ")
                site.requests.append((name, token, self.headers.get("x-artemis-cluster")))
                members = [{"url": site.urls["prod"]}, {"url": site.urls["member"]}]
                body = {"cluster": name, "members": members, "tokens": [], "address": "", "right": "", "access": "off"}
                body["response_status"] = {"status": "success", "error_code": "success"}
                self.send_response(200)
                self.end_headers()
                self.wfile.write(json.dumps(body).encode())

            def log_message(self, *_):
                """Keep the output of the tests clean."""

        return Handler

    def whoami(self, *arguments):
        """Return the exit code and the last request."""
        self.requests.clear()
        return tools.main(["whoami", *arguments]), next(reversed(self.requests), None)


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        site = Site(stack, tmp_path)
        for name in ("prod", "staging"):
            assert (
                tools.main(["context", "add", name, "--server", site.urls[name], "--token-file", f"{name}.token"]) == 0
            )
        assert tools.main(["context", "use", "staging"]) == 0
        yield site


def test_precedence(site, monkeypatch, capsys):
    monkeypatch.setattr("artemis.client.environment.DEFAULT_SERVER", site.urls["other"])
    for mix in itertools.product([False, True], repeat=7):
        context_flag, server_flag, token_flag, context_variable, servers, token_file, token = mix
        variables = {
            "ARTEMIS_CONTEXT": "staging" if context_variable else "",
            "ARTEMIS_SERVERS": site.urls["other"] if servers else "",
            "ARTEMIS_TOKEN_FILE": "variable.token" if token_file else "",
            "ARTEMIS_TOKEN": "secret" if token else "",
        }
        os.environ.update(variables)
        arguments = ["--context=prod"] * context_flag + ["--token-file=flag.token"] * token_flag
        code, request = site.whoami(*arguments, *[f"--server={site.urls['other']}"] * server_flag)

        if context_flag:
            context, given = "prod", ["flag"] * token_flag
        else:
            context = "staging" if context_variable or not any(mix) else None
            given = ["flag"] * token_flag + ["variable"] * token_file + ["secret"] * token
        if (context and server_flag) or (context_variable and servers and not context_flag):
            assert code == 2, mix
            assert "other" not in [name for name, _, _ in site.requests], mix
        else:
            assert (code, request) == (0, (context or "other", [*given, context or ""][0], context)), mix
        uses_default_server = not (context or server_flag or servers)
        assert ("switches the default context staging off" in capsys.readouterr().err) == uses_default_server, mix


def test_server_chooses_among_the_members_and_the_context_may_come_first(site, capsys):
    assert site.whoami("--context=prod", f"--server={site.urls['member']}/") == (0, ("member", "prod", "prod"))
    assert tools.main(["--context", "prod", "whoami"]) == 0
    assert "(cluster prod)" in capsys.readouterr().out
    assert site.whoami("--context=prod", f"--server={site.urls['member']},{site.urls['staging']}")[0] == 2
    assert {name for name, _, _ in site.requests} == {"prod"}


def test_from_env_uses_only_the_context_of_the_variable(site, monkeypatch):
    def request(**arguments):
        with ArtemisClient.from_env(**arguments) as client:
            client.request("/api/whoami")
        return site.requests[-1]

    assert request(nodes=[site.urls["staging"]]) == ("staging", "", None)
    monkeypatch.setenv("ARTEMIS_CONTEXT", "prod")
    assert request() == request(nodes=[site.urls["prod"]]) == request(headers={"a": "b"}) == ("prod", "prod", "prod")
    assert request(token="own") == ("prod", "own", "prod")
    assert request(nodes=[site.urls["other"]]) == ("other", "", None)
    monkeypatch.setenv("ARTEMIS_TOKEN", "secret")
    assert request() == ("prod", "secret", "prod")
    monkeypatch.setenv("ARTEMIS_CONTEXT", "prd")
    with pytest.raises(InvalidInput, match=r"no context 'prd' .* prod, staging"):
        request()
    monkeypatch.setenv("ARTEMIS_SERVERS", site.urls["other"])
    with pytest.raises(InvalidInput, match="cannot be combined"):
        request()


def test_adding_takes_nothing_from_variables_and_replaces_only_with_force(site, monkeypatch, tmp_path):
    monkeypatch.setenv("ARTEMIS_TOKEN_FILE", "prod.token")
    monkeypatch.setenv("ARTEMIS_TOKEN", "secret")
    add = ["context", "add", "staging", "--server", site.urls["other"]]
    assert tools.main(add) == 1
    assert tools.main([*add, "--force"]) == tools.main(add) == 0
    assert site.requests[-1] == ("other", "", None)
    assert tools.main(["context", "add", "x"]) == tools.main([*add, "--token-file=missing"]) == 2
    monkeypatch.chdir("/")
    assert site.whoami("--context=staging") == (0, ("other", "", "other"))
    assert site.whoami("--context=prod") == (0, ("prod", "prod", "prod"))
    assert stat.S_IMODE(file_path().stat().st_mode) == 0o600


def test_use_and_list_say_when_a_variable_overrides_the_default(site, monkeypatch, capsys):
    for command in (["list"], ["use", "prod"]):
        assert tools.main(["context", *command]) == 0
        assert capsys.readouterr().err == ""
    for name in ("ARTEMIS_CONTEXT", "ARTEMIS_SERVERS", "ARTEMIS_TOKEN", "ARTEMIS_CACERT"):
        with monkeypatch.context() as patch:
            patch.setenv(name, "x")
            for command in (["list"], ["use", "prod"]):
                assert tools.main(["context", *command]) == 0
                assert f"which sets {name}." in capsys.readouterr().err
    assert tools.main(["context", "use", "nothing"]) == 2
    assert tools.main(["context", "remove", "prod", "--quiet"]) == tools.main(["context", "list", "--json"]) == 0
    listed = json.loads(capsys.readouterr().out)
    assert (listed["default"], [each["name"] for each in listed["contexts"]]) == (None, ["staging"])


def test_a_file_from_a_windows_editor_is_read_and_a_broken_one_stays(site, capsys):
    path = file_path()
    text = path.read_text().replace("\n", "\r\n")
    for encoding in ("utf-8-sig", "utf-16"):
        path.write_bytes(text.encode(encoding))
        assert site.whoami() == (0, ("staging", "staging", "staging"))
    path.write_text(broken := text.replace("token_file", "tokenfile"), newline="")
    assert site.whoami() == (2, None)
    assert "unknown field `tokenfile`" in capsys.readouterr().err
    assert tools.main(["context", "use", "prod"]) == 2
    assert path.read_bytes().decode() == broken
    assert site.whoami(f"--server={site.urls['other']}") == (0, ("other", "", None))


def test_a_test_run_does_not_see_the_contexts_of_its_user(site):
    (file_path().parent.parent / "pip").mkdir()
    isolate()
    assert not file_path().exists()
    assert (file_path().parent.parent / "pip").is_dir()
