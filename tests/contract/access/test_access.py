"""Permissions: who may call which route, from which address, and for which services."""

from __future__ import annotations

import re

import pytest

from artemis.access.tokens import PERMISSIONS, PREFIX_PERMISSIONS, Permission
from artemis.api.config.addresses import Address, IpNetwork
from artemis.api.config.settings import AccessSettings, HttpSettings
from artemis.api.http.routing import SocketRoute, walk
from artemis.api.protocols.common.deployment import Deployment
from artemis.api.service.access import auth, authenticator
from artemis.api.service.findings import HealthFinding
from tests.support.access import LAN, REGISTER, SERVICES, STRANGER, WRITES, Site, bearer
from tests.support.http import camel_instance, snake_instance

OPEN = {
    *("/health", "/livez", "/readyz", "/openapi.json", "/openapi.html", "/api/whoami", "/artemis/api/whoami"),
    *(f"{prefix}/api/status/node{suffix}" for prefix in ("", "/artemis") for suffix in ("", ".json")),
    *("/v1/status/leader", "/v1/status/peers", "/v1/catalog/datacenters"),
}
"""What everybody may ask: whether the node works, what its API looks like, and who the caller is."""
CONSOLE = {"/", "/ui", "/ui/{page}"}


def needed(site: Site) -> dict[tuple[str, str], Permission | None]:
    """The permission that each HTTP route declares, by method and path."""
    doors: dict[tuple[str, str], Permission | None] = {}
    for path, route in walk(site.app.routes):
        if not isinstance(route, SocketRoute) and route.include_in_schema and path not in CONSOLE:
            doors |= {
                (method, re.sub("{.*?}", "x", path)): route.operation.permission for method in route.methods - {"HEAD"}
            }
    assert {path for (_, path), right in doors.items() if right is None} == OPEN
    return doors


@pytest.mark.parametrize("part", range(7))
def test_each_door_opens_for_its_right_and_those_above_it_only(part: int) -> None:
    site = Site()
    doors = needed(site)
    assert len(doors) > 100
    headers = {right: bearer(site.token(right)) for right in (*PERMISSIONS, "export")}
    for (method, path), right in sorted(doors.items())[part::7]:
        body: object = {} if method == "POST" else None
        refused = site.ask(path, body, method=method).status_code
        # Without a token, Consul's list of services is empty.
        assert (refused == 401) == (right is not None and path != "/v1/catalog/services"), path
        for held in headers:
            if "export" in (held, right):
                opens = right in (None, held)
            elif path == "/v1/txn":  # its verbs on the catalog need no prefix
                opens = True
            elif right in PREFIX_PERMISSIONS:
                opens = held == "admin"
            else:
                opens = right is None or PERMISSIONS.index(held) >= PERMISSIONS.index(right)
            assert (site.ask(path, body, method=method, **headers[held]).status_code != 403) == opens, (path, held)


def test_each_socket_opens_for_its_right_and_those_above_it_only() -> None:
    site = Site()
    headers = {right: bearer(site.token(right)) for right in PERMISSIONS}
    sockets = {path: route for path, route in walk(site.app.routes) if isinstance(route, SocketRoute)}
    assert len(sockets) > 10
    for path, route in sockets.items():
        assert site.shake_hands(path, {}) == 401
        for held in PERMISSIONS:
            opens = PERMISSIONS.index(held) >= PERMISSIONS.index(route.operation.permission)
            assert site.shake_hands(path, headers[held]) == (101 if opens else 403), (path, held)


@pytest.mark.parametrize("path", WRITES)
def test_each_instance_of_a_batch_is_decided_by_its_service(path: str) -> None:
    site = Site()
    limited, every = bearer(site.token("register", "shop-", token_id="shop")), bearer(site.token("register"))
    instances = [camel_instance("SHOP-cart"), camel_instance("payments"), camel_instance("shop")]
    if path != REGISTER:
        assert site.ask(REGISTER, {"instances": instances}, **every).json()["responseStatus"]["status"] == "success"
    answer = site.ask(path, {"instances": instances}, **limited).json()
    failed = {each["instance"]["serviceId"]: each["errorCode"] for each in answer["failedInstances"]}
    assert failed == {"payments": "no-permission", "shop": "no-permission"}
    left = {service.service_id for service in site.node.registry.services()}
    assert left == {REGISTER: {"SHOP-cart"}, WRITES[2]: {"payments", "shop"}}.get(
        path, {"SHOP-cart", "payments", "shop"}
    )


def test_other_spellings_of_a_prefix_open_no_other_service() -> None:
    site = Site()
    own, foreign = (
        ["SHOP-a", "Shop-b"],
        ["\uff53hop-a", "sh\u043ep-a", "\u017fhop-a", " shop-a", "shop\u2010a", "a/../shop-a"],
    )
    instances = [camel_instance(name) for name in (*own, *foreign)]
    site.ask(REGISTER, {"instances": instances}, **bearer(site.token("register", "shop-")))
    assert {service.service_id for service in site.node.registry.services()} == set(own)


