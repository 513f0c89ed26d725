"""``artemis convert-config``: the files of the earlier servers, and what a node makes of the result."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from artemis.api.config.addresses import Address
from artemis.api.config.rate_limits import LIMIT_MAX
from artemis.api.config.settings import Config
from artemis.api.config.sources import load
from artemis.api.programs.cli import launcher, tools
from tests.support.paths import ROOT
from tests.support.sample_programs import RUST

SHIPPED_JAVA = """\
# as shipped
artemis.service.cluster.nodes=zone1:http://127.0.0.1:8080
artemis.service.cluster.node.status.force-up=true
artemis.service.registry.allow-from-other-zone=true
artemis.service.discovery.allow-from-other-zone = true
artemis.service.registry.instance.lease-manager.lease.ttl=20000
artemis.service.registry.legacy-instance.lease-manager.lease.ttl : 90000
artemis.service.registry.instance.lease-manager.clean-task.run-interval=100
artemis.service.registry.instance.lease-manager.lease-update-safe-checker.time-window=12000
artemis.service.registry.replicaton.batching.task-acceptor.max-buffer-size=1
artemis.service.registry.heartbeat.replication.batching-enabled=
artemis.service.discovery.versioned-cache.cache-count=3
"""
APPLICATION = "region.id=lab\nzone.id=zone1\napp.id=10001\napp.port=8080\napp.protocol=http\napp.path=\n"
NODES = "artemis.service.cluster.nodes="
THREE = f"{NODES}zone1:http://10.0.0.1:8080/ctx,http://10.0.0.2:8080/ctx/,http://10.0.0.3:8080/ctx\n"


@dataclass
class Converted:
    code: int
    path: Path
    out: str
    err: str

    @property
    def config(self) -> Config:
        """As a node reads it."""
        assert self.code == 0, self.err
        return load({}, {}, str(self.path))


Convert = Callable[..., Converted]


@pytest.fixture
def convert(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Convert:
    def run(
        content: str, *options: str, name: str = "old.properties", also: str = "", access: str = "warn"
    ) -> Converted:
        source, target = tmp_path / name, tmp_path / "node.toml"
        source.write_text(content)
        (tmp_path / "also.properties").write_text(also)
        extra = ["--also", str(tmp_path / "also.properties")] if also else []
        extra += ["--access", access] if access else []
        code = tools.main(["convert-config", str(source), str(target), "--force", *extra, *options])
        printed = capsys.readouterr()
        return Converted(code, target, printed.out, printed.err)

    return run


def test_the_shipped_java_files_make_a_node(convert: Convert) -> None:
    config = convert(APPLICATION, also=SHIPPED_JAVA, access="").config
    assert config.listen == Address("127.0.0.1:8080")
    http = config.http
    assert (http.region_id, http.zone_id, http.any_region, http.any_zone) == ("lab", "zone1", False, True)
    assert (http.default_ttl_ms, http.java_registry_ttl_ms) == (20_000, 90_000)
    assert config.protection.window_ms == 12_000
    assert len(config.peers) == 1


@pytest.mark.parametrize(
    ("content", "name", "keys"),
    [
        (
            APPLICATION + SHIPPED_JAVA,
            "old.properties",
            {
                "app.id",
                "app.protocol",
                "artemis.service.cluster.node.status.force-up",
                "artemis.service.registry.instance.lease-manager.clean-task.run-interval",
                "artemis.service.registry.replicaton.batching.task-acceptor.max-buffer-size",
                "artemis.service.discovery.versioned-cache.cache-count",
            },
        ),
        (RUST, "old.toml", {"server.node_id", "replication.enabled", "lease.cleanup_interval_secs"}),
    ],
)
def test_every_key_without_a_counterpart_is_named(convert: Convert, content: str, name: str, keys: set[str]) -> None:
    report = json.loads(convert(content, "--json", name=name).out)
    assert report["left"].keys() == keys
    assert all(report["left"].values())


def test_a_member_of_a_java_cluster(convert: Convert) -> None:
    options = ("--secret-file", "/s", "--advertise")
    config = convert(APPLICATION, *options, "http://10.0.0.2:8080", also=THREE).config
    assert config.peers == {f"10.0.0.{n}-8080": Address(f"10.0.0.{n}:9080") for n in (1, 2, 3)}
    assert config.node_id == "10.0.0.2-8080"
    assert (config.listen, config.raft_listen) == (Address("0.0.0.0:8080"), Address("0.0.0.0:9080"))
    assert config.secret_file == (Path("/s"),)
    others = [convert(APPLICATION, *options, f"http://10.0.0.{n}:8080", also=THREE).config.peers for n in (1, 3)]
    assert others == [config.peers, config.peers], "the same on every machine"


def test_following_the_hint_keeps_the_context_path(convert: Convert) -> None:
    asked = convert(APPLICATION, also=THREE)
    assert asked.code == 2
    assert not asked.path.exists()
    assert "add --advertise, one of http://10.0.0.1:8080/ctx, http://10.0.0.2:8080/ctx," in asked.err
    for url in ("http://10.0.0.1:8080/ctx", "http://10.0.0.1:8080"):
        config = convert(APPLICATION, "--secret-file=/s", "--advertise", url, also=THREE).config
        assert (config.advertise, config.http.contexts) == ("http://10.0.0.1:8080/ctx", ("/ctx",))


def test_the_secret_is_left_to_be_given(convert: Convert) -> None:
    """No file opens a cluster to everybody: the node says what is missing until there is a secret."""
    made = convert(APPLICATION, "--advertise", "http://10.0.0.2:8080", also=THREE)
    assert made.code == 0
    assert "set secret_file before the first start" in made.out
    text = made.path.read_text()
    assert "insecure" not in text
    with pytest.raises(Exception, match="requires secret_file"):
        assert made.config
    made.path.write_text(text.replace("# secret_file", "secret_file"))
    assert made.config.secret_file == (Path("/etc/artemis/secret"),)


def test_which_node_a_file_is_for(convert: Convert) -> None:
    ports = f"region.id=lab\napp.port=8081\n{NODES}a:http://127.0.0.1:8080,http://127.0.0.1:8081\n"
    config = convert(ports).config
    assert (config.node_id, config.raft_listen) == ("127.0.0.1-8081", Address("127.0.0.1:9081"))
    assert config.http.zone_id == "a"
    zones = f"{NODES}zone1:http://10.0.0.1:8080;zone2:http://10.0.0.2:8080,http://10.0.0.3:8080\n"
    assert convert(APPLICATION, "--secret-file=/s", also=zones).config.node_id == "10.0.0.1-8080"
    host = convert(APPLICATION + "host.ip=10.0.0.3\n", "--secret-file=/s", also=THREE)
    assert host.config.node_id == "10.0.0.3-8080"
    other = convert(APPLICATION, "--advertise", "http://10.0.0.2:8080", also=zones)
    assert "zone.id is zone1, but artemis.service.cluster.nodes has this node in zone2" in other.out
    unknown = convert(APPLICATION, "--advertise", "http://10.0.0.9:8080", also=zones)
    assert "--advertise http://10.0.0.9:8080: must be one of http://10.0.0.1:8080" in unknown.err


def test_a_value_for_this_host_beats_the_plain_one(convert: Convert) -> None:
    key = "artemis.service.registry.instance.lease-manager.lease.ttl"
    given = f"{key}=20000\n{key}.127.0.0.1=30000\n{key}.10.9.9.9=40000\n"
    made = convert(f"host.ip=127.0.0.1\nregion.id=lab\n{given}{NODES}z:http://127.0.0.1:8080")
    assert made.config.http.default_ttl_ms == 30_000
    assert f"{key}.10.9.9.9: " in made.out


def test_the_other_settings_of_a_java_file(convert: Convert) -> None:
    denied = "artemis.service.{}.ws-ip.black-list"
    limit = "artemis.service.{}.rate-limiter.{}"
    safe = "artemis.service.registry.instance.lease-manager.lease-update-safe-checker."
    given = [
        "artemis.service.websocket.session.ttl=600000",
        denied.format("service-heartbeat") + "=10.0.0.1,10.0.0.2",
        denied.format("service-discovery") + "=10.0.0.3",
        denied.format("service-discovery") + ".enabled=false",
        denied.format("service-discoveries") + "=",
        limit.format("registry", "default-rate-limit") + "=5000",
        limit.format("registry", "rate-limit-map") + "=heartbeat:7000, other:1",
        limit.format("status", "rate-limit-map") + "=get-leases:10",
        limit.format("cluster", "enabled") + "=false",
        safe + "enabled=false",
        safe + "percentage-threshold=70",
        NODES + "zone1:http://127.0.0.1:8080",
    ]
    config = convert(APPLICATION + "\n".join(given)).config
    push, protection = config.http.push, config.protection
    assert push.session_ms == 600_000
    assert push.heartbeat_denied == ("10.0.0.1", "10.0.0.2")
    assert push.discovery_denied == push.discoveries_denied == ()
    assert (protection.enabled, protection.share_percent) == (False, 30)
    assert config.http.rate_limits == {
        "register": 5_000,
        "heartbeat": 7_000,
        "unregister": 5_000,
        "get-leases": 10,
        "up-registry-nodes": LIMIT_MAX,
        "up-discovery-nodes": LIMIT_MAX,
    }


def test_a_member_of_a_rust_cluster(convert: Convert) -> None:
    config = convert(RUST, name="old.toml").config
    assert config.listen == Address("127.0.0.1:8080")
    assert config.peers == {f"127.0.0.1-{port}": Address(f"127.0.0.1:{port + 1_010}") for port in (8080, 8081, 8082)}
    assert (config.node_id, config.raft_listen) == ("127.0.0.1-8080", Address("127.0.0.1:9090"))
    assert (config.http.region_id, config.http.zone_id, config.http.any_region) == ("local", "zone1", True)
    assert (config.http.default_ttl_ms, config.http.snake_ttl_ms) == (120_000, 120_000)
    assert (config.log_level, config.log_format) == ("warning", "text")


def test_a_lease_as_short_as_the_clients_renewals_is_not_taken(convert: Convert) -> None:
    made = convert(RUST.replace("120", "30"), name="old.toml")
    assert made.config.http.snake_ttl_ms == 90_000
    assert "lease.ttl_secs: leases do expire here" in made.out


@pytest.mark.parametrize("value", ['"2m"', '"120"', "120", '"120000 ms"'])
def test_the_older_key_for_the_ttl_is_converted(convert: Convert, value: str) -> None:
    content = f'[server]\nlisten_addr = "127.0.0.1:8080"\n[registry]\nlease_ttl = {value}\n'
    assert convert(content, name="old.toml").config.http.snake_ttl_ms == 120_000


def test_how_others_reach_a_rust_member_is_asked(convert: Convert) -> None:
    content = RUST.replace("127.0.0.1:8080", "0.0.0.0:8080")
    assert "add --advertise" in convert(content, name="old.toml").err
    options = ("--advertise=http://127.0.0.1:8080", "--secret-file=/s")
    config = convert(content, *options, name="old.toml").config
    assert (config.node_id, config.raft_listen) == ("127.0.0.1-8080", Address("0.0.0.0:9090"))


@pytest.mark.parametrize(
    ("name", "content", "told"),
    [
        ("old.toml", "[lease]\nttl_secs = 999999\n", "lease.ttl_secs makes default_ttl_ms = 999999000: must be"),
        ("old.toml", "[server]\nlisten_addr = 'no'\n", "server.listen_addr makes listen = no: must be host:port"),
        ("old.toml", "[logging]\nlevel = 'loud'\n", "logging.level makes log_level = loud: must be debug, info"),
        ("old.toml", "[cluster]\nenabled = true\npeers = ['x:y']\n", "x:y is not host:port"),
        ("old.toml", "[server\n", "is not TOML"),
        ("old.toml", "[package]\nname = 'x'\n", "is not a file of the Rust server"),
        ("old.properties", "region.id=\\u00zz\n", "Invalid \\u escape sequence"),
        ("old.properties", "server.port=80\nartemis.lease.ttl=2m\n", "is not a file of a Java server"),
        ("old.properties", "region.id=lab\napp.port=70000\n", "app.port makes listen = 0.0.0.0:70000: must be"),
        ("old.properties", f"{NODES}http://h:1\n", "must be zone:url,url;zone:url"),
        ("old.properties", f"{NODES}z:h/:x\n", "must be zone:url,url;zone:url"),
        ("old.yaml", "a: b\n", "must end in .properties (Java server) or .toml (Rust server)"),
    ],
)
def test_nonsense_is_refused_by_name_and_nothing_is_written(
    convert: Convert, name: str, content: str, told: str
) -> None:
    made = convert(content, "--advertise=http://127.0.0.1:8080", name=name)
    assert made.code == 2
    assert told in made.err
    assert made.err.count("\n") == 1
    assert not made.path.exists()


def test_no_file_is_overwritten_by_accident(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    source, target, link = tmp_path / "old.toml", tmp_path / "node.toml", tmp_path / "same.toml"
    source.write_text(RUST)
    target.write_text("mine")
    link.symlink_to(source)
    for arguments, told in (
        ([str(target)], f"{target}: exists; --force overwrites it"),
        ([str(source), "--force"], f"{source}: is the INPUT"),
        ([str(link), "--force"], f"{link}: is the INPUT"),
        ([str(tmp_path / "no" / "out.toml")], "out.toml: No such file"),
    ):
        assert tools.main(["convert-config", str(source), *arguments]) == 2
        assert told in capsys.readouterr().err
    assert tools.main(["convert-config", str(tmp_path / "no.toml"), str(target)]) == 2
    assert "no.toml: No such file" in capsys.readouterr().err
    assert (source.read_text(), target.read_text()) == (RUST, "mine")


def test_without_a_command_the_help_is_shown_as_it_is(capsys: pytest.CaptureFixture[str]) -> None:
    assert tools.main([]) == 2
    lines = capsys.readouterr().err.splitlines()
    assert lines[0] == "Usage: artemis [OPTIONS] COMMAND [ARGS]..."
    assert "Inspect:" in lines


def test_the_command_is_installed_under_its_name() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    assert project["project"]["scripts"]["artemis"] == f"{launcher.__name__}:{launcher.run_tools.__name__}"


@pytest.mark.parametrize(("text", "value"), [("TRUE", True), ("True", True), ("FALSE", False), ("1", False)])
def test_booleans_are_read_as_java_reads_them(convert, text, value):
    switches = (
        "registry.allow-from-other-zone",
        "discovery.allow-from-other-zone",
        "service-heartbeat.ws-ip.black-list.enabled",
        "cluster.rate-limiter.enabled",
        "registry.instance.lease-manager.lease-update-safe-checker.enabled",
    )
    also = "".join(f"artemis.service.{key}={text}\n" for key in switches)
    also += f"artemis.service.service-heartbeat.ws-ip.black-list=10.0.0.1,\n{NODES}zone1:http://127.0.0.1:8080"
    config = convert(APPLICATION, also=also).config
    assert config.http.any_zone is config.protection.enabled is value
    assert bool(config.http.push.heartbeat_denied) is value
    assert (not config.http.rate_limits) is value


def test_json_has_each_setting_with_its_origin(convert):
    made = convert(APPLICATION, "--json", "--secret-file=/a,b", also=SHIPPED_JAVA)
    report = json.loads(made.out)
    assert report["settings"]["region"] == {"value": "lab", "origin": "region.id"}
    assert list(report) == ["source", "settings", "left", "remarks"]
    assert tomllib.loads(made.path.read_text())["secret_file"] == "/a,b"


def test_the_user_chooses_the_access_of_a_server_that_others_can_reach(convert):
    source = '[server]\nnode_id = "node1"\n'
    refused = convert(source, name="old.toml", access="")
    assert (refused.code, refused.path.exists(), "choose --access enforce" in refused.err) == (2, False, True)
    for mode in "enforce", "warn":
        assert convert(source, name="old.toml", access=mode).config.http.access.mode == mode


def test_a_single_rust_server_on_all_interfaces_needs_no_advertise(convert):
    made = convert('[server]\nnode_id = "node1"\n[logging]\nformat = "JSON"\n', name="old.toml")
    assert (made.config.node_id, made.config.log_format) == ("node1", "json")
    assert "has the name of this machine" in made.out
