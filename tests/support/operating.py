"""A registry in process with helpers for what operators do, and for what clients get."""

from __future__ import annotations

from functools import cached_property

from artemis.api.config.settings import HttpSettings
from artemis.api.service.traffic.effects import Transition
from tests.support.http import Api
from tests.support.loopback import LoopbackCluster

ANN = {"by": "ann", "reason": "a test"}


def member(name, service_id="orders", **fields):
    """A registration in region ``lab`` and zone ``a``, with a URL and no ``ip``."""
    named = {"service_id": service_id, "instance_id": name, "region_id": "lab", "zone_id": "a"}
    return {**named, "url": f"http://{name}.test:8080/", "lease_ttl_ms": 600_000, **fields}


class Lab:
    def __init__(self, *instances, **cluster_options):
        self.cluster = LoopbackCluster("n1", "n2", **cluster_options)
        self.api = Api(self.cluster["n1"], HttpSettings(region_id="lab"))
        self.register(*instances)

    @cached_property
    def other_api(self):
        return Api(self.cluster["n2"])

    def register(self, *instances):
        if instances:
            succeeded(self.api.post("/api/registry/register", {"instances": instances}))

    def get(self, path):
        return succeeded(self.api.get(f"/api/{path}"))

    def change(self, path, **body):
        """Make a change after its dry run, which must change nothing and predict the same effect."""
        entries = len(self.cluster.log)
        expected = succeeded(self.api.post(f"/api/{path}", {**body, **ANN, "dry_run": True}))
        assert len(self.cluster.log) == entries
        effect = succeeded(self.api.post(f"/api/{path}", {**body, **ANN}))
        assert len(self.cluster.log) <= entries + 1, "a change is one log entry"
        if path == "release":
            expected["rule"] = effect["rule"]
        expected.pop("existing", None)  # only a dry run has it
        assert effect == expected
        return effect

    def refusal(self, path, **body):
        """The message of a change that is refused."""
        entries = len(self.cluster.log)
        response = self.api.post(f"/api/{path}", {**body, **ANN})
        assert (response.headers["x-artemis-outcome"], len(self.cluster.log)) == ("not-applied", entries)
        return response.json().get("message") or response.json()["response_status"]["error_message"]

    def service(self, service_id="orders"):
        """The service as a client at the other node looks it up."""
        lookup = {"discovery_configs": [{"service_id": service_id}]}
        return self.other_api.post("/api/discovery/lookup", lookup).json()["services"][0]

    def served(self, service_id="orders"):
        return [each["instance_id"] for each in self.service(service_id)["instances"]]


def succeeded(response):
    content = response.json()
    assert content.pop("response_status", {}).get("status") == "success", response.text
    return content


def transition(target, was_out, is_out):
    return Transition(target, was_out, is_out, {target: was_out}, {target: is_out})


def warnings_of(effect):
    return [(each["code"], each["text"]) for each in effect["warnings"]]
