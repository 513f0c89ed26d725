"""A node of the region ``lab`` that imports other regions. Tests replace the import job, and commit its batches."""

from __future__ import annotations

from artemis.api.config.settings import HttpSettings
from artemis.api.service.discovery.imports import CLOCK_STEP_MS
from artemis.catalog.commands import Register, Registration, Unregister
from artemis.commands import LOG_FORMAT, Proposal
from artemis.model import Instance, key_of
from artemis.outcomes import Refused
from artemis.regions.commands import Confirmation, ImportBatch, PutImport, SetFailover
from artemis.regions.imports import STALE_AFTER_MS
from artemis.traffic.model import Author
from tests.support.http import NOW_MS, Api
from tests.support.loopback import LoopbackCluster
from tests.support.regions import LINK, delete, put

SETTINGS = HttpSettings(region_id="lab", consul=True)
EXPORTER_REVISION = 4711
_NETWORKS = {"lab": 1, "eu": 2, "ap": 3}


def at(region, service_id, number=1, **fields):
    """Instance ``db-<number>`` as its own region has it. Its address is 10.<network of the region>.0.<number>."""
    ip = f"10.{_NETWORKS[region]}.0.{number}"
    defaults = {"region_id": region, "zone_id": "z1", "ip": ip, "port": 80, "url": f"http://{ip}:80/", "status": "up"}
    return Instance(service_id=service_id, instance_id=f"db-{number}", **(defaults | fields))


def header(region, state="current", age_ms=CLOCK_STEP_MS):
    """Build an ``x-artemis-import`` header value. The defaults describe an import that has just synced."""
    return f"{region};state={state};age-ms={age_ms};revision={EXPORTER_REVISION}"


def imports_in(response):
    return response.headers.get_list("x-artemis-import")


class LinkedNode:
    def __init__(self, *regions, settings=SETTINGS, limits=None, log_format=None):
        self.cluster = LoopbackCluster("n1", limits=limits, log_format=log_format or LOG_FORMAT)
        self.node = self.cluster["n1"]
        self.api = Api(self.node, settings)
        self.link(*regions)

    @property
    def revision(self):
        return self.node.registry.revision

    def commit(self, command):
        """Apply a command and all the work that it causes."""
        seq = len(self.cluster.log)
        index = self.cluster.order(Proposal("tests", 1, seq, None, self.cluster.clock_ms, command))
        outcome = self.node.catch_up()[index]
        assert not isinstance(outcome, Refused), outcome
        self.wait(0)

    def wait(self, duration_ms, *confirming):
        """Advance the lease clock, committing empty batches so that imports of ``confirming`` do not go stale."""
        step_ms = 1_000 if confirming else STALE_AFTER_MS
        for elapsed_ms in range(0, duration_ms, step_ms):
            self.cluster.advance(min(step_ms, duration_ms - elapsed_ms))
            for region in confirming:
                self.batch(region)
        while self.node.registry.unfinished:
            self.cluster.advance(0)

    def link(self, *regions):
        for region in regions:
            self.commit(PutImport(region, LINK))

    def batch(self, region, changes=(), confirmed_at_ms=NOW_MS):
        step, confirmed = self.node.registry.imports.by_name[region].step, (self.cluster.clock_ms, confirmed_at_ms)
        self.commit(ImportBatch(region, step, "n1", tuple(changes), "c", EXPORTER_REVISION, Confirmation(*confirmed)))

    def add(self, *instances):
        """Register instances in the region that each one names."""
        for each in instances:
            if each.region_id == "lab":
                self.commit(Register((Registration(each, 3_600_000),)))
            else:
                self.batch(each.region_id, put(each))

    def remove(self, *instances):
        for each in instances:
            if each.region_id == "lab":
                self.commit(Unregister((key_of(each),)))
            else:
                self.batch(each.region_id, delete(each))

    def policy(self, service_id, *regions, min_up=1):
        self.commit(SetFailover(service_id, regions, min_up, Author("ann")))


def three_regions(**options):
    """``orders`` has an instance ``db-1`` in each region, and ``stock`` exists only in ``eu``."""
    linked = LinkedNode("eu", "ap", **options)
    linked.add(at("lab", "orders"), at("eu", "orders"), at("ap", "orders"), at("eu", "stock", 2))
    return linked


def in_failover(**options):
    """``three_regions``, in which ``orders`` also lists the instance of ``eu``. ``ap`` is next in its policy."""
    linked = three_regions(**options)
    linked.policy("orders", "eu", "ap", min_up=2)
    return linked
