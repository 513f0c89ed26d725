"""Situations of pull-outs and bring-backs."""

from artemis.client import Group, Instance, Machine, Zone
from tests.support.entrances import AUTHOR, AUTHOR_FLAGS, Form, Post, Row

IP = "10.0.0.1"
TARGETS = {
    "instance": {"service_id": "orders", "instance_id": "a"},
    "machine": {"ip": IP},
    "zone": {"service_id": "orders", "zone_id": "east"},
    "whole zone": {"all_services": True, "zone_id": "east"},
    "group": {"service_id": "orders", "zone_id": "east", "group_id": "blue"},
    "whole group": {"service_id": "orders", "all_zones": True, "group_id": "blue"},
}
"""Each covers the instance ``a``, and not ``b``."""
MISTYPED = {"instance_id": "aa", "ip": "10.0.0.11", "zone_id": "eest", "group_id": "bleu"}
CONSOLE_NAMES = {"service_id": "service", "instance_id": "instance", "ip": "ip", "zone_id": "zone", "group_id": "group"}


def row(name, path, kind, *steps, changed=None, options=None, stays=None, **expectations):
    """Express one request for each entrance. ``steps`` prepare the site, and ``stays`` are listed afterwards."""
    fields, options = {**TARGETS[kind], **(changed or {})}, options or {}
    query = {CONSOLE_NAMES.get(field, "region"): value for field, value in fields.items() if value is not True}
    words = [value if word in ("service", "instance") else f"--{word}={value}" for word, value in query.items()]
    words += [f"--{option}" if value else f"--no-{option}" for option, value in options.items()]
    query |= {option: "on" if value else "off" for option, value in options.items()}

    def call(client, **given):
        return getattr(client, path.replace("-", "_"))(python_target(kind, fields), **AUTHOR, **options, **given)

    return Row(
        name=f"{path} of {kind}: {name}",
        given=lambda site: [step(site) for step in steps],
        http=Post(path, {kind.split()[-1]: fields, **AUTHOR, **options}, has_dry_run=True),
        command=None if fields.get("region_id") == "" else f"{path} {' '.join(words)} {AUTHOR_FLAGS}",
        python=call,
        console=Form(path, {**query, "by": "ann"}, {"sure": fields.get("ip") or fields.get("service_id") or "east"}),
        then=listed,
        expected=stays,
        **expectations,
    )


def python_target(kind, fields):
    if kind == "whole zone":
        return Zone(None, fields["zone_id"], fields.get("region_id"))
    if kind == "whole group":
        return Group("orders", None, fields["group_id"], fields.get("region_id"))
    return {"instance": Instance, "machine": Machine, "zone": Zone, "group": Group}[kind](**fields)


def listed(site):
    rows = site.get("instances", service="orders")["instances"]
    return sorted(f"{row['instance_id']}@{row.get('region_id') or ''}" for row in rows if row["in_traffic"])


def a_in(region_id, instance_id="a", **changed):
    fields = {"region_id": region_id, "zone_id": "east", "group_id": "blue", **changed}
    return lambda site: site.register("orders", instance_id, IP, **fields)


def b(site):
    site.register("orders", "b", "10.0.0.2", zone_id="west")


def out(kind, by, **changed):
    body = {kind.split()[-1]: {**TARGETS[kind], **changed}, "by": by, "reason": f"the reason of {by}", "strict": False}
    return lambda site: site.post("pull-out", **body)


def rolled_back(by):
    body = {"service_id": "orders", "rule": "canary", "group_id": "blue", "by": by, "reason": "errors"}
    return lambda site: site.post("rules/rollback", **body)


def in_maintenance(site):
    site.send("PUT", "/v1/agent/service/register", json={"Name": "orders", "ID": "a", "Address": IP}).raise_for_status()
    site.send("PUT", "/v1/agent/service/maintenance/a?enable=true").raise_for_status()


