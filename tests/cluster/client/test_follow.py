"""Views of services while real nodes are away, and calls by name to real servers."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from artemis.client import ArtemisClient, Instance, ServiceView
from jepsen_lite.cluster import Cluster
from jepsen_lite.waiting import until

pytestmark = pytest.mark.cluster


def one(service: str, name: str) -> Instance:
    return Instance(service_id=service, instance_id=name, url=f"http://{name}/")


def client_of(cluster: Cluster, cache_dir: Path | None = None) -> ArtemisClient:
    return ArtemisClient([address.url for address in cluster.addresses.values()], cache_dir=cache_dir)


def ids(view: ServiceView) -> set[str]:
    return {instance.instance_id for instance in view.instances}


@pytest.mark.slow
def test_applications_go_on_without_any_node_and_after_it(cluster: Cluster, service: str, tmp_path: Path) -> None:
    with client_of(cluster) as owner, client_of(cluster, tmp_path) as old:
        owner.register(one(service, "a"))
        view = old.follow(service)
        owner.register(one(service, "b"))
        until(lambda: ids(view) == {"a", "b"})
        cluster.kill(*cluster.running())
        until(lambda: view.stale)
        with client_of(cluster, tmp_path) as restarted:
            # It must return while all nodes are down. How soon is checked in virtual time, by
            # test_following_in_an_outage_takes_one_budget_and_a_stale_read.
            again = restarted.follow(service)
            for known in (view, again):
                assert {known.pick().instance_id for _ in range(2)} == {"a", "b"}
                assert known.stale
            cluster.heal()
            owner.register(one(service, "c"))
            for known in (view, again):
                until(lambda known=known: ids(known) == {"a", "b", "c"})  # type: ignore[misc]
                until(lambda known=known: not known.stale)  # type: ignore[misc]
    until(lambda: not any(thread.name == "artemis-client-feed" for thread in threading.enumerate()))
