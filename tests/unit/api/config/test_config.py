"""Settings: one table feeds flags, environment, TOML and the reference page; what is wrong is one line with the key."""

from __future__ import annotations

import importlib.metadata
import os
import re
import stat
from collections.abc import Mapping
from pathlib import Path

import pytest

from artemis.api.config import sources
from artemis.api.config.addresses import Address
from artemis.api.config.machine import Machine
from artemis.api.config.rules import read_secret, weaknesses
from artemis.api.config.settings import Config, HttpSettings
from artemis.api.config.sources import LiveSettings, ReloadResult, load
from artemis.api.config.table import ConfigError, settings
from artemis.leases.protection import ProtectionSettings
from tests.support.paths import ROOT
from tools import reference

PEERS = "n1=127.0.0.1:9081,n2=127.0.0.1:9082,n3=127.0.0.1:9083"
MEMBER = {"node_id": "n1", "peers": PEERS, "raft_listen": "127.0.0.1:9081"}


def read(flags: Mapping[str, str | bool] | None = None, **environ: str) -> Config:
    return load(flags or {}, environ)


def refused(flags: Mapping[str, str | bool] | None = None, **environ: str) -> str:
    with pytest.raises(ConfigError) as caught:
        load(flags or {}, environ)
    message = str(caught.value)
    assert "\n" not in message
    return message


def toml(tmp_path: Path, text: str) -> str:
    path = tmp_path / "node.toml"
    path.write_text(text, encoding="utf-8")
    return str(path)


# -- defaults and precedence ------------------------------------------------------------------------------------------


def test_without_any_setting_it_is_a_one_node_cluster_on_loopback() -> None:
    config = read()
    assert config.node_id == "n1"
    assert list(config.peers) == ["n1"]
    assert config.raft_listen is None
    assert config.listen == Address("127.0.0.1:8080")
    assert config.advertise == "http://127.0.0.1:8080"
    assert config.data_dir == Path(".artemis/n1")


def test_a_member_knows_every_peer_in_the_order_given() -> None:
    config = read({**MEMBER, "listen": "127.0.0.1:8081"})
    assert dict(config.peers) == {f"n{n}": Address(f"127.0.0.1:{9080 + n}") for n in (1, 2, 3)}
    assert config.advertise == "http://127.0.0.1:8081"


def test_flags_beat_the_environment_which_beats_the_file_which_beats_the_default(tmp_path: Path) -> None:
    path = toml(tmp_path, 'region = "file"\nzone = "file"\nlog_level = "error"\n')
    config = load({"region": "flag"}, {"ARTEMIS_REGION": "env", "ARTEMIS_ZONE": "env"}, path)
    assert (config.http.region_id, config.http.zone_id, config.log_level, config.log_format) == (
        "flag",
        "env",
        "error",
        "text",
    )


def test_the_file_is_named_by_the_flag_or_else_by_the_environment(tmp_path: Path) -> None:
    path = toml(tmp_path, 'region = "file"\n')
    assert read(ARTEMIS_CONFIG=path).http.region_id == "file"
    assert load({}, {"ARTEMIS_CONFIG": str(tmp_path / "missing")}, path).http.region_id == "file"


def test_an_empty_environment_variable_counts_as_not_set() -> None:
    assert read(ARTEMIS_LISTEN="") == read()


def test_peers_may_be_a_toml_table(tmp_path: Path) -> None:
    path = toml(tmp_path, 'node_id = "a"\n[peers]\na = "127.0.0.1:1"\n')
    assert load({}, {}, path).peers == {"a": Address("127.0.0.1:1")}


def test_booleans_and_lists_from_each_source(tmp_path: Path) -> None:
    path = toml(tmp_path, 'snake_default = false\ncontexts = ["/artemis-service", "/a/b"]\n')
    from_file = load({}, {}, path)
    assert from_file.http.snake_default is False
    assert from_file.http.contexts == ("/artemis-service", "/a/b")
    assert load({"snake_default": True}, {}, path).http.snake_default is True
    from_environment = read(ARTEMIS_SNAKE_DEFAULT="false", ARTEMIS_CONTEXTS="/x,/y")
    assert from_environment.http.snake_default is False
    assert from_environment.http.contexts == ("/x", "/y")