def pull_outs(kind):
    a, copy = a_in("lab"), a_in("lab", metadata={"artemis_bridge": "old-eureka"})
    mistyped = {field: MISTYPED[field] for field in TARGETS[kind] if field in MISTYPED}
    lenient, both = {"strict": False}, ["a@lab", "b@lab"]

    def case(name, *steps, **others):
        return row(name, "pull-out", kind, b, *steps, **others)

    no_match = {"refusal": "Nothing was changed", "reason_code": "no-match"}
    ambiguous = {"refusal": "is in the regions 'eu', 'lab'", "reason_code": "ambiguous-region"}
    bridged = {"refusal": "a copy from the old registry 'old-eureka'", "reason_code": "bridged-instance"}
    yield case("in the node's region", a, stays=["b@lab"])
    yield case("in another region", a_in("eu"), stays=["b@lab"])
    yield case("with an empty region", a_in("eu"), changed={"region_id": ""}, stays=["b@lab"])
    yield case("in two regions", a, a_in("eu"), stays=["a@eu", *both], **ambiguous)
    yield case("in the named one of two regions", a, a_in("eu"), changed={"region_id": "eu"}, stays=both)
    yield case("in the wrong region", a, changed={"region_id": "eu"}, stays=both, **no_match)
    yield case("of a bridged copy", copy, stays=both, **bridged)
    yield case("of a bridged copy alone", copy, options=lenient, stays=["b@lab"])
    yield case(
        "of a copy whose original is down",
        a_in("lab", status="down", metadata={"artemis_bridge": "old"}),
        stays=["b@lab"],
    )
    yield case("mistyped", a, changed=mistyped, stays=both, **no_match)
    yield case("in advance", a, changed=mistyped, options=lenient, stays=both)


def bring_backs(kind):
    a, both, everything = a_in("lab"), ["a@lab", "b@lab"], {"all": True}
    own, foreign = out(kind, "Ann"), out(kind, "bob")

    def case(name, *steps, **others):
        return row(name, "bring-back", kind, b, *steps, **others)

    refused = {"refusal": "'bob' has pulled it out for 'the reason of bob'", "reason_code": "other-author"}
    yield case("the only one", a, own, stays=both)
    yield case("beside another author's", a, foreign, own, stays=["b@lab"])
    yield case("another author's", a, foreign, stays=["b@lab"], **refused)
    yield case("another author's, not strict", a, foreign, options={"strict": False}, stays=["b@lab"], **refused)
    yield case("all, without an own", a, foreign, out(kind, "eve"), options=everything, stays=both)
    yield case("all, with an own", a, foreign, own, options=everything, stays=both)
    yield case("not out", a, stays=both)
    yield case("in another region", a_in("eu"), own, stays=["a@eu", "b@lab"])
    elsewhere = out(kind, "bob", region_id="lab"), out(kind, "ann", region_id="eu")
    yield case("in the region of the own one", a, a_in("eu"), *elsewhere, stays=["a@eu", "b@lab"])


WITHOUT_ZONE = a_in("lab", "c", zone_id="")
ROWS = [
    *(each for kind in TARGETS for each in (*pull_outs(kind), *bring_backs(kind))),
    row("without a zone", "pull-out", "whole group", b, WITHOUT_ZONE, stays=["b@lab"]),
    row("in two zones", "pull-out", "whole group", a_in("lab"), b, WITHOUT_ZONE, stays=["b@lab"]),
    row("one of two zones", "pull-out", "group", a_in("lab"), WITHOUT_ZONE, stays=["c@lab"]),
    row("out in one zone", "bring-back", "whole group", a_in("lab"), out("group", "ann"), stays=["a@lab"]),
    row(
        "with a suggestion",
        *("pull-out", "whole group", a_in("lab"), b),
        changed={"group_id": "bleu"},
        stays=["a@lab", "b@lab"],
        refusal="Did you mean 'blue'?",
        reason_code="no-match",
    ),
    row(
        "the one without a region",
        "pull-out",
        "instance",
        a_in(""),
        a_in("eu"),
        changed={"region_id": ""},
        stays=["a@eu"],
    ),
    row("gone for good", "bring-back", "instance", b, out("instance", "ann"), stays=["b@lab"]),
    row(
        "mistyped", "bring-back", "instance", b, stays=["b@lab"], refusal="Nothing was changed", reason_code="no-match"
    ),
    row("an own rollback", "bring-back", "whole group", a_in("lab"), b, rolled_back("ann"), stays=["a@lab", "b@lab"]),
    row(
        "another author's rollback",
        *("bring-back", "whole group", a_in("lab"), b, rolled_back("bob")),
        stays=["b@lab"],
        refusal="has pulled it out for 'errors'",
        reason_code="other-author",
    ),
    row(
        "Consul's maintenance",
        *("bring-back", "instance", in_maintenance),
        stays=[],
        refusal="it is in Consul's maintenance mode",
        reason_code="other-author",
    ),
    row("all, in maintenance", "bring-back", "instance", in_maintenance, options={"all": True}, stays=["a@lab"]),
    row(
        "all but maintenance",
        "bring-back",
        "instance",
        in_maintenance,
        out("instance", "bob"),
        options={"all": True},
        stays=[],
    ),
]
