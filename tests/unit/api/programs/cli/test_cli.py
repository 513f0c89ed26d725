"""The command line: help from the table, one-line errors, exit codes, real processes where only those can tell."""

from __future__ import annotations

import os
import re
import resource
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from artemis.api.config.addresses import Address
from artemis.api.config.settings import Config
from artemis.api.config.sources import LiveSettings
from artemis.api.config.table import advanced_settings, common_settings, flatten, format_value, settings
from artemis.api.programs.cli import node
from artemis.api.server.lifecycle import StartError
from jepsen_lite.cluster import free_ports
from tests.support.paths import ROOT

DOCS = ROOT / "docs"


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[Config]:
    """The configurations with which a node would have been run; no ``ARTEMIS_`` variable leaks in from outside."""
    configs: list[Config] = []

    def run_node(live: LiveSettings, *, rejoin: bool) -> int:
        configs.append(live.config)
        return 0

    monkeypatch.setattr(node, "run_node", run_node)
    return configs


def test_every_setting_has_a_flag_that_reaches_the_node(started: list[Config], tmp_path: Path) -> None:
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text("sixteen letters.")
    wanted: dict[str, str | bool] = {
        "node_id": "n2",
        "peers": "n1=127.0.0.1:1,n2=127.0.0.1:2",
        "raft_listen": "127.0.0.1:2",
        "data_dir": str(tmp_path),
        "bootstrap": False,
        "auto_rejoin": True,
        "consul_trusted_proxies": "10.0.0.0/8",
        "consul_remove_after_ms": "60001",
        "consul_node_meta": "rack=007",
        "upgrade_hold": "0.10.0",
        "cluster_name": "other",
        "secret_file": str(tmp_path / "secret"),
        "insecure": True,
        "listen": "127.0.0.1:3",
        "advertise": "http://127.0.0.1:4",
        "region": "r",
        "zone": "z",
        "any_region": False,
        "any_zone": False,
        "contexts": "/x",
        "allowed_origins": "https://tools.example:8443",
        "allowed_hosts": "registry.example",
        "snake_default": False,
        "reads_default": "stale",
        "reads_without_quorum": "stale",
        "rate_limiting": False,
        "rate_limits": "register=5",
        "request_timeout_ms": "5",
        "request_timeout_ms_max": "6",
        "body_bytes_max": "7",
        "items_max": "15",
        "cache_bytes_max": "8",
        "held_bytes_max": "16",
        "client_percent_max": "17",
        "client_percent_exempt": "10.0.0.0/8,192.0.2.1/32",
        "connections_max": "9",
        "sockets_max": "8",
        "watch_wait_ms_max": "13",
        "watch_bookmark_ms": "14",
        "change_cache_bytes_max": "12",
        "keep_alive_s": "10",
        "shutdown_timeout_s": "11",
        "default_ttl_ms": "2000",
        "java_registry_ttl_ms": "2001",
        "snake_ttl_ms": "2002",
        "ttl_ms_min": "1999",
        "ttl_ms_max": "2003",
        "plain_listen": "127.0.0.1:25",
        "probe_listen": "127.0.0.1:26",
        "readers": "2",
        "tls_cert_file": str(tmp_path / "cert"),
        "tls_key_file": str(tmp_path / "key"),
        "tls_ca_file": str(tmp_path / "ca"),
        "tls_crl_file": str(tmp_path / "crl"),
        "tls_members": "require",
        "tls_client_certificates": "required",
        "audit_file": str(tmp_path / "audit"),
        "audit_full": "refuse",
        "fast_path": False,
        "backup_dir": str(tmp_path / "backups"),
        "backup_every_s": "60",
        "backup_keep": "3",
        "history_bytes": "0",
        "import_cert_file": str(tmp_path / "import-cert"),
        "import_key_file": str(tmp_path / "import-key"),
        "access": "warn",
        "anonymous_read": "10.0.0.0/8",
        "anonymous_register": "192.0.2.1/32",
        "check_networks": "10.0.0.0/8",
        "check_ca_file": str(tmp_path / "check-ca"),
        "read_replica": True,
        "protection": False,
        "protection_share_percent": "16",
        "protection_leases_min": "17",
        "protection_window_ms": "1018",
        "protection_hold_ms": "1019",
        "quota_instances": "7",
        "operation_log_rows": "8",
        "operation_log_bytes": "9",
        "quota_bytes": "8",
        "quota_keys": "10",
        "quota_key_bytes": "11",
        "key_versions_bytes": "0",
        "quota_sessions": "12",
        "quota_instance_bytes": "9",
        "push_session_ms": "1020",
        "push_subscriptions_max": "21",
        "push_heartbeat_timeout_ms": "22",
        "push_message_bytes_max": "1024",
        "push_reload_on_subscribe": False,
        "push_heartbeat_denied": "10.0.0.1",
        "push_discovery_denied": "10.0.0.2",
        "push_discoveries_denied": "10.0.0.3",
        "dns_listen": "0.0.0.0:5",
        "dns_domain": "consul.",
        "dns_allowed": "10.0.0.0/8",
        "dns_ttl_s": "1",
        "dns_resolve_hosts": False,
        "xds_listen": "127.0.0.1:8502",
        "xds_tls_listen": "127.0.0.1:8503",
        "xds_plain_listen": "127.0.0.1:8504",
        "consul": True,
        "console": False,
        "heartbeat_ms": "50",
        "election_timeout_ms": "200",
        "log_level": "debug",
        "log_format": "json",
    }
    args: list[str] = []
    for setting in settings().values():
        value = wanted[setting.key]
        if isinstance(value, bool):
            args.append(setting.flag if value else f"--no-{setting.flag[2:]}")
        else:
            args += [setting.flag, value]
    assert node.main(args) == 0
    (config,) = started
    assert {key: format_value(value) for key, value in flatten(config).items()} == {
        key: format_value(value) for key, value in wanted.items()
    }