def test_rate_limits_are_a_table_or_pairs(tmp_path: Path) -> None:
    path = toml(tmp_path, "[rate_limits]\nregister = 5\nget-leases = 6\n")
    assert load({}, {}, path).http.rate_limits == {"register": 5, "get-leases": 6}
    assert read(ARTEMIS_RATE_LIMITS="register:5, get-leases: 6").http.rate_limits == {"register": 5, "get-leases": 6}
    for wrong in ("register", "register:x", "lookup:5", "register:0"):
        with pytest.raises(ConfigError, match="ARTEMIS_RATE_LIMITS = "):
            read(ARTEMIS_RATE_LIMITS=wrong)


def test_an_ipv6_address_is_written_in_brackets() -> None:
    config = read({"listen": "[::1]:8080"})
    assert config.listen == Address("[::1]:8080")
    assert config.advertise == "http://[::1]:8080"


def test_snake_ttl_is_a_setting_of_its_own() -> None:
    assert read(ARTEMIS_DEFAULT_TTL_MS="7000").http.snake_ttl_ms == 90_000
    assert read(ARTEMIS_SNAKE_TTL_MS="7000").http.snake_ttl_ms == 7_000


# -- what is refused --------------------------------------------------------------------------------------------------


TLS = {"tls_cert_file": "n1.crt", "tls_key_file": "n1.key"}


def test_a_node_with_a_certificate_announces_https() -> None:
    assert load(TLS, {}).advertise == "https://127.0.0.1:8080"


