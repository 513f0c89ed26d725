"""What the commands and the client of this version must do against a node of the previous release.

They have no fallback for it. So the calls of an upgrade, an emergency and a running application must send nothing that
it refuses, and no other command may get past a guard there.
"""

import pytest

from artemis.client import ArtemisClient, Instance, KeyChanges, WatchChanges
from artemis.errors import InvalidInput
from jepsen_lite.cluster import free_ports
from tests.releases.installation import Installation
from tests.releases.writes import Writer, instance
from tools.releases import previous_release

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Installation(previous_release().install()).node(tmp_path_factory.mktemp("node"), free_ports(2)) as node:
        yield node


@pytest.fixture
def artemis(node, current, tmp_path):
    def artemis(line, code=0):
        done = current.run("artemis", "--timeout=60s", *line.split(), cwd=tmp_path, **node.cli_environment)
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr

    return artemis


def test_the_commands_of_the_upgrade_procedure_work(artemis, tmp_path):
    assert previous_release().version in artemis("status")
    artemis("snapshot save artemis.backup")
    artemis("snapshot inspect artemis.backup")
    (tmp_path / "member.toml").write_text(f'upgrade_hold = "{previous_release().version}"')
    artemis("config check member.toml")


@pytest.mark.parametrize(
    ("service", "line"),
    [
        ("by-instance", "pull-out by-instance b"),
        ("by-machine", "pull-out --ip 127.0.10.2"),
        ("by-zone", "pull-out by-zone --zone z2 --min-available 1 --for 1h"),
        ("by-group", "pull-out by-group --group next --zone z2"),
        ("canary", "canary rollback canary next"),
    ],
)
def test_the_commands_of_an_emergency_work(artemis, node, service, line):
    writer, ip = Writer(node), "127.0.10.2" if service == "by-machine" else "127.0.10.3"
    writer.register(instance(service, "a"), instance(service, "b", ip=ip, zone_id="z2", group_id="next"))
    share = {"service_id": service, "rule": "canary", "canary": {"group_id": "next", "percent": 10}}
    writer.send("POST", "/api/rules/set", share | {"by": "ann", "reason": "version 2"})
    artemis(f"{line} --reason errors")
    assert writer.listed(service) == {"a"}


def test_a_bring_back_fails_where_it_could_end_the_pull_out_of_another_author(artemis, node):
    writer = Writer(node)
    writer.register(instance("kept-out", "a"), instance("kept-out", "b"))
    artemis("pull-out kept-out b --by ann --reason errors")
    assert "older version" in artemis("bring-back kept-out b --by patching --reason patched", 2)
    assert writer.listed("kept-out") == {"a"}


def test_the_calls_of_a_running_application_work(node):
    with ArtemisClient([node.url], token=node.token) as client:
        since = client.keys.put("app/limit", b"1")
        registration = client.register(Instance(service_id="app", instance_id="a", url="http://127.0.0.1:9000/"))
        assert [each.instance_id for each in client.lookup("app").instances] == ["a"]
        assert client.follow("app").pick().instance_id == "a"
        assert next(each for each in client.watch(["app"], since=since) if isinstance(each, WatchChanges)).changes
        with client.lock("app/work") as lock:
            client.keys.put("app/limit", b"2", lock=lock)
        assert client.keys.get("app/limit").value == b"2"
        assert next(each for each in client.keys.watch("app/", since=since) if isinstance(each, KeyChanges)).changes
        with pytest.raises(InvalidInput, match="force"):  # such a node would delete any prefix
            client.keys.delete_prefix("")
        assert client.keys.delete("app/limit")
        registration.unregister()
        assert not client.lookup("app").instances


def test_a_command_changes_nothing_if_the_node_lacks_its_guard(artemis, node):
    writer = Writer(node)
    writer.register(instance("guarded", "a"))
    artemis("kv put guarded/key old")
    artemis("kv put guarded/key new")
    history = artemis("kv history guarded/")
    for line, code in (
        ("register guarded b --url http://127.0.0.1:1/", 1),
        ("unregister guarded a", 1),
        ("kv delete --prefix guarded/", 2),
        ("kv delete --prefix guarded/ --dry-run", 2),
        ("kv restore guarded/ --to 1", 2),
        ("kv purge guarded/key", 2),
    ):
        assert "may run an older version" in artemis(line, code)
    assert (writer.listed("guarded"), artemis("kv history guarded/")) == ({"a"}, history)
    artemis("kv delete guarded/key")


@pytest.mark.parametrize(
    ("first", "harmful"),
    [
        ("token create shop --right read", "token create shop --right admin"),
        ("team set shop --service shop-", "team set shop --service cart-"),
        ("region export us --all --url http://127.0.0.1:1", "region export us --service a- --url http://127.0.0.1:1"),
    ],
)
def test_the_node_enforces_the_guards_that_commands_leave_to_it(artemis, first, harmful):
    artemis(first)
    assert "--force" in artemis(harmful, 1)
    artemis(f"{harmful} --force")


def test_a_list_in_one_value_is_refused_although_the_node_lacks_that_guard(artemis):
    line = "token create listed --right register --exact-service a,b"
    artemis(line, 2)
    artemis(f"{line} --force")
