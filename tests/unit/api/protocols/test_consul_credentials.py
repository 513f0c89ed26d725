"""Credentials in a check's definition in the catalog, including those that earlier releases stored."""

from artemis.api.common.foreign.consul import Check
from artemis.api.protocols.consul.encoding import encode_check


def test_stored_credentials_are_not_shown():
    secret = ["Authorization", "proxy-authorization", "Cookie", "X-Api-Key", "X-Consul-Token", "X-Auth"]
    public = {"Host": ["shop.test"], "Accept": ["a", "b"]}
    stored = {"HTTP": "https://ann:s3cret@db/up", "Header": {name: ["s3cret"] for name in secret} | public}
    assert encode_check("far", Check("c", "c", definition=stored), None, 1)["Definition"] == {
        "HTTP": "https://ann:xxxxx@db/up",
        "Header": {name: ["xxxxx"] for name in secret} | public,
    }