@pytest.mark.sample(25)
@pytest.mark.parametrize(
    ("flags", "parts"),
    [
        ({**MEMBER, "node_id": "n4"}, ["--node-id = n4", "n1, n2, n3"]),
        ({"peers": PEERS, "raft_listen": "127.0.0.1:9081"}, ["node_id is not set", "n1, n2, n3"]),
        ({"node_id": "n1", "peers": PEERS}, ["raft_listen is not set", "host:port"]),
        ({"raft_listen": "127.0.0.1:9081"}, ["--raft-listen = 127.0.0.1:9081", "peers"]),
        ({**MEMBER, "raft_listen": "127.0.0.1:9082"}, ["--raft-listen = 127.0.0.1:9082", "member n2"]),
        ({**MEMBER, "listen": "127.0.0.1:9081"}, ["--listen = 127.0.0.1:9081", "raft_listen"]),
        ({"node_id": "n1", "peers": "n1=h:1,n1=h:2"}, ["--peers = ", "n1 is given twice"]),
        ({"node_id": "n1", "peers": "n1=h:1,n2=H:1"}, ["--peers = ", "n1 and n2", "address"]),
        ({"node_id": "n1", "peers": "n1=0.0.0.0:1"}, ["--peers = ", "0.0.0.0"]),
        ({"node_id": "n1", "peers": "n1"}, ["--peers = n1", "id=host:port"]),
        ({"node_id": "n1", "peers": "n1=h:0"}, ["--peers = n1=h:0: h:0 is not host:port"]),
        ({"node_id": "../n1"}, ["--node-id = ../n1", "letters"]),
        ({"listen": "8080"}, ["--listen = 8080", "host:port"]),
        ({"listen": "127.0.0.1:65536"}, ["--listen = 127.0.0.1:65536", "1 to 65535"]),
        ({"listen": "0.0.0.0:80", "advertise": "http://h"}, ["--listen = 0.0.0.0:80", "access = warn", "insecure"]),
        ({"listen": "example.org:80"}, ["--listen = example.org:80", "access = warn"]),
        ({**MEMBER, "raft_listen": "0.0.0.0:9081"}, ["--raft-listen = 0.0.0.0:9081", "secret_file", "insecure"]),
        (
            {"listen": "0.0.0.0:80", "insecure": True},
            ["advertise = http://0.0.0.0:80 (default)", "clients cannot connect to 0.0.0.0"],
        ),
        ({"advertise": "ftp://h"}, ["--advertise = ftp://h", "http://"]),
        ({"advertise": "http://u:p@h"}, ["--advertise = ", "a host, and optionally a port and a path"]),
        ({"advertise": "http://0.0.0.0:1"}, ["--advertise = ", "0.0.0.0"]),
        ({"tls_cert_file": "n1.crt"}, ["tls_key_file is not set", "must be set together with tls_cert_file"]),
        (
            {"tls_client_certificates": "required"},
            ["--tls-client-certificates = required", "requires tls_cert_file and tls_ca_file"],
        ),
        ({"tls_members": "require", "tls_ca_file": "ca"}, ["--tls-members = require", "requires tls_cert_file"]),
        ({**TLS, "tls_crl_file": "crl"}, ["--tls-crl-file = crl", "requires tls_cert_file and tls_ca_file"]),
        ({"plain_listen": "127.0.0.1:1"}, ["--plain-listen = 127.0.0.1:1", "requires tls_cert_file"]),
        ({**TLS, "plain_listen": "127.0.0.1:8080"}, ["--plain-listen = 127.0.0.1:8080", "must differ from listen"]),
        ({**TLS, "plain_listen": "0.0.0.0:1"}, ["--plain-listen = 0.0.0.0:1", "access = warn"]),
        ({"probe_listen": "10.0.0.1:8080"}, ["--probe-listen = 10.0.0.1:8080", "its own port"]),
        ({"election_timeout_ms": "300"}, ["--election-timeout-ms = 300", "three times heartbeat_ms (100)"]),
        ({"heartbeat_ms": "400"}, ["election_timeout_ms = 500 (default)", "heartbeat_ms (400)"]),
        ({"heartbeat_ms": "0.1"}, ["--heartbeat-ms = 0.1", "an integer, 10 to 60000"]),
        ({"default_ttl_ms": "10"}, ["--default-ttl-ms = 10", "1000"]),
        ({"ttl_ms_max": "5000"}, ["default_ttl_ms = 20000 (default)", "5000"]),
        ({"request_timeout_ms": "99999"}, ["--request-timeout-ms = 99999", "30000"]),
        ({"reads_without_quorum": "maybe"}, ["--reads-without-quorum = maybe", "refuse or stale"]),
        ({"push_session_ms": "999"}, ["--push-session-ms = 999", "1000 to 18000000"]),
        ({"push_discovery_denied": "::1,nobody"}, ["--push-discovery-denied = ::1,nobody", "IP addresses"]),
        ({"protection_share_percent": "101"}, ["--protection-share-percent = 101", "1 to 100"]),
        ({"log_level": "loud"}, ["--log-level = loud", "debug, info, warning or error"]),
        ({"any_region": False}, ["--any-region = false", "region"]),
        ({"dns_listen": "0.0.0.0:53"}, ["--dns-listen = 0.0.0.0:53", "dns_allowed"]),
        ({"dns_listen": "127.0.0.1:53", "region": "a b"}, ["--region = a b", "with dns_listen"]),
        ({"xds_listen": "0.0.0.0:8502"}, ["--xds-listen = 0.0.0.0:8502", "requires access = warn or enforce"]),
        ({"xds_listen": "127.0.0.1:8080"}, ["--xds-listen = 127.0.0.1:8080", "must differ from listen"]),
        ({"contexts": "service/"}, ["--contexts = service/", "/artemis-service"]),
        ({"allowed_origins": "http://a/b"}, ["--allowed-origins = http://a/b", "without a path"]),
        ({"allowed_hosts": "a:80"}, ["--allowed-hosts = a:80", "without ports"]),
        ({"region": "a "}, ["--region = 'a '", "without spaces"]),
        ({"region": "a\nb"}, ["--region = 'a\\nb'", "printable"]),
    ],
)
def test_a_wrong_flag_is_one_line_with_key_value_and_what_is_allowed(
    flags: Mapping[str, str | bool], parts: list[str]
) -> None:
    message = refused(flags)
    for part in parts:
        assert part in message


@pytest.mark.parametrize(
    ("setting", "flags", "expected"),
    [
        ("xds_tls_listen", {}, []),
        ("xds_tls_listen", {"tls_client_certificates": "required"}, ["without the certificate that listen requires"]),
        ("xds_tls_listen", {"access": "warn"}, ["anyone who can reach xds_tls_listen"]),
        ("xds_plain_listen", {}, ["can be read and changed on the network"]),
    ],
)
def test_an_xds_port_that_is_less_secure_than_listen_is_a_weakness(setting, flags, expected):
    files = {f"tls_{name}_file": f"{name}.pem" for name in ("cert", "key", "ca")}
    secure = {
        **files,
        "access": "enforce",
        "tls_client_certificates": "accepted",
        "xds_listen": "0.0.0.0:8502",
        **flags,
    }
    assert weaknesses(read({**secure, setting: "127.0.0.1:8503"})) == []
    for found, part in zip(weaknesses(read({**secure, setting: "0.0.0.0:8503"})), expected, strict=True):
        assert part in found
    assert "must differ from xds_listen" in refused({**secure, setting: "127.0.0.1:8502"})
    assert "requires xds_listen" in refused({**files, setting: "127.0.0.1:8503"})
    assert "requires tls_cert_file" in refused({"xds_listen": "127.0.0.1:8502", setting: "127.0.0.1:8503"})
    without_tokens = {**secure, "access": "off", "tls_client_certificates": "required", setting: "0.0.0.0:8503"}
    assert "requires access = warn or enforce" in refused(without_tokens)


