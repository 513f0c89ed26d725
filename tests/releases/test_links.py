"""A region that runs this version and one that runs the previous release can be linked, in both directions."""

import json

import pytest

from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.releases.writes import BY, Writer, instance, key

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def command(node, *arguments):
    """Run the ``artemis`` command of the node's own version, and return its output."""
    done = node.installation.run("artemis", "--timeout=60s", *arguments, **node.cli_environment)
    assert done.returncode == 0, done.stderr
    return done.stdout


def instances(node, service_id):
    found = node.http.get("/api/discovery/service", params={"service_id": service_id}).json()
    return (found.get("service") or {}).get("instances") or []


def is_accepted(exporter, invitation):
    headers = {"authorization": f"Bearer {json.loads(invitation)['token']}"}
    return exporter.http.get("/api/export?cursor=now&wait=0", headers=headers).is_success


@pytest.mark.parametrize("exporter_is_new", [False, True], ids=["from-the-release", "to-the-release"])
def test_a_link_between_versions(comparison, tmp_path, exporter_is_new):
    versions = (comparison.new, comparison.old) if exporter_is_new else (comparison.old, comparison.new)
    file, ports = tmp_path / "invitation", free_ports(4)
    with (
        versions[0].node(tmp_path / "eu", ports[:2], "--region=eu") as eu,
        versions[1].node(tmp_path / "us", ports[2:], "--region=us") as us,
    ):
        exporter, importer = Writer(eu), Writer(us)

        def register(service, name, **fields):
            exporter.register(instance(service, name, region_id="eu", **fields))

        def expect(service, *names):
            importer.wait_for_listed(service, {f"{name}@eu" for name in names})

        # The whole export
        register("orders", "first", metadata={"city": "Zürich"})
        register("orders", "checked", checks=[{"type": "ttl", "ttl_ms": 600_000, "initial": "passing"}])
        register("stock", "private")
        first_invitation = command(eu, "region", "export", "us", "--service=orders*")
        file.write_text(first_invitation)
        command(us, "region", "import", file)
        expect("orders@eu", "first", "checked")
        renamed = [
            each | {"service_id": "orders@eu", "instance_id": f"{each['instance_id']}@eu"}
            for each in instances(eu, "orders")
        ]
        assert sorted(instances(us, "orders@eu"), key=str) == sorted(renamed, key=str)
        expect("stock@eu")

        # Changes
        exporter.send("POST", "/api/checks/report", key("orders", "checked", "eu") | {"verdict": "warning"})
        register("orders", "second")
        expect("orders@eu", "first", "checked", "second")
        exporter.send("POST", "/api/checks/report", key("orders", "checked", "eu") | {"verdict": "failing"})
        exporter.send("POST", "/api/pull-out", {"instance": key("orders", "first", "eu")} | BY)
        expect("orders@eu", "second")
        importer.send("POST", "/api/failover", {"service_id": "orders", "regions": ["eu"]} | BY)
        expect("orders", "second")

        # A resync
        command(eu, "region", "export", "us", "--all", "--update")
        expect("stock@eu", "private")

        file.write_text(command(eu, "region", "export", "us", "--rotate", f"--url={eu.url}"))
        command(us, "region", "import", file)
        until(lambda: not is_accepted(eu, first_invitation), "the old secret ends")
        exporter.by_key("unregister", [instance("orders", "second", region_id="eu")])
        expect("orders")
        assert importer.link_states() == {"eu": "current"}
