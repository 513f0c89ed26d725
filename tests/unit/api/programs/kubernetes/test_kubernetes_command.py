"""``artemis-kubernetes`` names what is wrong with its settings before it connects to anything."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import get_args

import pytest
from click.testing import CliRunner
from prometheus_client import generate_latest

from artemis.api.programs.kubernetes import cli, launcher
from artemis.api.programs.kubernetes.status import Reason, Status
from artemis.api.programs.mirror import connections
from tools.releases import ROOT, uv

KUBECONFIG = {
    "clusters": [{"name": "test", "cluster": {"server": "http://127.0.0.1:9"}}],
    "users": [{"name": "test", "user": {"token": "secret"}}],
    "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
    "current-context": "test",
}
BASE = "--server=http://127.0.0.1:9 --cluster=prod --dry-run"
IMPORT = "--kubeconfig=good --import-namespace=shop"
EXPORT = "--kubeconfig=good --export-namespace=shop"


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--kubeconfig=good", "nothing to do"),
        ("--import-namespace=shop", "give --kubeconfig, or --in-cluster"),
        (f"{IMPORT} --in-cluster", "cannot be combined"),
        (f"{IMPORT} --cluster=Prod:1", "'--cluster': must have 1 to 63 lower-case letters"),
        (f"{IMPORT} --import-namespace=a,b", "not 'a,b'"),
        (f"{IMPORT} --ttl=0", "'--ttl'"),
        (f"{IMPORT} --export=db", "--export and --export-namespace require each other"),
        (f"{IMPORT} --probe-listen=8081", "must be HOST:PORT"),
        (f"{IMPORT} --server=ftp://127.0.0.1", "cannot create a client of Artemis"),
        (f"{IMPORT} --server=https://127.0.0.1:9 --cacert=empty", "cannot create a client of Artemis"),
        (f"{IMPORT} --token-file=empty", "--token-file empty: is empty"),
        (f"{IMPORT} --token-file=latin", "--token-file latin: line 1 is not valid UTF-8"),
        (f"{IMPORT} --key=empty", "--key requires --cert"),
        (f"{IMPORT} --context=other", "Context 'other' not found"),
        (f"{IMPORT} --kubeconfig=missing", "does not exist"),
        (f"{IMPORT} --kubeconfig=empty", "--kubeconfig empty: is not a valid kubeconfig"),
        (f"{IMPORT} --kubeconfig=broken", "--kubeconfig broken: is not a valid kubeconfig"),
        (f"{IMPORT} --kubeconfig=deep", "--kubeconfig deep: is nested too deeply"),
        (f"{IMPORT} --kubeconfig=tabs --context=other", "Context 'other' not found"),
        (f"{EXPORT} --export=a,b", "must name one service"),
        (f"{EXPORT} --export=a*b", "only at the end"),
        (f"{EXPORT} --export=a*=b", "cannot share one name"),
        (f"{EXPORT} --export=a=B.c", "the name must begin with a letter"),
        (f"{EXPORT} --export=a=b:0", "the port must be 1 to 65535"),
        (f"{EXPORT} --export=a=b --export=A=c", "names 'a' twice"),
        (f"{EXPORT} --export=a --import-all", "--import-all requires --import-namespace"),
    ],
)
def test_a_bad_setting_is_named(flags, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(cli, "configure_logging", lambda *_: None)
    monkeypatch.setattr(cli, "Sync", None)  # nothing may get as far as a connection
    for name, text in {"good": json.dumps(KUBECONFIG), "empty": "", "broken": "token: [secret"}.items():
        Path(name).write_text(text)
    Path("deep").write_text("- " * 10_000)
    Path("tabs").write_text(json.dumps(KUBECONFIG) + "\t# comment\n")
    Path("latin").write_text("secreté", "latin-1")
    unset = dict.fromkeys(name for name in os.environ if name.startswith(("ARTEMIS_", "KUBE")))
    result = CliRunner().invoke(cli.command, f"{BASE} {flags}".split(), env=unset)
    assert (result.exit_code, message in result.output) == (2, True), result.output
    assert "secret" not in result.output


def test_a_server_needs_no_scheme():
    client = connections.artemis_client(["127.0.0.1:8081, n2"], None, token_file=None, cacert=None, cert=None, key=None)
    assert client._configured_urls == ["http://127.0.0.1:8081", "http://n2:8080"]


def test_without_the_extra_the_command_says_how_to_install_it(monkeypatch):
    monkeypatch.setitem(sys.modules, "lightkube", None)
    with pytest.raises(SystemExit, match=r"pip install 'artemis-registry\[kubernetes\]'"):
        launcher.main()


def test_the_manual_has_every_metric_and_reason():
    table = (ROOT / "docs" / "kubernetes-sync.md").read_text("utf-8").partition("| metric `artemis_kubernetes_…`")[2]
    exported = re.findall(r"# TYPE artemis_kubernetes_(\w+)", generate_latest(Status([]).metrics).decode())
    assert set(re.findall(r"^\| `(\w+)` \|", table, re.MULTILINE)) == set(exported)
    assert [reason for reason in get_args(Reason) if f"`{reason}`" not in table] == []


@pytest.mark.slow
def test_the_extra_is_enough_without_the_server(tmp_path):
    uv("venv", "--python", sys.executable, tmp_path)
    command = [tmp_path / "bin" / "artemis-kubernetes", "--help"]
    uv("pip", "install", "--python", tmp_path, ROOT)
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr.count("\n"), "artemis-registry[kubernetes]" in done.stderr) == (1, 1, True)
    uv("pip", "install", "--python", tmp_path, f"{ROOT}[kubernetes]")
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