def test_an_open_xds_port_is_a_weakness_although_listen_is_on_loopback() -> None:
    assert weaknesses(read({"xds_listen": "0.0.0.0:8502", "access": "warn"})) == [
        "anyone who can reach xds_listen can read all services (access = warn)",
        "xDS streams and their tokens can be read on the network (no TLS for clients)",
    ]


def test_a_wrong_environment_variable_is_named() -> None:
    assert "ARTEMIS_HEARTBEAT_MS = x: must be an integer" in refused(ARTEMIS_HEARTBEAT_MS="x")


def test_an_unknown_environment_variable_is_refused_because_a_slip_would_start_another_cluster() -> None:
    message = refused(ARTEMIS_PEER=PEERS)
    assert "ARTEMIS_PEER = " in message
    assert "did you mean ARTEMIS_PEERS?" in message


def test_the_variables_kubernetes_sets_for_a_service_called_artemis_are_not_ours() -> None:
    config = read(
        ARTEMIS_SERVICE_HOST="10.0.0.1",
        ARTEMIS_SERVICE_PORT="80",
        ARTEMIS_SERVICE_PORT_HTTP="80",
        ARTEMIS_PORT="tcp://10.0.0.1:80",
        ARTEMIS_PORT_80_TCP_ADDR="10.0.0.1",
        ARTEMIS_UI_SERVICE_HOST="10.0.0.2",
    )
    assert config == read()


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ('peer = "n1=h:1"', ['peer = "n1=h:1"', "unknown setting", "did you mean peers?"]),
        ("[server]\nlisten = 1", ["server", "unknown setting"]),
        ('heartbeat_ms = "100"', ['heartbeat_ms = "100"', "an integer"]),
        ("heartbeat_ms = true", ["heartbeat_ms = true", "an integer"]),
        ("insecure = 1", ["insecure = 1", "true or false"]),
        ("listen = 8080", ["listen = 8080", "host:port"]),
        ('region = "a\\nb"', ['region = "a\\nb"', "printable"]),
        ('contexts = "/a/"', ['contexts = "/a/"', "path prefixes"]),
        ("[peers]\nn1 = 9081", ["peers", "9081 is not text", "host:port"]),
        ("listen = ", ["is not TOML", "Invalid value"]),
        ('listen = "a"\nlisten = "b"', ["is not TOML"]),
    ],
)
def test_a_wrong_toml_file_is_one_line_with_its_path(tmp_path: Path, text: str, parts: list[str]) -> None:
    path = toml(tmp_path, text)
    with pytest.raises(ConfigError) as caught:
        load({}, {}, path)
    message = str(caught.value)
    assert "\n" not in message
    for part in [path, *parts]:
        assert part in message


def test_a_byte_order_mark_is_no_part_of_the_first_key(tmp_path: Path) -> None:
    assert load({}, {}, toml(tmp_path, '\ufeffregion = "r"\n')).http.region_id == "r"


def test_a_file_in_another_encoding_is_told_which_to_use(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_text('region = "é"', encoding="latin-1")
    with pytest.raises(ConfigError, match="save the file as UTF-8"):
        load({}, {}, str(path))


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"missing\.toml: cannot be read: No such file"):
        load({}, {}, str(tmp_path / "missing.toml"))


# -- the secret -------------------------------------------------------------------------------------------------------


def secret_file(tmp_path: Path, content: bytes, mode: int = 0o600) -> Path:
    path = tmp_path / "secret"
    path.write_bytes(content)
    path.chmod(mode)
    return path


def test_the_secret_is_read_without_its_line_end(tmp_path: Path) -> None:
    assert read_secret(secret_file(tmp_path, b"0123456789abcdef\r\n")) == b"0123456789abcdef"


