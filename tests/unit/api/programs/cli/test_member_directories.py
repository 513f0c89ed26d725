"""The directories of ``artemis tls init``, and changes of members. No node runs."""

from __future__ import annotations

import shutil
import socket
from pathlib import Path

import pytest

from artemis.api.config.addresses import Address
from artemis.api.config.sources import load
from artemis.api.config.tls import load_certificates
from artemis.api.jobs import backups
from artemis.api.programs.cli.authority import hosts_of
from artemis.api.programs.cli.commands import member
from artemis.api.programs.cli.output import CommandError
from artemis.cluster.upgrade_hold import PREVIOUS_RELEASE
from artemis.consensus.members import ClusterMember, ConfigChange, Configuration, apply_change, format_address
from artemis.errors import Unavailable
from tests.support.cluster_directory import THREE, append, artemis, content, settings


def hosts(name):
    return hosts_of(Path("cluster", name, "cert.pem").read_bytes())


def peers():
    return {path.parent.name: list(settings(path.parent.name)["peers"]) for path in Path().glob("*/*/member.toml")}


class Members:
    """Stands in for the HTTP API, with the cluster's own rules for changes."""

    def __init__(self):
        self.config = Configuration(
            tuple(ClusterMember(f"n{n}", voter=True, address=(f"127.0.0.{n}", 9443)) for n in (1, 2, 3))
        )
        self.report = {}

    @property
    def content(self):
        rows = [
            {"node_id": each.node_id, "address": format_address(each.address), "votes": each.voter, "connected": False}
            for each in self.config.members
        ]
        return {"members": rows, "removed": list(self.config.removed), **self.report}

    def write(self, _path, body):
        if "replaces" in body:
            self.config = apply_change(self.config, ConfigChange("remove", body["replaces"]), lambda _: None)
        address = Address(body["address"]) if "address" in body else None
        change = ConfigChange(body["change"], body["id"], address and (address.host, address.port))
        self.config = apply_change(self.config, change, lambda _: None)
        return self


