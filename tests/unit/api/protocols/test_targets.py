"""What an instance becomes for programs that need a host and a port."""

from __future__ import annotations

import logging

import pytest

from artemis.api.protocols.common.targets import SkippedInstances
from artemis.api.service.discovery.routing import EMPTY_TABLE
from artemis.model import Instance, is_serving
from tests.support.replica import record


@pytest.mark.parametrize(
    ("fields", "address", "scheme"),
    [
        ({"ip": "10.0.0.7", "port": 8080, "url": "https://shop.test:9/x"}, "10.0.0.7:8080", "https"),
        ({"url": "http://user:word@shop.test:8081/x?y=@z:1"}, "shop.test:8081", "http"),
        ({"url": "https://shop_1.test/"}, "shop_1.test:443", "https"),
        ({"url": "HTTP://[::0001]"}, "[::1]:80", "http"),
        ({"url": "tcp://10.0.0.7:20880", "protocol": "HTTPS"}, "10.0.0.7:20880", "https"),
        ({"ip": "10.0.0.7/8", "port": -1, "url": "http://10.0.0.8:8080"}, "10.0.0.8:8080", "http"),
        ({"ip": "10.0.0.7"}, "10.0.0.7:0", "http"),
        ({"ip": "10.0.0.7", "port": 70_000}, "10.0.0.7:0", "http"),
        ({"ip": "10.0.0.7", "url": "tcp://x"}, "10.0.0.7:0", "http"),
        ({"url": "http://10.0.0.7:99999"}, "10.0.0.7:0", "http"),
    ],
)
def test_host_port_and_scheme_come_from_the_first_field_that_has_them(
    fields: dict[str, object], address: str, scheme: str
) -> None:
    target = EMPTY_TABLE.endpoint(record(Instance(service_id="s", instance_id="i").replace(**fields)))
    assert target is not None
    assert (target.address, target.scheme) == (address, scheme)


@pytest.mark.parametrize(
    "host",
    ["", " ", "a b", "a/b", "a\nb", "a:1", "1.2.3.4.5", "256.0.0.1", "-a", "a..b", "a" * 64, "fe80::1%eth0", "ü"],
)
def test_what_is_neither_an_address_nor_a_name_is_no_host(host: str) -> None:
    assert EMPTY_TABLE.endpoint(record(Instance(service_id="s", instance_id="i", ip=host, port=1))) is None
    assert EMPTY_TABLE.endpoint(record(Instance(service_id="s", instance_id="i", url=f"x://[{host}]:1/"))) is None


@pytest.mark.parametrize(
    ("weight", "used"), [(None, 1), ("", 1), ("0", 0), ("10000", 10_000), ("10001", 1), ("-1", 1), ("٣", 1), ("1.5", 1)]
)
def test_a_weight_is_an_integer_from_0_to_10000(weight: str | None, used: int) -> None:
    target = EMPTY_TABLE.endpoint(
        record(Instance(service_id="s", instance_id="i", ip="::1", metadata={"weight": weight}))
    )
    assert target is not None
    assert target.weight == used


def test_tags_come_from_the_metadata() -> None:
    metadata = {"a": "1", "tags": "blue, new,,", "b": None}
    target = EMPTY_TABLE.endpoint(record(Instance(service_id="s", instance_id="i", ip="::1", metadata=metadata)))
    assert target is not None
    assert target.tags == ["blue", "new", "a=1"]


@pytest.mark.parametrize(("status", "healthy"), [(None, True), ("", True), ("UP", True), ("down", False)])
def test_an_instance_is_healthy_unless_its_status_says_otherwise(status: str | None, healthy: bool) -> None:
    assert is_serving(Instance(service_id="s", instance_id="i", status=status)) is healthy


def test_an_instance_that_is_left_out_is_counted_and_named_once(caplog: pytest.LogCaptureFixture) -> None:
    skipped = SkippedInstances()
    records = [record(Instance(service_id="s\n", instance_id=f"i{number}", port=1)) for number in range(7)]
    with caplog.at_level(logging.WARNING):
        for _ in range(2):
            assert skipped.endpoints("prometheus", records, EMPTY_TABLE) == []
    assert skipped.counts == {("prometheus", "no-host"): 7}
    (line,) = caplog.messages
    assert line.startswith(r"prometheus does not show 's\n' 'i0', ")
    assert line.endswith("'i4' and 2 more: no-host")


def test_what_is_remembered_of_them_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SkippedInstances, "SEEN_BYTES_MAX", 1_000)
    skipped = SkippedInstances()
    instances = [Instance(service_id="s", instance_id=f"i{number}") for number in range(9)]
    skipped.add("dns", "no-host", instances)
    assert skipped._seen.size_bytes <= 1_000
    skipped.add("dns", "no-host", instances[-1:])
    assert skipped.counts["dns", "no-host"] == 9
