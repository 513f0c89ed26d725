"""The public surface of a version as a set of facts, one per line of text, and the comparison of two versions."""

import json
import re
import shutil
from dataclasses import dataclass

from prometheus_client.parser import text_string_to_metric_families

from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.releases import reads
from tests.releases.installation import Installation
from tests.releases.writes import Writer, instance

FILTER = """\
def hide(service_id, instances):
    return [each for each in instances if (each.metadata or {}).get("draining") != "yes"]
"""
HEADERS = re.compile(r"x-artemis-|x-consul-|etag")


def field_paths(value, path=""):
    """Yield the path and JSON type of every field. A null has no type: it may be filled in later."""
    if isinstance(value, dict):
        for name, item in value.items():
            yield f"{path}.{name}"
            yield from field_paths(item, f"{path}.{name}")
    elif isinstance(value, list):
        for item in value:
            yield from field_paths(item, f"{path}[]")
    elif value is not None:
        yield f"{path} is a {'number' if type(value) in (int, float) else type(value).__name__}"


def json_facts(label, text):
    try:
        document = json.loads(text)
    except ValueError:
        return set()
    return {f"field {label}: {path}" for path in field_paths(document)}


def response_facts(responses):
    facts = set()
    for label, response in responses.items():
        if response.is_success:
            facts.add(f"route {label}: {response.status_code}")
            facts |= {f"header {label}: {name}" for name in response.headers if HEADERS.match(name)}
            facts |= json_facts(label, response.content)
    return facts


def command_facts(results):
    facts = set()
    for command, done in results.items():
        facts.add(f"exit artemis {command}: {done.returncode}")
        facts |= json_facts(f"artemis {command}", done.stdout)
    return facts


def metric_facts(node):
    facts = set()
    for family in text_string_to_metric_families(node.http.get("/metrics").text):
        # The parser strips the suffix of a counter, which the manual and every query have.
        name = f"{family.name}_total" if family.type == "counter" else family.name
        facts.add(f"metric {name} is a {family.type}")
        facts |= {f"metric {name} has the label {label}" for each in family.samples for label in each.labels}
    return facts


def openapi_facts(node):
    """Clients are generated from the OpenAPI document, so its operations must stay."""
    paths = node.http.get("/openapi.json").json()["paths"]
    return {f"operation {method.upper()} {path}" for path, item in paths.items() for method in item}


@dataclass
class Observation:
    """What one version responds on one data directory."""

    registry: dict
    """Responses that depend only on the replicated data."""
    responses: dict
    commands: dict
    facts: set
    log: str


def observe_reads(installation, data, directory, ports, *, follow_links=False):
    """Start a node on a copy of ``data``, and read everything. The console's linked pages add no facts."""
    shutil.copytree(data, directory / "n1")
    with installation.node(directory, ports) as node:
        registry = reads.read_registry(node)
        pages, linked_pages = reads.read_console(node, follow_links=follow_links)
        _wait_for_a_reader_with_an_interval(node)
        compared = registry | reads.read_status(node) | pages
        commands = reads.run_commands(node, installation, "--json")
        facts = response_facts(compared) | command_facts(commands) | metric_facts(node) | openapi_facts(node)
        facts |= {f"route WebSocket {path}" for path in reads.open_sockets(node)}
        responses = linked_pages | reads.read_openapi_routes(node) | compared
    return Observation(registry, responses, commands, facts, node.log_path.read_text())


def _wait_for_a_reader_with_an_interval(node):
    """Repeat a lookup. Reads in quick succession count as one, so ``interval_ms`` would depend on the node's speed."""

    def has_interval():
        node.http.get("/api/discovery/service?service_id=orders").raise_for_status()
        return any("interval_ms" in reader for reader in node.http.get("/api/status/readers").json()["readers"])

    if node.http.get("/api/status/readers").status_code != 404:  # the first releases lack the route
        until(has_interval, "a reader has an interval")


def observe_writes(installation, directory, ports):
    """Return the facts of all write routes and of the filter entry point, on a new node."""
    package = directory / "site" / "draining-1.dist-info"
    package.mkdir(parents=True)
    (package / "METADATA").write_text("Metadata-Version: 2.1\nName: draining\nVersion: 1\n")
    (package / "entry_points.txt").write_text("[artemis.discovery_filters]\ndraining = draining:hide\n")
    (package.parent / "draining.py").write_text(FILTER)
    path = ":".join(filter(None, (installation.environment.get("PYTHONPATH"), str(package.parent))))
    filtering = Installation(installation.bin, {"PYTHONPATH": path})
    filtering.declared = installation.declared
    with filtering.node(directory, ports, f"--dns-listen=127.0.0.1:{free_ports(1)[0]}") as node:
        writer = Writer(node)
        writer.register(instance("filtered", "shown"), instance("filtered", "hidden", metadata={"draining": "yes"}))
        facts = {"entry point artemis.discovery_filters"} if writer.listed("filtered") == {"shown"} else set()
        writer.changes("orders", 1)
        _wait_for_a_probe(node)
        return facts | response_facts(writer.responses) | metric_facts(node)


def _wait_for_a_probe(node):
    """Have the node probe its own port. A counter shows its labels only after its first event."""
    check = {"type": "tcp", "address": node.url.removeprefix("http://"), "interval_ms": 1_000}
    Writer(node).register(instance("probed", "node", checks=[check]))
    until(lambda: "artemis_check_probes_total{" in node.http.get("/metrics").text, "a probe is counted")


def breaks(old, new):
    """Return the facts of ``old`` that ``new`` lacks, and the arguments that have become mandatory."""
    removed = {fact for fact in old - new if not fact.startswith(("required ", "callable "))}
    mandatory = {fact for fact in new - old if fact.startswith("required ") and f"callable {fact.split()[1]}" in old}
    return sorted(removed | mandatory)
