"""Situations of registrations, renewals and removals of instances."""

import socket

from artemis.client import Instance
from tests.support.entrances import Form, Post, Row

DEFAULT_ID = f"{socket.gethostname()}-5432"
DAY_MS = 86_400_000
KEY = {"region_id": "lab", "service_id": "db", "instance_id": "db-1"}


def fields(instance_id, ip):
    """An instance as ``artemis register`` describes it."""
    address = {"ip": ip, "port": 5432, "url": f"http://{ip}:5432/"}
    return {**KEY, "instance_id": instance_id, "zone_id": "", "status": "up", **address}


def existing(instance_id="db-1", regions=("lab",), **lease):
    def given(site):
        instances = [{**fields(instance_id, "127.0.0.1"), "region_id": region, **lease} for region in regions]
        site.post("registry/register", instances=instances)

    return given


def registered(site):
    rows = site.get("instances", service="db")["instances"]
    return [(row["region_id"], row["ip"], "permanent" if row.get("permanent") else "lease") for row in rows]


def registration(name, instance_id, ip, *, permanent=False, force=False, region="lab", **row):
    """``instance_id`` None stands for the default id."""
    lease = {"permanent": True} if permanent else {"lease_ttl_ms": DAY_MS}
    instance = {**fields(instance_id or DEFAULT_ID, ip), "region_id": region, **lease}
    flags = " --permanent" * permanent + " --force" * force + (f" --region {region}" if region else "")
    return Row(
        name=f"registration of {name}",
        http=Post("instances/register", {"instance": instance, "default_id": not instance_id, "force": force}),
        command=f"register db {instance_id or ''} --ip {ip} --port 5432{flags}",
        then=None if "refusal" in row else registered,
        **row,
    )


def removal(name, instance_id="db-1", region=None, **row):
    return Row(
        name=f"removal of {name}",
        http=Post("instances/unregister", {"service_id": "db", "instance_id": instance_id, "region_id": region}),
        command=f"unregister db {instance_id}" + (f" --region {region}" if region else ""),
        then=None if "refusal" in row else registered,
        **row,
    )


def register_itself(client):
    # A shared registration stays when its client closes.
    client.register(Instance(**fields(DEFAULT_ID, "127.0.0.2")), DAY_MS, shared=True)


CHECKED = {"permanent": True, "checks": [{"type": "tcp"}]}
SAME, MOVED = [("lab", "127.0.0.1", "lease")], [("lab", "127.0.0.2", "lease")]
STILL_PERMANENT = {"refusal": "is permanent", "reason_code": "permanent-instance"}

ROWS = [
    registration("a new instance", None, "127.0.0.1", expected=SAME),
    registration(
        "a lease over a permanent instance", "db-1", "127.0.0.1", given=existing(**CHECKED), **STILL_PERMANENT
    ),
    registration(
        "a lease over a permanent instance, forced",
        "db-1",
        "127.0.0.1",
        force=True,
        given=existing(**CHECKED),
        expected=SAME,
    ),
    registration(
        "a lease beside a permanent instance of another region",
        "db-1",
        "127.0.0.1",
        given=existing(regions=["eu"], **CHECKED),
        expected=[("eu", "127.0.0.1", "permanent"), *SAME],
    ),
    registration(
        "a permanent instance at a new address",
        "db-1",
        "127.0.0.2",
        permanent=True,
        given=existing(**CHECKED),
        expected=[("lab", "127.0.0.2", "permanent")],
    ),
    registration(
        "a lease without a region, over a permanent instance in the node's",
        *("db-1", "127.0.0.1"),
        region=None,
        given=existing(**CHECKED),
        **STILL_PERMANENT,
    ),
    registration(
        "a lease in the node's region, beside a permanent instance without one",
        *("db-1", "127.0.0.1"),
        given=existing(regions=[""], **CHECKED),
        **STILL_PERMANENT,
    ),
    registration(
        "a new address, without the region", "db-1", "127.0.0.2", region=None, given=existing(), expected=MOVED
    ),
    registration("a chosen id at a new address", "db-1", "127.0.0.2", given=existing(), expected=MOVED),
    registration("a default id at the same address", None, "127.0.0.1", given=existing(DEFAULT_ID), expected=SAME),
    registration(
        "a default id at another address",
        None,
        "127.0.0.2",
        given=existing(DEFAULT_ID),
        refusal="the instance at 127.0.0.1:5432 has the same default id",
        reason_code="other-address",
    ),
    registration(
        "a default id at another address, forced",
        None,
        "127.0.0.2",
        force=True,
        given=existing(DEFAULT_ID),
        expected=MOVED,
    ),
    Row(
        name="registration of a program, over a permanent instance at another address",
        given=existing(DEFAULT_ID, **CHECKED),
        http=Post("registry/register", {"instances": [{**fields(DEFAULT_ID, "127.0.0.2"), "lease_ttl_ms": DAY_MS}]}),
        python=register_itself,
        then=registered,
        expected=MOVED,
    ),
    Row(
        name="renewal of an instance",
        given=existing(),
        http=Post("registry/heartbeat", {"instance_keys": [KEY]}),
        then=lambda site: site.registry.lease_stats.renewals,
        expected=1,
    ),
    Row(
        name="removal of an instance by its key",
        given=existing(),
        http=Post("registry/unregister", {"instance_keys": [KEY]}),
        command="unregister db db-1 --region lab",
        console=Form("unregister", {"service": "db", "instance": "db-1", "region": "lab"}, {"sure": "db"}),
        then=registered,
        expected=[],
    ),
    removal("an instance in all its regions", given=existing(regions=["eu", "lab"]), expected=[]),
    removal("an instance in one region", region="EU", given=existing(regions=["eu", "lab"]), expected=SAME),
    removal(
        "an instance in the wrong region",
        region="eu",
        given=existing(),
        refusal="is not in the region 'eu', but in 'lab'",
        reason_code="other-region",
    ),
    removal("a mistyped instance", "db-2", given=existing(), refusal="db-2", reason_code="not-registered"),
]