def test_environment_and_file_are_read(started: list[Config], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_text('region = "file"\nlisten = "127.0.0.1:5"\n', encoding="utf-8")
    monkeypatch.setenv("ARTEMIS_LISTEN", "127.0.0.1:6")
    assert node.main(["--config", str(path), "--zone", "flag"]) == 0
    (config,) = started
    assert (config.http.region_id, config.http.zone_id, config.listen) == ("file", "flag", Address("127.0.0.1:6"))


@pytest.mark.parametrize(
    ("args", "parts"),
    [
        (["--node-id", "n4", "--peers", "n1=h:1"], ["--node-id = n4", "n1"]),
        (["--nod-id", "n1"], ["--nod-id"]),
        (["--node-id"], ["--node-id", "argument"]),
        (["extra"], ["extra"]),
        (["--heartbeat-ms", "fast"], ["--heartbeat-ms = fast", "an integer, 10 to 60000"]),
    ],
)
def test_a_usage_error_is_one_line_on_stderr_and_exit_code_2(
    started: list[Config], capsys: pytest.CaptureFixture[str], args: list[str], parts: list[str]
) -> None:
    assert node.main(args) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.startswith("artemis-node: error: ")
    assert captured.err.count("\n") == 1
    for part in parts:
        assert part in captured.err
    assert started == []


def test_a_start_failure_is_one_line_on_stderr_and_exit_code_1(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def run_node(live: LiveSettings, *, rejoin: bool) -> int:
        raise StartError("the journal\nis damaged")

    monkeypatch.setattr(node, "run_node", run_node)
    assert node.main([]) == 1
    assert capsys.readouterr().err == "artemis-node: error: the journal is damaged\n"


def test_help_shows_each_setting_with_default_and_environment_name(capsys: pytest.CaptureFixture[str]) -> None:
    assert node.main(["--help"]) == 0
    words = " ".join(capsys.readouterr().out.split())
    for setting in settings().values():
        assert setting.flag in words
        # Help may break a line inside any text, also after a hyphen.
        expected = node.help_line(setting).replace(" ", "")
        assert expected in words.replace(" ", ""), setting.key
    assert "NODEFAULT" not in words, "what msgspec reports for a mutable default"
    for code in ("0 stopped by a signal", "1 could not start", "2 invalid flag or setting", "70 stopped itself"):
        assert code in words


def keys_of(sections) -> list[str]:
    return [setting.key for members in sections.values() for setting in members]


def test_help_and_reference_list_each_setting_once_and_the_common_ones_first(capsys) -> None:
    common, advanced = keys_of(common_settings()), keys_of(advanced_settings())
    assert sorted(common + advanced) == sorted(settings())
    assert {"node_id", "peers", "listen", "access", "check_networks"} <= set(common)
    assert {"fast_path", "push_session_ms", "heartbeat_ms"} <= set(advanced)

    def flags(text: str) -> list[str]:
        return [flag.replace("-", "_") for flag in re.findall(r"(?m)^  --([a-z-]+)", text)]

    assert node.main(["--help"]) == 0
    first, _, rest = capsys.readouterr().out.partition("\nAdvanced (")
    assert (flags(first), flags(rest)) == (["config", "rejoin", "version", *common], advanced)

    parts = (DOCS / "reference" / "settings.md").read_text("utf-8").split("\n## Advanced settings\n")
    assert [re.findall(r"(?m)^\| `(\w+)`", part) for part in parts] == [common, advanced]


@pytest.mark.slow
def test_a_setting_that_no_guide_mentions_is_advanced() -> None:
    guides = [page for page in DOCS.glob("*.md") if page.stem not in ("architecture", "performance", "upgrading")]
    text = "\n".join(page.read_text("utf-8") for page in guides)
    assert [key for key in keys_of(common_settings()) if not re.search(rf"`(--)?{key}`|\b{key} = ", text)] == []


def test_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert node.main(["--version"]) == 0
    assert capsys.readouterr().out.startswith("artemis-node, version ")


# -- real processes ---------------------------------------------------------------------------------------------------


def run_installed(*args: str, cwd: Path, before: Callable[[], None] | None = None) -> subprocess.CompletedProcess[str]:
    """Run the installed command to its end; ``before`` runs in its process first."""
    command = [str(Path(sys.executable).parent / "artemis-node"), *args]
    return subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=60, check=False, preexec_fn=before)


@pytest.mark.slow
@pytest.mark.parametrize("taken", ["listen", "raft_listen"])
def test_an_address_in_use_is_one_line_and_exit_code_1_and_nothing_is_written(taken: str, tmp_path: Path) -> None:
    used, unused = free_ports(2)
    with socket.socket() as other:
        other.bind(("127.0.0.1", used))
        other.listen()
        listen, raft = (used, unused) if taken == "listen" else (unused, used)
        result = run_installed(
            "--node-id=n1",
            f"--listen=127.0.0.1:{listen}",
            f"--raft-listen=127.0.0.1:{raft}",
            f"--peers=n1=127.0.0.1:{raft},n2=127.0.0.1:1",
            cwd=tmp_path,
        )
    assert result.returncode == 1
    assert (
        result.stderr
        == f"artemis-node: error: {taken} = 127.0.0.1:{used}: cannot listen there: Address already in use\n"
    )
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_a_secret_that_others_may_read_is_exit_code_2(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(b"0123456789abcdef")
    secret.chmod(0o644)
    result = run_installed("--secret-file", str(secret), cwd=tmp_path)
    assert result.returncode == 2
    assert result.stderr.count("\n") == 1
    assert f"chmod 600 {secret}" in result.stderr


@pytest.mark.slow
def test_a_data_directory_that_cannot_be_made_is_exit_code_1(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    result = run_installed(f"--listen=127.0.0.1:{free_ports(1)[0]}", "--data-dir=file/below", cwd=tmp_path)
    assert result.returncode == 1
    assert result.stderr == "artemis-node: error: data_dir = file/below: cannot be created: Not a directory\n"


@pytest.mark.slow
def test_a_data_directory_that_is_a_file_is_exit_code_1(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    result = run_installed(f"--listen=127.0.0.1:{free_ports(1)[0]}", "--data-dir=file", cwd=tmp_path)
    assert result.returncode == 1
    assert result.stderr == "artemis-node: error: data_dir = file: is not a directory\n"


@pytest.mark.slow
@pytest.mark.skipif(not Path("/sys").is_dir(), reason="needs a directory in which nobody can make a file")
def test_a_data_directory_that_cannot_be_written_says_who_must_be_able_to(tmp_path: Path) -> None:
    result = run_installed(f"--listen=127.0.0.1:{free_ports(1)[0]}", "--data-dir=/sys", cwd=tmp_path)
    assert result.returncode == 1
    assert result.stderr.startswith("artemis-node: error: data_dir = /sys: lock: ")
    assert f"uid {os.geteuid()} must be able to write there" in result.stderr
    assert result.stderr.count("\n") == 1


@pytest.mark.slow
def test_too_few_open_files_are_exit_code_1_with_the_number_needed(tmp_path: Path) -> None:
    def limit() -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (150, 150))

    result = run_installed(f"--listen=127.0.0.1:{free_ports(1)[0]}", cwd=tmp_path, before=limit)
    assert result.returncode == 1
    assert "the limit of open files is 150; more than 200 are needed" in result.stderr
    assert result.stderr.count("\n") == 1


def test_rejoin_without_other_members_is_refused(
    started: list[Config], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """No cluster could ever connect to it."""
    assert node.main(["--rejoin"]) == 2
    assert "--rejoin: without peers and raft_listen" in capsys.readouterr().err
    monkeypatch.setenv("ARTEMIS_REJOIN", "true")
    assert node.main([]) == 2
    assert "unknown setting; --rejoin is a flag only" in capsys.readouterr().err
    assert started == []


def test_rejoin_is_a_decision_for_one_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """A file or an environment that held it would silently take a member's data for gone at every restart."""
    seen: list[bool] = []

    def run_node(live: LiveSettings, *, rejoin: bool) -> int:
        seen.append(rejoin)
        return 0

    monkeypatch.setattr(node, "run_node", run_node)
    two = ["--node-id=n1", "--peers=n1=127.0.0.1:1,n2=127.0.0.1:2", "--raft-listen=127.0.0.1:1"]
    assert node.main([]) == 0
    assert node.main([*two, "--rejoin"]) == 0
    assert seen == [False, True]
    assert "rejoin" not in settings()


@pytest.mark.slow
def test_a_node_does_not_load_what_only_tls_links_and_the_console_need() -> None:
    code = "import sys, artemis.api.programs.cli.node; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert "pysyncobj" in loaded
    assert not {"cryptography", "httpx", "jinja2"} & set(loaded)