@pytest.mark.parametrize("content", [b"", b"\n", b"0123456789abcde\n", b"x" * 65_537])
def test_a_secret_that_is_empty_short_or_huge_is_refused(tmp_path: Path, content: bytes) -> None:
    with pytest.raises(ConfigError, match=r"secret_file = .* must have 16 to 65536"):
        read_secret(secret_file(tmp_path, content))


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620])
def test_a_secret_open_to_others_is_refused_with_the_command_that_helps(tmp_path: Path, mode: int) -> None:
    path = secret_file(tmp_path, b"0123456789abcdef", mode)
    with pytest.raises(ConfigError, match=f"chmod 600 {re.escape(str(path))}"):
        read_secret(path)


@pytest.mark.parametrize(
    ("owner", "user", "mode", "taken"),
    [
        (0, 10001, 0o640, True),  # a Kubernetes secret with fsGroup
        (0, 10001, 0o644, False),
        (0, 10001, 0o660, False),
        (0, 0, 0o640, False),
        (10001, 10001, 0o640, False),
        (10002, 10001, 0o640, False),
    ],
)
def test_only_a_secret_of_roots_may_be_readable_by_the_nodes_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: int, user: int, mode: int, taken: bool
) -> None:
    path = secret_file(tmp_path, b"0123456789abcdef", mode)
    real = Path.stat

    def of_owner(self: Path, *, follow_symlinks: bool = True) -> os.stat_result:
        found = list(real(self, follow_symlinks=follow_symlinks))
        found[stat.ST_UID] = owner
        return os.stat_result(found)

    monkeypatch.setattr(Path, "stat", of_owner)
    monkeypatch.setattr(os, "geteuid", lambda: user)
    if taken:
        assert read_secret(path) == b"0123456789abcdef"
    else:
        with pytest.raises(ConfigError, match="other users have access"):
            read_secret(path)


def test_a_missing_secret_and_a_directory_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be read"):
        read_secret(tmp_path / "none")
    with pytest.raises(ConfigError, match="regular file"):
        read_secret(tmp_path)


@pytest.mark.parametrize(
    ("flags", "open_to_others"),
    [
        ({}, []),
        ({"insecure": True}, ["access = off", "no TLS for clients", "no secret_file, no tls_members"]),
        ({"secret_file": "s", "access": "warn"}, ["access = warn", "no TLS for clients", "tls_members = off"]),
        ({"secret_file": "s", "access": "enforce"}, ["no TLS for clients", "tls_members = off"]),
        ({**TLS, "tls_ca_file": "ca", "tls_members": "require", "access": "enforce"}, []),
        ({**TLS, "tls_ca_file": "ca", "tls_members": "require", "tls_client_certificates": "required"}, []),
    ],
)
def test_what_is_open_to_other_machines_is_named(flags: Mapping[str, str | bool], open_to_others: list[str]) -> None:
    beyond = {"peers": "n1=10.0.0.1:2,n2=h:1", "node_id": "n1", "raft_listen": "10.0.0.1:2", "listen": "10.0.0.1:80"}
    found = weaknesses(read({**beyond, **flags} if flags else {}))
    assert len(found) == len(open_to_others)
    assert all(part in weakness for part, weakness in zip(open_to_others, found, strict=True))


# -- one table --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "text", ['reads_default = "session"', 'reads.default = "session"', '[reads]\ndefault = "session"']
)
def test_a_table_of_a_file_stands_for_the_first_word_of_its_settings(text: str, tmp_path: Path) -> None:
    assert load({}, {}, toml(tmp_path, text + "\n")).http.reads_default == "session"


def test_a_table_that_is_no_setting_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="reads"):
        load({}, {}, toml(tmp_path, '[reads]\ndefault = "session"\ndefalt = "stale"\n'))


def test_on_a_small_machine_the_defaults_are_those_of_the_declarations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sources, "this_machine", lambda: Machine(512 << 20, 1_024))
    config = read()
    assert (config.http, config.protection) == (HttpSettings(), ProtectionSettings())


def test_the_reference_page_equals_the_table() -> None:
    page = reference.PAGE.read_text(encoding="utf-8")
    assert page == reference.updated(page), "run make fix"
    assert all(f"| `{setting.key}` " in page for setting in settings().values())


