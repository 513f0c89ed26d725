"""Compares the responses with which two versions describe one registry."""

VOLATILE = {"version", "current_timestamp", "creationTime", "renewalTime", "until", "usedAt", "used_at"}
VOLATILE |= {"probers", "since", "registrationTimestamp", "lastRenewalTimestamp", "lastUpdatedTimestamp"}
VOLATILE |= {"primary_token", "__meta_artemis_metadata_primary_token"}
"""Fields that depend on the time of the request, of the node's start, or of a restore."""


def lost_values(old, new, path=""):
    """Yield the places where ``new`` lacks a value of ``old`` or has another one. It may have more fields."""
    if path.endswith(".Checks") and isinstance(old, list) and isinstance(new, list):
        old, new = ({check["CheckID"]: check for check in checks} for checks in (old, new))  # there may be more
    if path.endswith((".CreateIndex", ".ModifyIndex")) and isinstance(new, int) and new >= old:
        return  # the migration of a Consul node changes its instances
    if "._service_maintenance:" in path and path.endswith(".Notes") and old == "":
        return  # up to 0.10.0, the reason of a pull-out was stored, but not shown to Consul's clients
    if isinstance(old, dict) and isinstance(new, dict):
        for name in old.keys() - VOLATILE - (set() if path else {"revision"}):  # that of the whole cluster
            yield from lost_values(old[name], new.get(name), f"{path}.{name}")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for position, (was, now) in enumerate(zip(old, new, strict=True)):
            yield from lost_values(was, now, f"{path}[{position}]")
    elif old is not None and old != new:
        yield f"{path}: {old!r:.100} became {new!r:.100}"


def assert_same_registry(before, after):
    served = {label: response for label, response in before.items() if response.is_success}
    assert any(b'"changed"' in response.content for response in served.values())
    lost = [f"{label}: {it}" for label, old in served.items() for it in lost_values(old.json(), after[label].json())]
    assert not lost, "\n".join(lost[:30])
