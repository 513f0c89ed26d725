"""Normalises the responses of Eureka and Artemis, so that only unintended differences remain."""

from __future__ import annotations

from xml.etree import ElementTree

from tests.differential.harness import allowed

EMPTY_MAP = "java.util.Collections$EmptyMap"
_SERVER_TIMES = range(1_000_000_000_000, 3_000_000_000_000)
"""Times from a server's clock. Generated ones are outside this range."""
_LISTS = {("applications", "application"), ("application", "instance")}


def normalised(response):
    """The status, and the content of a successful response. Clients do not read the text of an error."""
    if not response.is_success or not response.content:
        return {"status": response.status_code}
    media_type = response.headers["content-type"].partition(";")[0]
    if media_type == "application/json":
        content = response.json()
    else:
        root = ElementTree.fromstring(response.content)
        content = {root.tag: _from_xml(root)}
    return {"status": response.status_code, "type": media_type, **_normalised("", content)}


def _from_xml(element):
    value = {f"@{name}": text for name, text in element.attrib.items()}
    if not len(element) and element.tag != "metadata":
        return {**value, "$": element.text or ""} if value else element.text or ""
    for child in element:
        if (element.tag, child.tag) in _LISTS:
            value.setdefault(child.tag, []).append(_from_xml(child))
        else:
            assert child.tag not in value, f"<{child.tag}> occurs twice"
            value[child.tag] = _from_xml(child)
    return value


def _normalised(name, value):
    if isinstance(value, list):
        # By name, because neither server promises an order. In Eureka's delta, the last entry of an instance counts.
        return {each["name"] if name == "application" else id_of(each): _normalised(name, each) for each in value}
    if name == "metadata":
        assert allowed("eureka", "empty-metadata")
        return {key: text for key, text in value.items() if (key, text) != ("@class", EMPTY_MAP)}
    if isinstance(value, dict):
        return {key: _normalised(key, each) for key, each in value.items()}
    if name.endswith("Timestamp") and int(value) in _SERVER_TIMES:
        assert allowed("eureka", "timestamps")
        return f"a recent time as {type(value).__name__}"
    if name == "versions__delta" and value != "-1":
        assert allowed("eureka", "version")
        return f"a version as {type(value).__name__}" if value.isdigit() else value
    return value


def id_of(instance):
    """The id by which clients know an instance."""
    amazon = instance["dataCenterInfo"].get("metadata", {})
    return instance.get("instanceId") or amazon.get("instance-id") or instance["hostName"]


def instances_of(result):
    """The instances in a normalised list of applications, by application and id."""
    applications = result["applications"].get("application", {})
    return {(name, key): each for name, app in applications.items() for key, each in app["instance"].items()}


def differences(theirs, ours, path=""):
    """Yield a line for each place where two normalised responses differ."""
    if isinstance(theirs, dict) and isinstance(ours, dict):
        for key in sorted(theirs.keys() | ours.keys()):
            yield from differences(theirs.get(key, "(missing)"), ours.get(key, "(missing)"), f"{path}/{key}")
    elif type(theirs) is not type(ours) or theirs != ours:
        yield f"{path}: Eureka has {theirs!r}, Artemis {ours!r}"
