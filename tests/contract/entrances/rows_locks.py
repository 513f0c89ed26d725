"""Situations of the writes of sessions, locks and primaries."""

from unittest.mock import patch
from uuid import UUID

from artemis.api.service.coordination import sessions
from artemis.commands import LOG_FORMAT
from artemis.coordination.commands import Acquire, OpenSession
from tests.support.entrances import Form, Post, Row

CLAIM = {"name": "job", "session": "first"}
CONSUL_SESSION = str(UUID(int=1))
TOKEN = 3
"""The fencing token of the holder in ``held``."""


def two_sessions(site):
    for name in ("first", "second"):
        site.propose(OpenSession(name, 60_000, name, "root"))


def held(site):
    two_sessions(site)
    site.post("locks/acquire", **CLAIM)
    site.post("locks/acquire", name="job", session="second")


def held_after_the_upgrade(site):
    held(site)
    site.cluster.log_format = LOG_FORMAT
    site.cluster.advance(0)


def two_instances(site):
    site.register("db", "a", "10.0.0.1")
    site.register("db", "b", "10.0.0.2")


def elected(site):
    two_instances(site)
    site.post("primaries/enable", service_id="db")


def held_for_an_instance(site):
    two_instances(site)
    two_sessions(site)
    site.post("locks/acquire", **CLAIM, instance={"service_id": "db", "instance_id": "a", "region_id": "lab"})


def held_through_consul(site):
    with patch.object(sessions, "uuid4", lambda: UUID(CONSUL_SESSION)):
        site.send("PUT", "/v1/session/create").raise_for_status()
    assert site.send("PUT", f"/v1/kv/leader?acquire={CONSUL_SESSION}").json() is True


def holders(site):
    return [(each["session_name"], each["state"]) for lock in site.get("locks")["locks"] for each in lock["holders"]]


def session_names(site):
    return sorted(each["name"] for each in site.get("sessions")["sessions"])


def primaries(site):
    return [each["instance_id"] for each in site.get("primaries")["primaries"]]


ROWS = [
    Row(
        name="opening of a session",
        http=Post("sessions/create", {"name": "worker"}),
        has_random_state=True,
        then=session_names,
        expected=["worker"],
    ),
    Row(
        name="opening of a session whose TTL is too short",
        http=Post("sessions/create", {"ttl_ms": 1}),
        python=lambda client: client.session(ttl_ms=1),
        refusal="ttl_ms",
    ),
    Row(
        name="renewal of a session",
        given=two_sessions,
        http=Post("sessions/renew", {"id": "first"}),
        then=session_names,
        expected=["first", "second"],
    ),
    Row(name="renewal of a session that has ended", http=Post("sessions/renew", {"id": "first"}), refusal="expired"),
    Row(
        name="end of a session that holds a lock",
        given=held,
        http=Post("sessions/close", {"id": "first"}),
        then=holders,
        expected=[("second", "held")],
    ),
    Row(
        name="acquisition of a free lock",
        given=two_sessions,
        http=Post("locks/acquire", CLAIM),
        then=holders,
        expected=[("first", "held")],
    ),
    Row(
        name="acquisition of a lock by a program",
        given=two_sessions,
        http=Post("locks/acquire", CLAIM),
        python=lambda client: client.lock("job").acquire(),
        # The client has its own session, and releases the lock when it closes.
        has_random_state=True,
        then=lambda site: [each.lock for each in site.node.proposed if isinstance(each, Acquire)],
        expected=["job"],
    ),
    Row(
        name="acquisition of a lock with another limit",
        given=held,
        http=Post("locks/acquire", {"name": "job", "session": "second", "limit": 2}),
        refusal="limit: must be 1",
    ),
    Row(
        name="end of a session that holds a Consul lock",
        given=held_through_consul,
        http=Post("sessions/close", {"id": CONSUL_SESSION}),
        console=Form("release-lock", {"key": "leader", "session": CONSUL_SESSION}, {"force": "on"}),
        then=lambda site: site.get("keys/get", key="leader")["entry"]["session"],
        expected=None,
    ),
    Row(
        name="release of a lock",
        given=held,
        http=Post("locks/release", CLAIM),
        then=holders,
        expected=[("second", "held")],
    ),
    Row(
        name="hold of a lock",
        given=held_after_the_upgrade,
        http=Post("locks/hold", {**CLAIM, "hold_ms": 60_000}),
        then=lambda site: (holders(site), session_names(site)),
        expected=([("first", "held")], ["second"]),
    ),
    Row(
        name="hold of a lock for too long",
        given=held,
        http=Post("locks/hold", {**CLAIM, "hold_ms": 32 * 86_400_000}),
        refusal="31 days",
    ),
    Row(
        name="detaching of a lock from its instance",
        given=held_for_an_instance,
        http=Post("locks/detach", CLAIM),
        then=lambda site: [each.get("instance_id") for each in site.get("locks")["locks"][0]["holders"]],
        expected=[None],
    ),
    Row(
        name="revocation of a lock",
        given=held,
        http=Post("locks/revoke", {"name": "job"}),
        command="locks job --revoke",
        console=Form("revoke", {"name": "job", "token": TOKEN}),
        then=holders,
        expected=[("first", "revoked")],
    ),
    Row(
        name="revocation of a lock, forced",
        given=held,
        http=Post("locks/revoke", {"name": "job", "force": True}),
        command="locks job --revoke --force",
        then=holders,
        expected=[("second", "held")],
    ),
    Row(
        name="start of an election",
        given=two_instances,
        http=Post("primaries/enable", {"service_id": "db"}),
        command="primary enable db",
        console=Form("enable-primary", {"service": "db"}),
        then=primaries,
        expected=["a"],
    ),
    Row(
        name="end of an election",
        given=elected,
        http=Post("primaries/disable", {"service_id": "db"}),
        command="primary disable db",
        console=Form("disable-primary", {"service": "db"}),
        then=primaries,
        expected=[],
    ),
    Row(
        name="move of a primary",
        given=elected,
        http=Post("primaries/move", {"service_id": "db", "to": "b"}),
        command="primary move db --to b",
        console=Form("move-primary", {"service": "db"}, {"to": "b"}),
        then=primaries,
        expected=["b"],
    ),
    Row(
        name="move of a primary to a mistyped instance",
        given=elected,
        http=Post("primaries/move", {"service_id": "db", "to": "c"}),
        command="primary move db --to c",
        refusal="is not a serving candidate",
    ),
]
