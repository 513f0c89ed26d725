"""Situations of pull-outs and bring-backs."""

from artemis.client import Machine
from tests.support.entrances import AUTHOR, AUTHOR_FLAGS, Form, Post, Row


def two_machines(site):
    site.register("orders", "a", "10.0.0.1")
    site.register("orders", "b", "10.0.0.2")


def listed(site):
    return [row["instance_id"] for row in site.get("instances", service="orders")["instances"] if row["in_traffic"]]


ROWS = [
    Row(
        name="pull-out of a machine",
        given=two_machines,
        http=Post("pull-out", {"machine": {"ip": "10.0.0.1"}, **AUTHOR}, has_dry_run=True),
        command=f"pull-out --ip 10.0.0.1 {AUTHOR_FLAGS}",
        python=lambda client, **options: client.pull_out(Machine("10.0.0.1"), **AUTHOR, **options),
        console=Form("pull-out", {"ip": "10.0.0.1"}),
        then=listed,
        expected=["b"],
    ),
]