@pytest.fixture(autouse=True)
def members(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("os.fsync", lambda _: None)
    found = Members()
    monkeypatch.setattr(member, "read", lambda _path: found.content)
    monkeypatch.setattr(member, "write", found.write)
    monkeypatch.setattr(member, "is_denied", lambda _right: False)
    assert artemis(f"tls init cluster {THREE}") == 0
    return found


def test_init_can_be_repeated_but_changes_no_other_cluster():
    Path("cluster/n3/member.toml").unlink()
    assert artemis(f"tls init cluster {THREE}") == 0
    before = content()
    assert (artemis(f"tls init cluster {THREE}"), artemis("tls init cluster n1=127.0.0.1:8443")) == (0, 2)
    assert (content(), len(peers())) == (before, 3)


@pytest.mark.parametrize(
    "wrong",
    [
        "n1=127.0.0.1:1 n2=127.0.0.1:1",
        "n1=0.0.0.0:1",
        "n1=127.0.0.1:1 --backup-dir here",
        "n1=127.0.0.1:1 --cluster-name a/b",
        "n1=127.0.0.1:1 --raft-port 1",
        "n1=127.0.0.1:1 n2=127.0.0.1:2 --raft-port 3",
    ],
)
def test_init_writes_nothing_that_a_node_would_refuse(wrong):
    assert (artemis(f"tls init other {wrong}"), Path("other").exists()) == (2, False)


def test_a_renewal_keeps_the_names_unless_it_gives_others():
    assert artemis("tls issue cluster n2 127.0.0.2 registry.example") == artemis("tls issue cluster n2") == 0
    assert hosts("n2") == ["n2", "registry.example", "127.0.0.2"]
    assert (artemis("tls issue cluster n2 ::1"), hosts("n2")) == (0, ["n2", "::1", "127.0.0.2"])


def test_a_certificate_keeps_the_host_that_its_member_advertises_and_a_client_has_none():
    text = Path("cluster/n1/member.toml").read_text().replace("https://127.0.0.1:", "https://one.example:")
    Path("cluster/n1/member.toml").write_text(f"{text}mistyped = 1\n")
    assert artemis("tls issue cluster n1 xds.example") == artemis("tls issue cluster shop xds.example") == 0
    assert (hosts("n1"), hosts("shop")) == (["n1", "xds.example", "one.example"], ["shop", "xds.example"])


def listens(name):
    return [settings(name)[key] for key in ("listen", "raft_listen", "advertise")]


def test_a_member_with_a_host_name_listens_on_all_addresses(monkeypatch):
    def resolve(host, port):
        if host == "unknown.test":
            raise socket.gaierror
        families = {"six.test": [socket.AF_INET6]}.get(host, [socket.AF_INET6, socket.AF_INET])
        return [(family, socket.SOCK_STREAM, 0, "", (host, port)) for family in families]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    assert artemis("tls init named a=one.test:443 b=six.test:443 c=unknown.test:443 d=localhost:443") == 0
    found = [settings(f"../named/{name}")["listen"] for name in "abcd"]
    assert found == ["0.0.0.0:443", "[::]:443", "0.0.0.0:443", "localhost:443"]
    assert artemis("member add n4 four.test:9443 --directory cluster") == 0
    assert listens("n4") == ["0.0.0.0:8443", "0.0.0.0:9443", "https://four.test:8443"]
    assert artemis("member add n5 four.test:9444 --client-port 8443 --directory cluster") == 2
    assert artemis("member move n2 two.test:9443 --directory cluster") == 0
    assert listens("n2") == ["0.0.0.0:8443", "0.0.0.0:9443", "https://two.test:8443"]
    assert artemis("member move n2 [::1]:9443 --directory cluster") == 0
    assert listens("n2") == ["[::1]:8443", "[::1]:9443", "https://[::1]:8443"]


def test_init_takes_the_name_and_the_raft_port_and_a_new_member_follows_them(members):
    shutil.rmtree("cluster")
    assert artemis(f"tls init cluster {THREE.replace('8443', '443')} --cluster-name shop --raft-port 9443") == 0
    assert artemis("member add n4 127.0.0.4:9443 --directory cluster") == 0
    assert listens("n4") == ["127.0.0.4:443", "127.0.0.4:9443", "https://127.0.0.4:443"]
    assert [settings(name)["cluster_name"] for name in peers()] == ["shop"] * 4


@pytest.mark.parametrize("change", ["add n4", "replace n2 n4"])
def test_a_new_certificate_has_the_names_that_all_voters_share_except_those_of_members(change):
    shared = "lb.example 127.0.0.100 n1 n2 127.0.0.1 127.0.0.2"
    for name, own in ("n1", "two.example"), ("n2", ""), ("n3", "two.example"):
        assert artemis(f"tls issue cluster {name} {shared} {own}") == 0
    assert artemis(f"member {change} 127.0.0.4:9443 --directory cluster") == 0
    assert hosts("n4") == ["n4", "lb.example", "127.0.0.4", "127.0.0.100"]


@pytest.mark.slow
def test_a_new_member_inherits_what_the_voters_share(members, capsys):
    assert artemis("tls issue cluster old") == artemis("tls revoke cluster old") == 0
    for n in (1, 2, 3):
        shutil.copy("cluster/crl.pem", f"cluster/n{n}")
        append(f"n{n}", f'# ours\nzone = "z{n}"\nprobe_listen = "127.0.0.{n}:8081"\ntls_crl_file = "crl.pem"')
    append("n2", f'upgrade_hold = "{PREVIOUS_RELEASE}"')
    assert artemis("member add n4 127.0.0.4:9443 --directory cluster") == 0
    assert "does not inherit zone," in capsys.readouterr().err
    shutil.copytree("cluster/n4", "elsewhere")
    config = load({}, {}, "elsewhere/member.toml")
    assert (config.listen, config.http.probe_listen, config.http.zone_id) == ("127.0.0.4:8443", "127.0.0.4:8081", "")
    assert (config.http.access.mode, config.upgrade_hold) == ("enforce", PREVIOUS_RELEASE)
    assert load_certificates(config).problems() == []
    assert Path("cluster/ca-key.pem").read_bytes() not in content("elsewhere").values()
    assert "# ours" in Path("cluster/n2/member.toml").read_text()


def test_a_hold_that_only_the_running_members_have_is_inherited(members):
    members.report = {"rollback_version": PREVIOUS_RELEASE, "upgrade_hold_members": ["n1"]}
    assert artemis("member add n4 127.0.0.4:900 --directory cluster --client-port 443") == 0
    assert settings("n4")["advertise"] == "https://127.0.0.4:443"
    assert [settings(name)["upgrade_hold"] for name in peers()] == [PREVIOUS_RELEASE] * 4


@pytest.mark.parametrize("option", ["", "--directory cluster"])
def test_the_replacement_of_a_promoted_read_replica_becomes_a_voter(option):
    assert artemis("member add r1 127.0.0.9:9443 --read-replica --directory cluster") == 0
    assert artemis("member add r1 127.0.0.9:9443 --directory cluster") == 2
    assert artemis(f"member promote r1 {option}") == 0
    assert artemis("member replace r1 n4 127.0.0.9:9443 --directory cluster") == 0
    assert ("read_replica" in settings("n4"), peers()["n1"]) == (False, ["n1", "n2", "n3", "n4"])


@pytest.mark.slow
def test_the_directories_list_the_voters_and_those_that_will_vote():
    text = Path("cluster/n2/member.toml").read_text()
    Path("cluster/n2/member.toml").write_text(text.replace("peers.n1", "[peers]\nn1").replace("peers.", ""))
    for change in ("add r1 127.0.0.9:9443 --read-replica", "add n4 127.0.0.4:9443", "remove n1"):
        assert artemis(f"member {change} --directory cluster") == 0
    voters = ["n2", "n3", "n4"]
    assert peers() == {**dict.fromkeys(voters, voters), "r1": [*voters, "r1"]}
    assert artemis("member replace r1 r2 127.0.0.9:9443 --directory cluster") == 0
    assert (settings("r2")["read_replica"], peers()["n2"]) == (True, voters)
    assert (artemis("member promote r2 --directory cluster"), peers()["n2"]) == (0, [*voters, "r2"])
    assert artemis("tls revoke cluster n1") == 0


@pytest.mark.parametrize(("option", "address"), [("", "127.0.0.2:9443"), ("--force", "127.0.0.4:9443")])
def test_only_a_forced_move_is_written_before_it_is_committed(monkeypatch, option, address):
    def not_committed(_path, _body):
        raise CommandError("it may still happen", 5) from Unavailable("no leader", definite=False)

    monkeypatch.setattr(member, "write", not_committed)
    assert artemis(f"member move n2 127.0.0.4:9443 --directory cluster {option}") == 5
    assert (settings("n2")["raft_listen"], settings("n1")["peers"]["n2"]) == (address, address)


def test_a_moved_member_gets_its_address_everywhere():
    assert artemis("tls issue cluster n2 127.0.0.2 registry.example") == 0
    assert artemis("member move n2 [::1]:9444 --directory cluster") == 0
    moved = [settings("n2")[key] for key in ("listen", "advertise", "raft_listen")]
    assert moved == ["[::1]:8443", "https://[::1]:8443", "[::1]:9444"]
    assert (hosts("n2"), settings("n3")["peers"]["n2"]) == (["n2", "registry.example", "::1"], "[::1]:9444")


@pytest.mark.slow
@pytest.mark.parametrize(
    "change", ["add n4 127.0.0.4:9443", "replace n2 n4 127.0.0.4:9443", "move n2 127.0.0.4:9443", "remove n2"]
)
def test_a_change_is_completed_by_its_repetition_whichever_write_has_failed(members, monkeypatch, change):
    line, config, write = f"member {change} --directory cluster", members.config, backups.write
    shutil.copytree("cluster", "before/cluster")
    written, failing = [], None

    def failing_write(path, *arguments):
        written.append(path)
        if path == failing:
            raise OSError(28, "No space left on device")
        write(path, *arguments)

    monkeypatch.setattr(backups, "write", failing_write)
    assert artemis(line) == 0
    expected, paths, done = {name: settings(name) for name in peers()}, list(written), content()
    assert (artemis(line), content()) == (0, done)
    for path in paths:
        shutil.rmtree("cluster")
        shutil.copytree("before/cluster", "cluster")
        members.config, failing = config, path
        assert artemis(line) == 5
        failing = None
        assert (artemis(line), {name: settings(name) for name in peers()}) == (0, expected), path
        for name in expected:
            assert load_certificates(load({}, {}, f"cluster/{name}/member.toml")).problems() == []


@pytest.mark.parametrize(
    "line",
    [
        "add n4 127.0.0.4:9443 --directory other",  # another cluster with the same ids
        "add ../n4 127.0.0.4:9443 --directory cluster",
        "add n4 127.0.0.4:900 --directory cluster",
        "add n4 127.0.0.3:9443 --directory cluster",
        "add n3 127.0.0.4:9443 --directory cluster",
        "add n3 127.0.0.3:9443 --directory cluster --read-replica",
        "add n4 127.0.0.3:10443 --directory cluster",  # its client port is the Raft port of n3
        "move n2 127.0.0.3:9444 --directory cluster",  # it would keep its client port, which n3 has
        "add n4 127.0.0.4:9443 --client-port 1",
        "replace n2 n4 127.0.0.4:9443 --directory keyless",
    ],
)
def test_a_wrong_change_changes_neither_the_cluster_nor_a_file(members, line):
    assert artemis(f"tls init other {THREE.replace('8443', '7443')}") == 0
    shutil.copytree("cluster", "keyless", ignore=shutil.ignore_patterns("ca-key.pem"))
    before = members.config, content(".")
    assert (artemis(f"member {line}"), (members.config, content("."))) == (2, before)
