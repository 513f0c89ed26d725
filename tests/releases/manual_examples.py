"""Finds the command lines in the manual of a release, and runs them against a node that has the objects they name."""

import io
import json
import re
import tarfile
from pathlib import Path
from typing import NamedTuple

from artemis.client import ArtemisClient
from jepsen_lite.cluster import free_ports
from tests.releases.writes import BY, Writer, instance
from tests.support.sample_writes import issuer
from tools.releases import git

EXAMPLE = re.compile(r"^ *(?:\$ )?((?:artemis|curl) (?:.*\\\n)*.*)$", re.MULTILINE)
LEFT_OUT = {
    "is a synopsis": r"\[OPTIONS\]",
    "calls no node": r"^artemis (completion|config (check|print)|convert-config|recover|snapshot restore|tls) ",
    "writes into /etc": r"^artemis monitoring ",
    "changes or needs the user's contexts": r"^artemis context | --context ",
    "needs the keys and the script of its page": r"^artemis kv exec ",
    "needs further members": r"^artemis (leader move|member (?!list))",
    "needs another server": r"^artemis (bridge|issuer add|region import) |\$OLD|\$URL|^curl (?!.*127\.0\.0\.1:8\d)",
    "needs a listener for xDS": r"^artemis xds-bootstrap",
    "never ends": r"^artemis (kv )?watch |^curl -N ",
    "is part of a loop": r"\$port|\$output",
}
"""Patterns of the examples that are not run, by their reason."""
ADAPTATIONS = {
    r"\\\n *": "",
    r" --(server|cacert|token-file) \S+": "",  # the variables name the node and its token
    r"10\.0\.0\.": "127.0.10.",
    r"(--wait|--timeout) \d+m": r"\1 1s",
    r"configs/apply": "registry",
    r"export registry": "export exported",  # the other examples need the files in that directory
    r"wait=\d+": "wait=0",
    r"(?<= -- ).*": "echo ran",  # stands for the user's program
    r"(?<=^artemis run orders) --port": " --ip 127.0.0.1 --port",
    r" --check (tcp|http)": "",  # a verdict would arrive at another moment in each run
    r"(?<=--include-pulled-out) --metadata \S+": "",
    r"\$INSTANCE": "billing-1",
}
NEEDS_A_SHELL = re.compile(r"^curl |[|<>$]| -- ")
"""Another program, the shell's own syntax, or a wrapper, which takes over the signals of its process."""
INSTANCES = {
    "orders": {"orders-1": 7, "orders-2": 2, "orders-3": 3, "orders-4": 4, "orders-5": 5},
    "billing": {"billing-1": 7, "billing-2": 2},
    "scheduler": {"scheduler-1": 1, "scheduler-2": 2},
    "web": {"web-9001": 1, "web-9002": 2},
    "reports": {"reports-1": 1},
    "database": {"db-1": 9},
}
"""The instances that the manual assumes, by service, each with the last part of its IP address."""
GROUPS = {"orders-1": "blue", "orders-2": "green", "orders-3": "green", "orders-4": "next", "orders-5": "next"}
OWN_NODE_MIN = 8
"""A page with this many examples gets a node of its own. The others share one, because each start takes a second."""
PREPARATIONS = {
    "docs/reference/commands.md": ["artemis token create shop --right operate", "artemis team set shop --keys shop/"],
    # The page replaces the instances of these groups.
    "docs/canary.md": [
        f"artemis register orders {group}-1 --url http://127.0.10.1:{port}/ --zone z1 --group {group}"
        for port, group in enumerate(("blue", "green"), 9001)
    ],
    "docs/deploying.md": ["artemis primary enable scheduler"],
}
"""What a page assumes, and others create themselves."""
EFFECTS = ("artemis export --with-values", "artemis instances", "artemis traffic", "artemis token list")
"""Run after the examples of a page, to show what they have changed."""


class Result(NamedTuple):
    line: str
    code: int
    stdout: str
    stderr: str


def examples(release):
    """Return the runnable command lines as the manual shows them, by the name of the page or group that gets a node."""
    found = {}
    # From git, because pytest collects these before the release is installed.
    archive = git("archive", release.commit, "README.md", ":(glob)docs/**/*.md")
    with tarfile.open(fileobj=io.BytesIO(archive)) as pages:
        for page in filter(tarfile.TarInfo.isfile, pages):
            lines = EXAMPLE.findall(pages.extractfile(page).read().decode())
            lines = [line for line in lines if not any(re.search(pattern, line) for pattern in LEFT_OUT.values())]
            found.setdefault(page.name if len(lines) >= OWN_NODE_MIN else "other pages", []).extend(lines)
    return {name: PREPARATIONS.get(name, []) + lines for name, lines in found.items()}


def adapt(line, node):
    """Return an example as a line for ``command_runner.py``."""
    for pattern, replacement in ADAPTATIONS.items():
        line = re.sub(pattern, replacement, line)
    line = re.sub(r"127\.0\.0\.1:8(08\d|500)", node.url.removeprefix("http://"), line)
    assert all(host.startswith("127.") for host in re.findall(r"://([^/\s]+)", line)), f"leaves this machine: {line}"
    return f"!{line}" if NEEDS_A_SHELL.search(line) else line.removeprefix("artemis ")


def populate(node):
    writer = Writer(node)
    for service, hosts in INSTANCES.items():
        for name, host in hosts.items():
            ip = f"127.0.10.{host}"
            fields = {"ip": ip, "url": f"http://{ip}:9000/", "group_id": GROUPS.get(name)}
            # Without a region, as ``artemis register`` has none. Otherwise 0.10.0 would keep both under one id.
            writer.register(instance(service, name, region_id="", **fields))
    with ArtemisClient([node.url], token=node.token) as client:
        for name in "orders/limit", "orders/password", "pay/limit", "pay/password":
            client.keys.put(f"config/{name}", "first")
        # The manual reads the revisions 41 and 56, and undoes 57.
        while client.keys.put("other", "") < 56:
            client.keys.delete("other")
        client.keys.put("config/pay/limit", "second")
    for rule in "canary", "colors":
        groups = [{"group_id": name, "weight": 1} for name in ("blue", "green")]
        writer.send("POST", "/api/rules/set", {"service_id": "orders", "rule": rule, "groups": groups} | BY)
    for name in "corp", "k8s", "github":
        writer.send("POST", "/api/issuers/add", issuer(name))
    stopped = [instance("payments", "payments-1"), instance("batch-1", "a")]
    writer.register(*stopped)
    writer.by_key("unregister", stopped)


def run(release, lines, commands, server, directory):
    """Run ``lines`` with the installation ``commands``, against a new node of ``server``, and return their results."""
    (directory / "registry").mkdir(parents=True)
    for sample in (release.source / "configs" / "apply").iterdir():
        without_checks = re.sub(r"\[\[instances\.checks]]\n(.+\n)*", "", sample.read_text("utf-8"))
        (directory / "registry" / sample.name).write_text(without_checks, "utf-8")
    with server.node(directory / "node", free_ports(2)) as node:
        populate(node)
        lines = [*lines, *EFFECTS]
        runner = Path(__file__).with_name("command_runner.py")
        adapted = [adapt(line, node) for line in lines]
        done = commands.run("python", runner, *adapted, cwd=directory, **node.cli_environment)
    assert done.returncode == 0, done.stderr
    return [Result(line, *result) for line, result in zip(lines, json.loads(done.stdout), strict=True)]