def test_keys_are_decided_too() -> None:
    site = Site()
    limited = bearer(site.token("register", "shop-"))
    site.ask(REGISTER, {"instances": [snake_instance("payments")]}, **bearer(site.token("admin")))
    key = {"region_id": "local", "service_id": "payments", "instance_id": "i1"}
    site.ask("/api/registry/unregister", {"instance_keys": [key]}, **limited)
    assert site.node.registry.instance_count == 1


def test_a_limited_token_gives_an_instance_no_name_of_another_service() -> None:
    """Clients of Eureka look services up by a virtual address, which an instance chooses."""
    site = Site()
    limited = bearer(site.token("register", "shop-"))
    place = {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"}
    sent = {"app": "SHOP-CART", "hostName": "c1", "ipAddr": "10.0.0.1", "dataCenterInfo": place}
    path = "/eureka/apps/SHOP-CART"
    for field in ("vipAddress", "secureVipAddress"):
        for address, status in (("shop-cart,Shop-basket", 204), ("shop-cart,payments", 403)):
            assert site.ask(path, {"instance": {**sent, field: address}}, **limited).status_code == status
    kept = '{"vipAddress":"payments"}'
    added = site.ask(f"{path}/c1/metadata?eureka.instance={kept}", method="PUT", **limited)
    assert added.status_code == 403
    instance = camel_instance("shop-cart", metadata={"eureka.instance": kept})
    answer = site.ask(REGISTER, {"instances": [instance]}, **limited).json()
    assert [each["errorCode"] for each in answer["failedInstances"]] == ["no-permission"]


@pytest.mark.slow
def test_a_client_of_eureka_overrides_the_status_of_its_own_instances_only() -> None:
    site = Site()
    limited, operator = bearer(site.token("register", "shop-")), bearer(site.token("operate"))
    place = {"@class": "com.netflix.appinfo.MyDataCenterInfo", "name": "MyOwn"}
    for app in ("shop-cart", "payments"):
        sent = {"app": app, "hostName": "i1", "ipAddr": "10.0.0.1", "dataCenterInfo": place}
        assert site.ask(f"/eureka/apps/{app}", {"instance": sent}, **operator).status_code == 204
    site.ask(REGISTER, {"instances": [camel_instance("shop-java", "i1")]}, **operator)
    # An override of another protocol's instance is a pull-out, which outlasts the instance.
    for app, status in (("shop-cart", 200), ("payments", 403), ("shop-java", 403)):
        for method, value in (("PUT", "UP"), ("PUT", "OUT_OF_SERVICE"), ("DELETE", "UP")):
            path = f"/eureka/apps/{app}/i1/status?value={value}"
            assert site.ask(path, method=method, **limited).status_code == status, (method, path)
            assert site.ask(path, method=method, **operator).status_code == 200


def test_a_limited_token_changes_no_other_service_as_a_client_of_consul() -> None:
    site = Site(http=HttpSettings(consul=True))
    limited, every = bearer(site.token("register", "shop-")), bearer(site.token("admin"))

    def put(path: str, sent: dict[str, str], **body: object) -> int:
        return site.ask(f"/v1/agent/{path}", body or None, method="PUT", **sent).status_code

    check = {"TTL": "15s"}
    assert put("service/register", every, Name="payments", Check=check) == 200
    assert put("service/register", limited, Name="shop-cart", Check=check) == 200
    assert put("service/register", limited, Name="payments", ID="p2", Check=check) == 403
    meta = {"eureka.instance": '{"vipAddress":"payments"}'}
    assert put("service/register", limited, Name="shop-cart", Meta=meta, Check=check) == 403
    for path, status in (("check/pass/service:", 200), ("service/deregister/", 200), ("service/maintenance/", 403)):
        assert put(f"{path}payments", limited) == 403
        assert put(f"{path}shop-cart", limited) == status
    assert site.node.registry.instance_count == 1


def test_a_node_that_may_lack_a_token_sends_its_client_to_another() -> None:
    site = Site()
    site.node.ready = False
    assert site.ask(SERVICES, {}).status_code == 401
    answer = site.ask(REGISTER, {"instances": [camel_instance()]}, **bearer("not-here-yet"))
    assert (answer.status_code, answer.headers["x-artemis-outcome"]) == (503, "not-applied")
    site.certificate = ["orders"]
    assert site.ask(SERVICES, {}).status_code == 503


def test_addresses_have_rights_of_their_own() -> None:
    site = Site(anonymous_register=("10.0.0.0/8",), anonymous_read=("0.0.0.0/0", "2001:db8::/32"))
    body = {"instances": [camel_instance()]}
    assert site.ask(REGISTER, body, address=LAN).json()["responseStatus"]["status"] == "success"
    assert site.ask(REGISTER, body).status_code == 401
    assert site.ask(SERVICES, {}).status_code == 200
    assert site.ask(SERVICES, {}, address="2001:db8::1").status_code == 200
    assert site.ask(SERVICES, {}, address="2001:db9::1").status_code == 401
    assert site.ask(SERVICES, {}, address="::ffff:10.9.9.9").status_code == 200
    assert site.ask(SERVICES, {}, address="127.0.0.1").status_code == 200
    assert site.ask("/api/tokens", method="GET", address="127.0.0.1").status_code == 401
    invented = dict.fromkeys(("x-forwarded-for", "x-real-ip", "forwarded"), LAN)
    assert site.ask(REGISTER, body, **invented).status_code == 401


def test_before_rights_are_enforced_all_is_allowed_and_what_would_be_refused_is_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    site = Site("warn", anonymous_read=("0.0.0.0/0",))
    body = {"instances": [camel_instance("payments")]}
    for _ in range(3):
        assert site.ask(REGISTER, body).json()["responseStatus"]["status"] == "success"
    assert site.ask("/api/status/leases", method="GET", address="2001:db8::1", **bearer("wrong")).status_code == 200
    assert [record.getMessage() for record in caplog.records if "would refuse" in record.getMessage()] == [
        f"would refuse {STRANGER}: a client without a token may not register 'payments'",
        f"would refuse 2001:db8::1: {authenticator.UNKNOWN_TOKEN}",
        "would refuse 2001:db8::1: a client without a token may not do this: it requires the read permission"
        " (/api/status/leases)",
    ]
    counted = site.ask("/metrics", method="GET").text
    assert 'artemis_access_refused_total{reason="service"} 3.0' in counted


def test_one_address_does_not_fill_the_log_of_refusals(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth, "LINES_OF_ADDRESS_MAX", 3)
    monkeypatch.setattr(auth, "LINES_MAX", 5)
    site = Site()
    for address, count in ((STRANGER, 9), (LAN, 1), ("192.0.2.8", 9)):
        for number in range(count):
            site.ask(f"/eureka/apps/{number}{'x' * 9000}", method="GET", address=address)
    logged = [record.getMessage() for record in caplog.records if record.getMessage().startswith("refused")]
    assert [line.split()[1] for line in logged] == [f"{STRANGER}:"] * 3 + [f"{LAN}:", "192.0.2.8:"]
    assert max(map(len, logged)) < 400


def test_changed_settings_count_at_once() -> None:
    site = Site("off")
    assert site.ask(SERVICES, {}).status_code == 200
    site.app.use(HttpSettings(access=AccessSettings(mode="enforce", anonymous_read=(IpNetwork(LAN),))))
    assert site.ask(SERVICES, {}).status_code == 401
    assert site.ask(SERVICES, {}, address=LAN).status_code == 200
    site.app.use(HttpSettings(access=AccessSettings(mode="enforce")))
    assert site.ask(SERVICES, {}, address=LAN).status_code == 401


def test_the_port_for_probes_has_nothing_else_and_needs_no_right() -> None:
    site = Site(http=HttpSettings(probe_listen=Address("127.0.0.1:81")))
    assert site.ask("/metrics", method="GET").status_code == 401
    site.url = "http://node.test:81"
    for path in ("/livez", "/readyz", "/health", "/metrics"):
        assert site.ask(path, method="GET").status_code == 200
    for path in ("/openapi.json", SERVICES, "/api/status/node", "/api/tokens"):
        answer = site.ask(path, method="GET")
        assert answer.status_code == 404
        assert "this port has /health, /livez, /metrics, /readyz only" in answer.text


@pytest.mark.parametrize("mode", ["enforce", "warn"])
def test_under_enforce_the_port_for_probes_names_no_service(mode, monkeypatch) -> None:
    site = Site(mode, http=HttpSettings(probe_listen=Address("127.0.0.1:81")))
    admin = bearer(site.token("admin"))
    assert site.ask("/api/registry/register", {"instances": [snake_instance("payroll", "a")]}, **admin).is_success
    lost = [HealthFinding("service-lost", "error", "lost", service=name) for name in ("payroll", "payments")]
    monkeypatch.setattr(Deployment, "collect_job_findings", lambda _: lost)
    assert site.ask("/metrics", method="GET", **admin).text.count('service="pay') == 3

    site.url = "http://node.test:81"
    metrics = site.ask("/metrics", method="GET").text
    assert ("pay" in metrics) == (mode == "warn")
    assert metrics.count('code="service-lost",member="",service="",severity="error"} 1') == (mode == "enforce")
    assert "pay" not in site.ask("/readyz?verbose", method="GET").text
