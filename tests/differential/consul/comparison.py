"""Compares the responses of Consul and Artemis, apart from the differences on the allow-list."""

from __future__ import annotations

import json
import re
from functools import partial

from tests.differential import harness
from tests.differential.consul.servers import NODE, Response

allowed = partial(harness.allowed, "consul")
HEADERS = ("x-consul-index", "x-consul-knownleader", "x-consul-lastcontact", "x-consul-contenthash")
INVALID_WRITES = (("catalog/register", 400), ("catalog/deregister", 400))
ORDERED = ("Tags", "ServiceTags")
MAPS = ("Meta", "ServiceMeta", "NodeMeta", "Header")


def assert_same(path: str, theirs: Response, ours: Response) -> None:
    """Raise ``Difference`` unless the two responses are equal after normalisation."""
    if not _agree(path, theirs, ours):
        # Quoted values vary between occurrences of the same difference.
        errors = [re.sub(r"'.*'|\".*\"", "…", _error(each))[:80] for each in (theirs, ours)]
        raise harness.Difference(
            f"{'/'.join(path.split('/')[:2])}: {theirs.status} {errors[0]} / {ours.status} {errors[1]}",
            f"Consul:  {theirs.status} {_text(path, theirs)}\nArtemis: {ours.status} {_text(path, ours)}",
        )


def _agree(path: str, theirs: Response, ours: Response) -> bool:
    if ours.status == 400 and _error(ours).startswith("ns: ") and allowed("other-apis"):
        return True  # Consul ignores the namespace on some paths
    # A write to another datacenter may also be invalid, and the servers need not name the same fault.
    is_other_datacenter = theirs.body == "No path to datacenter" and (path, ours.status) not in INVALID_WRITES
    if theirs.status == 500 and not is_other_datacenter and allowed("client-errors"):
        return ours.status in (400, 404)
    if (theirs.status, ours.status) == (200, 404) and "/deregister/" in path and allowed("unknown-ids"):
        return True  # the state is compared next, so an id that Artemis should have known is noticed
    if theirs.status != ours.status:
        return False
    if theirs.status in (400, 404, 405, 500) and allowed("error-bodies"):
        return True
    has_headers = all(name in ours.headers for name in HEADERS if name in theirs.headers)
    return has_headers and _normal_body(path, theirs.body) == _normal_body(path, ours.body)


def _error(response: Response) -> str:
    """The message of a refused request, or an empty string."""
    if response.status not in (400, 404, 405, 409, 500):
        return ""
    return response.body.get("message", "") if isinstance(response.body, dict) else str(response.body)


def _text(path: str, response: Response) -> str:
    return json.dumps(_normal_body(path, response.body) if response.status == 200 else response.body, sort_keys=True)


def _normal_body(path: str, body: object) -> object:
    if path == "catalog/services" and isinstance(body, dict) and allowed("order"):
        return {name: sorted(tags) for name, tags in body.items()}
    if path.startswith("agent/health/service/name/") and body == "maintenance" and allowed("order"):
        return "critical"  # of several instances with either status, Consul names any
    if path.startswith(("status/", "agent/self", "agent/members")) and allowed("members"):
        return _normal_cluster(path, body)
    return _normal(body, local=path.startswith("agent/health/"))


def _normal_cluster(path: str, body: object) -> object:
    if path == "agent/self" and "Config" in body:
        config = {name: body["Config"][name] for name in ("Datacenter", "NodeName", "Server")}
        allowed("newer-fields")
        allowed("omitted-fields")
        names = sorted(body["Config"].keys() - {"PrimaryDatacenter", "BuildDate"})
        stats = {name: sorted(body["Stats"][name]) for name in ("agent", "consul")}
        return names, config, stats, body["Meta"], _normal_cluster("agent/members", [body["Member"]])
    if path == "agent/members" and isinstance(body, list | None):
        tags = [[each["Tags"][name] for name in ("role", "dc", "vsn")] for each in body or ()]
        return tags, [{**each, "Port": 0, "Tags": 0} for each in body or ()]
    if isinstance(body, list):
        return [_normal_cluster(path, each) for each in body]
    return body.partition(":")[0] if isinstance(body, str) else body


def _normal(value: object, *, local: bool, name: str = "") -> object:
    if isinstance(value, list):
        items = [_normal(each, local=local) for each in value]
        return (
            items if name in ORDERED or not allowed("order") else sorted(items, key=partial(json.dumps, sort_keys=True))
        )
    if not isinstance(value, dict) or name in MAPS:
        return value
    if "Node" in value and not value.get("TaggedAddresses", True) and allowed("json"):
        value = value | {"TaggedAddresses": dict.fromkeys(("lan", "wan"), value["Address"])}
    dropped = _incomparable(value, local=local)
    fields = {key: _normal(each, local=local, name=key) for key, each in value.items() if key not in dropped}
    return {key: each for key, each in fields.items() if each not in (None, [], {}) or not allowed("json")}


def _incomparable(fields: dict, *, local: bool) -> set[str]:
    """The fields of one JSON object whose values are meant to differ."""
    dropped = {"CreateIndex", "ModifyIndex", "ContentHash"} if allowed("indexes") else set()
    if fields.get("Node") == NODE and "Datacenter" in fields and allowed("members"):
        dropped.add("ID")
    if "consul" in (fields.get("Service"), fields.get("ServiceName")) and allowed("members"):
        dropped |= {"Port", "Meta", "ServicePort", "ServiceMeta"}
    if "ServicePort" in fields and allowed("json"):
        dropped.add("Meta")
    if "CheckID" in fields and fields["Node"] == NODE and allowed("output"):
        dropped.add("Output")
    if "Weights" in fields and allowed("newer-fields"):
        dropped.add("Datacenter")
    dropped |= _omitted(fields)
    if "CheckID" in fields and local and allowed("json"):
        dropped |= {"Type", "ServiceTags", "Definition"}
    return dropped


def _omitted(fields: dict) -> set[str]:
    """The fields of one JSON object on which Consul 1.14 differs from both 1.7.3 and Artemis."""
    allowed("omitted-fields")
    omitted = {name for name in ("PeerName", "ServiceSocketPath", "Mode") if fields.get(name) == ""}
    if "Weights" in fields and fields.get("Port") == 0:
        omitted.add("Port")
    return omitted | ({"Interval", "Timeout", "ExposedPort"} if "CheckID" in fields else set())