@pytest.mark.parametrize("path", sorted((ROOT / "configs").glob("*.toml")), ids=lambda path: path.stem)
def test_each_example_file_loads_with_and_without_its_commented_lines(path: Path, tmp_path: Path) -> None:
    load({}, {}, str(path))
    text = path.read_text(encoding="utf-8")
    complete = re.sub(r"^# (\w+ = )", r"\1", text, flags=re.MULTILINE)
    assert complete != text
    load({}, {}, toml(tmp_path, complete))


def test_there_is_an_example_for_each_role() -> None:
    names = {path.stem for path in (ROOT / "configs").glob("*.toml")}
    assert names == {"embedded", "member", "development"}


# -- changes while a node runs ----------------------------------------------------------------------------------------


def live(path: str, **flags: str) -> LiveSettings:
    return LiveSettings(lambda: sources.read(flags, {}, path))


def test_some_settings_change_while_a_node_runs_and_the_others_are_named(tmp_path: Path) -> None:
    path = toml(tmp_path, 'access = "warn"\nregion = "one"\n')
    running = live(path, log_level="error")
    assert running.reload() == ReloadResult([], [])
    toml(tmp_path, 'access = "enforce"\nregion = "two"\nlog_level = "debug"\nquota_instances = 7\n')
    assert running.reload() == ReloadResult(["access", "quota_instances"], ["region"])
    config = running.config
    assert (config.http.access.mode, config.quota.instances) == ("enforce", 7)
    assert (config.http.region_id, config.log_level) == ("one", "error")
    assert running.reload() == ReloadResult([], ["region"])
    toml(tmp_path, 'region = "one"\n')
    assert running.reload() == ReloadResult(["access", "quota_instances"], [])
    assert running.config.http.access.mode == "off"


def test_with_a_wrong_setting_all_stay_as_they_were(tmp_path: Path) -> None:
    listens = 'listen = "0.0.0.0:8080"\nadvertise = "http://n1.test:8080"\n'
    running = live(toml(tmp_path, f'{listens}access = "enforce"\n'))
    for wrong in (
        f'{listens}access = "warn"\nregoin = "x"\n',
        'listen = "127.0.0.1:8080"\naccess = "off"\n',  # the node still listens beyond loopback
    ):
        toml(tmp_path, wrong)
        with pytest.raises(ConfigError):
            running.reload()
        assert running.config.http.access.mode == "enforce"


def test_tls_begins_with_a_restart_and_changes_without_one(tmp_path: Path) -> None:
    member = "".join(f'{key} = "{value}"\n' for key, value in MEMBER.items())
    tls = {**TLS, "tls_ca_file": "ca.crt"}
    files = "".join(f'{key} = "{value}"\n' for key, value in tls.items())
    running = live(toml(tmp_path, member))
    toml(tmp_path, f'{member}{files}tls_members = "accept"\n')
    assert running.reload() == ReloadResult([], ["advertise", *tls, "tls_members"])
    running = live(str(tmp_path / "node.toml"))
    toml(tmp_path, f'{member}{files}tls_members = "send"\n')
    assert running.reload() == ReloadResult(["tls_members"], [])


def test_a_secret_is_replaced_in_steps(tmp_path: Path) -> None:
    for name in ("old", "new"):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(f"the {name} secret of all members\n")
    old, new = (f"the {name} secret of all members".encode() for name in ("old", "new"))
    running = live(toml(tmp_path, f'secret_file = "{tmp_path}/old"\n'))
    assert list(running.secrets) == [old]
    toml(tmp_path, f'secret_file = ["{tmp_path}/old", "{tmp_path}/new"]\n')
    assert running.reload().changed == ["secret_file"]
    assert list(running.secrets) == [old, new]
    (tmp_path / "old").write_text("short")
    with pytest.raises(ConfigError, match="has 5 bytes"):
        running.reload()
    (tmp_path / "old").write_text("another secret of all members")
    assert running.reload().changed == ["secret_file"]


@pytest.mark.parametrize(
    "value", ["10", "0.6", "0x10y0", "true", "0.9.0", importlib.metadata.version("artemis-registry")]
)
def test_a_hold_that_does_not_name_the_previous_release_is_refused(value):
    with pytest.raises(
        ConfigError, match=r"must be 0\.10\.0, or empty.* first finalize its upgrade with version 0\.10\.0"
    ):
        load({"upgrade_hold": value}, {})
