"""Helm accepts a value if and only if the program that receives it does. The values are generated from fixed seeds."""

import json
import re
import shutil
from ipaddress import ip_network
from random import Random

import click
import pytest

from artemis.api.config.sources import load
from artemis.api.config.table import ConfigError
from artemis.api.programs.kubernetes import cli
from artemis.api.programs.kubernetes.settings import ExportRule
from artemis.client.connection.nodes import NodeSelector
from artemis.errors import InvalidInput
from tests.kubernetes.helm import SYNC, rendered, template
from tools.manifests import CHART

pytestmark = [pytest.mark.slow, pytest.mark.needs("helm")]


def mutated(random, text, pieces):
    for _ in range(random.choice([0, 0, 1, 1, 2])):
        at = random.randint(0, len(text))
        text = text[:at] + random.choice(["", *pieces]) + text[at + random.randint(0, 1) :]
    return text


def network(random):
    size = random.choice([4, 16])
    address = bytes(random.choice([0, 0, 0, 255, random.randrange(256)]) for _ in range(size))
    found = ip_network((address, random.randint(0, size * 8)), strict=False)
    mapped = f"::ffff:{found.network_address}/{found.prefixlen + 96}"
    spellings = [str(found), found.exploded.upper(), str(found.network_address), mapped]
    text = mutated(random, random.choice(spellings), [*"0019f:./", "::", "256"])
    return text if len(text.partition("/")[2]) <= 3 else str(found)  # the chart takes no netmask


def url(random):
    host = random.choice(["a", "a-1.example.", "bücher.example", "10.0.0.1", "0.0.0.0", "[::]", "[fd00::1]", "u:p@a"])
    port = random.choice(["", "", ":8080", ":8080", ":", ":0", ":65535", ":65536", ":http"])
    path = random.choice(["", "", "/", "/artemis", "/a?b", "/a b"])
    authority = mutated(random, host + port, ":0.[]")
    # Whether urlsplit rejects text around the brackets of an address depends on Python's patch release.
    if not re.fullmatch(r"[^][]*|\[[^][]*\](:[^][]*)?", authority):
        authority = host + port
    return random.choice(["http://", "https://"] * 4 + ["ftp://", ""]) + authority + path


def export(random):
    service = random.choice(["a", "A", "Stock.API", "legacy-*", "*", "a=b", "ü"])
    target = random.choice(["", "", "=", "=b", "=b:80", "=:80", "=:65535", "=" + "b" * 63])
    return mutated(random, service + target, "=:*-,0B6 ")


def domain(random):
    return mutated(random, random.choice(["artemis.", "a.b", "a" * 63, "a." * 50]), "a.-_.")


def node(**settings):
    return load(settings, {})


def dns(**settings):
    return node(dns_listen="127.0.0.1:8600", **settings)


def sync(*arguments):
    required = ["--cluster=prod", "--server=http://a", "--export-namespace=shop", "--export=other"]
    return cli._settings(cli.command.make_context("sync", [*required, *arguments]).params)


def servers(urls):
    return NodeSelector(urls, Random(0))


def accepts(parse, value):
    try:
        parse(value)
    except (ValueError, ConfigError, InvalidInput, click.UsageError):
        return False
    return True


@pytest.mark.parametrize(
    ("helper", "generate", "parse"),
    [
        ("networkProblem", network, ip_network),
        ("advertiseProblem", url, lambda text: node(advertise=text)),
        ("urlProblem", url, lambda text: servers([text])),
        ("exportProblem", export, ExportRule.parse),
    ],
)
def test_the_parsers_of_the_chart_agree_with_those_of_the_programs(tmp_path, helper, generate, parse):
    """One run of Helm judges all values, in a chart that has only the parsers."""
    (tmp_path / "templates").mkdir()
    for name in ("Chart.yaml", "templates/_parsers.tpl"):
        shutil.copy(CHART / name, tmp_path / name)
    (tmp_path / "templates" / "problems.yaml").write_text(
        "kind: Problems\nmetadata: {name: all}\nproblems:\n"
        f'{{{{ range .Values.texts }}}}- {{{{ include "artemis.{helper}" . | toJson }}}}\n{{{{ end }}}}'
    )
    random = Random(helper)
    texts = sorted({generate(random) for _ in range(1_500)})
    problems = rendered({"texts": texts}, chart=tmp_path)["Problems", "all"]["problems"]
    assert len(texts) / 10 < problems.count("") < len(texts) * 9 / 10
    assert {text: why for text, why in zip(texts, problems, strict=True) if accepts(parse, text) == bool(why)} == {}


def label(random):
    return mutated(random, random.choice(["shop", "1", "a" * 63]), "-A.a")


def seconds(random):
    return random.choice([0, 3, 86_400, 604_800]) + random.randint(-1, 1)


def exports(random):
    return [random.choice(["a", "A", "a=", "A=b", "a=:80", "a=:080", export(random)]) for _ in range(2)]


def listed(generate):
    return lambda random: [generate(random)]


VALUES = {
    "advertise": (url, lambda text: node(advertise=text)),
    "tokens.anonymousRead": (listed(network), lambda texts: node(anonymous_read=texts[0])),
    "tokens.anonymousRegister": (listed(network), lambda texts: node(anonymous_register=texts[0])),
    "dns.allowed": (listed(network), lambda texts: dns(dns_allowed=texts[0])),
    "dns.domain": (domain, lambda text: dns(dns_domain=text)),
    "settings.region": (label, lambda text: dns(region=text)),
    "sync.cluster": (label, lambda text: sync(f"--cluster={text}")),
    "sync.externalServers": (listed(url), servers),
    "sync.import.namespaces": (listed(label), lambda texts: sync(f"--import-namespace={texts[0]}")),
    "sync.import.ttlSeconds": (seconds, lambda number: sync(f"--ttl={number}")),
    "sync.import.outageLimitSeconds": (seconds, lambda number: sync(f"--outage-limit={number}")),
    "sync.export.services": (exports, lambda texts: sync(*(f"--export={text}" for text in texts))),
}


@pytest.mark.parametrize("path", VALUES)
def test_helm_agrees_with_the_program(path):
    generate, parse = VALUES[path]
    random, base = Random(path), {"sync": SYNC, "dns": {"enabled": True, "allowed": ["10.0.0.0/8"]}}
    samples = [(value, accepts(parse, value)) for value in (generate(random) for _ in range(100))]
    for is_valid, count in ((True, 2), (False, 4)):
        chosen = [value for value, verdict in samples if verdict == is_valid][:count]
        assert chosen
        for value in chosen:
            done = template(base, f"--set-json={path}={json.dumps(value)}")
            assert (done.returncode == 0) == is_valid, (value, done.stderr)
