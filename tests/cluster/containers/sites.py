"""A registry on the machine of a container network, and the programs that the tests run against it."""

import shlex

from jepsen_lite.waiting import until
from tests.support.containers import MACHINE
from tests.support.paths import ROOT

GUIDE = ROOT / "docs" / "containers.md"
EXAMPLE = ROOT / "examples" / "containers"
REGISTRY = f"http://{MACHINE}:8080"

SERVER = r"""#!/usr/bin/env python
# Listens on port 8000 of each host in its arguments, once the file "hold" is gone. Responds with its connection count.
import os, select, signal, socket, sys, time
signal.alarm(600)
signal.signal(signal.SIGTERM, lambda *_: print("terminated") or sys.exit())
print("started", flush=True)
while os.path.exists("hold"):
    time.sleep(0.02)
listeners = []
for host in sys.argv[1:] or ["0.0.0.0"]:
    is_dual = host.startswith("dual=")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listeners.append(socket.create_server((host.removeprefix("dual="), 8000), family=family, dualstack_ipv6=is_dual))
print("listening", flush=True)
for count in range(1, 10_000):
    with select.select(listeners, [], [])[0][0].accept()[0] as connection:
        if connection.recv(4096):
            connection.sendall(b"HTTP/1.0 200 OK\r\n\r\n%d" % count)
"""
PROXY = """#!/usr/bin/env python
# Forwards HOST PORT to port 8000 of TARGET. Like Docker's proxy, it accepts even if the target refuses.
import contextlib, socket, sys
host, port, target = sys.argv[1:]
listener = socket.create_server((host, int(port)))
print("listening", flush=True)
for _ in range(10_000):
    with listener.accept()[0] as near, contextlib.suppress(OSError), socket.create_connection((target, 8000)) as far:
        if request := near.recv(4096):
            far.sendall(request)
            near.sendall(far.recv(4096))
"""
IMPATIENT = """#!/usr/bin/env python
# The command artemis, with a shorter wait before it reports a closed port.
from artemis.api.programs.cli import tools
from artemis.api.programs.cli.wrapper import readiness
assert readiness.REPORT_AFTER_S == 30
readiness.REPORT_AFTER_S = 0.3
raise SystemExit(tools.main())
"""


class Site:
    """One test's service and working directory."""

    def __init__(self, network, service, directory):
        self.network = network
        self.service = service
        self.directory = directory
        for name, text in {"server": SERVER, "proxy": PROXY, "impatient": IMPATIENT, "migrate": "#!/bin/sh\n"}.items():
            (directory / name).write_text(text)
            (directory / name).chmod(0o755)

    def run(self, line, *, servers=REGISTRY, **options):
        """Run a command in a container, with this test's service in place of ``orders``."""
        command = shlex.split(line.replace("run orders", f"run {self.service}"))
        environment = {"ARTEMIS_SERVERS": servers, "PYTHONPATH": str(EXAMPLE)}
        return self.network.run(command, environment, directory=self.directory, **options)

    def serve(self, line, **options):
        """Run the server or the proxy, and wait for its port."""
        container = self.run(line, **options)
        container.wait_until(lambda: "listening" in container.log, "listens", 60)
        return container

    def get(self, path):
        return self.network.request(REGISTRY + path).json()

    def instances(self):
        return self.get(f"/api/instances?service={self.service}")["instances"]

    def listed(self):
        return [row["url"] for row in self.instances() if row["available"]]

    def until_listed(self):
        (url,) = until(self.listed, "the instance is listed")
        return url

    def checks(self):
        return self.get(f"/api/checks?service={self.service}")["checks"]
