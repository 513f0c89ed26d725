"""``docs/reference/metadata.md`` lists the entries of an instance's metadata that the source names."""

import re

from tests.support.paths import ROOT

INDEXED = re.compile(r'metadata(?: or \{\}\))?(?:\.get\(|\.pop\(|\[)("[\w.-]+"|[A-Z_]+\b)')
TESTED = re.compile(r"\b([A-Z_]+) (?:not )?in \S*metadata")
CONSTANT = re.compile(r'(?m)^([A-Z_]+)(?:: Final)? = "([\w.-]+)"$')
NOT_OF_INSTANCES = {"TOKEN_KEY", "SERVICE_CONFIG_KEY", "AMAZON_ID"}
"""Keys in the metadata of an xDS client, and of Eureka's data center."""


def test_every_entry_that_the_source_names_is_listed():
    paths = [path for folder in ("api", "artemis", "client") for path in (ROOT / folder).rglob("*.py")]
    source = "\n".join(path.read_text("utf-8") for path in paths)
    keys = {*INDEXED.findall(source), *TESTED.findall(source)} - NOT_OF_INSTANCES
    named = {key.strip('"') for key in keys if key.startswith('"')}
    named |= {value for name, value in CONSTANT.findall(source) if name in keys}
    assert {"artemis.worker-of", "weight", "artemis.exited"} <= named

    first_column = re.findall(r"(?m)^\| [^|]+", (ROOT / "docs/reference/metadata.md").read_text("utf-8"))
    assert named - set(re.findall(r"`([\w.-]+)`", "".join(first_column))) == set()
