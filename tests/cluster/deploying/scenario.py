"""Runs the unit file and the scripts of ``docs/deploying.md``. It stands in for systemd and for the machines."""

import configparser
import contextlib
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from pathlib import Path

from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.process import NodeProcess
from jepsen_lite.reaper import Reaper
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support import programs, recipe_tokens, spring
from tests.support.backends import METADATA
from tests.support.standard_cluster import StandardCluster, java_options

GUIDE = programs.PAGE.with_name("deploying.md")
ARTEMIS = Path(sys.executable).with_name("artemis")
SERVER = Path(__file__).with_name("server.py")
COMMAND_S = 300


def substitute(text, replacements):
    """Replace all keys in one pass. Each must occur, so that an edit of the manual cannot disable a replacement."""
    for key in replacements:
        assert key in text, f"{key!r} is not in:\n{text}"
    return re.sub("|".join(map(re.escape, replacements)), lambda found: str(replacements[found[0]]), text)


def is_open(ip, port):
    with socket.socket() as probe:
        return probe.connect_ex((ip, port)) == 0


class Scenario:
    """A cluster of three nodes, and the processes around it. They all end with ``stack``."""

    def __init__(self, stack, directory, *, has_java_sdk=False):
        self.stack = stack
        self.directory = directory
        self.dns_port, self.xds_port, self.plain_port = free_ports(3)
        self.cluster = StandardCluster(directory / "cluster", arguments=("--consul", "--check-networks=127.0.0.0/8"))
        self.cluster.nodes["n2"].command += (f"--dns-listen={HOST}:{self.dns_port}",)
        self.cluster.nodes["n3"].command += (f"--xds-listen={HOST}:{self.xds_port}",)
        if has_java_sdk:  # it supports neither TLS nor tokens. The other callers still need theirs at n1 and n3.
            self.cluster.nodes["n2"].command += (f"--plain-listen={HOST}:{self.plain_port}", f"--anonymous-read={HOST}")
        stack.enter_context(checked(self.cluster))
        self.client = stack.enter_context(self.cluster.client())
        self._environment = {**self.cluster.variables, "PATH": f"{ARTEMIS.parent}:{os.environ['PATH']}"}
        self._reaper = stack.enter_context(contextlib.closing(Reaper()))
        self._units = {}
        self._machines = {}
        """The IP address of each instance of ``orders``, by port."""

    def place(self):
        """A directory and a port for one program."""
        (port,) = free_ports(1)
        directory = self.directory / str(port)
        directory.mkdir()
        return programs.Place(self.cluster, self.dns_port, directory, port)

    def _install(self, name, process):
        self._units[name] = process
        self.stack.callback(process.reap)
        self.stack.callback(process.strike)

    def start(self, name, command, **environment):
        self._install(name, NodeProcess(name, command, self.directory / f"{name}.log", self._environment | environment))
        self.systemctl("start", name)

    def install_orders(self, ip, drain=None):
        """Install the guide's unit on a machine, and return its port. ``drain`` replaces the printed one."""
        place = self.place()
        unit = configparser.ConfigParser(interpolation=None, strict=False)  # ``Environment`` is repeated
        token = self.cluster.token("artemis token create orders --right register --exact-service orders")
        (text,) = place.snippets("Running an instance", GUIDE)
        text = substitute(text, {"/etc/orders/orders.token": place.file("orders.token", token)})
        unit.read_string(text)
        assert unit["Install"]["WantedBy"] == "multi-user.target"  # ``_reboot`` starts the unit again
        service = unit["Service"]
        assert service["KillMode"] == "mixed"  # as in ``systemctl`` below, SIGTERM goes only to the main process

        # Traefik's Consul provider takes its routes from the metadata.
        metadata = shlex.join(f"--metadata={key}={value}" for key, value in METADATA.items())
        replacements = {
            "/usr/local/bin/artemis": shlex.quote(str(ARTEMIS)),
            "/opt/orders/server": shlex.join([sys.executable, "-P", str(SERVER), ip]),
            "--port": f"--ip {ip} {metadata} --port",
            "%i": place.port,
        }
        if drain is not None:
            replacements["--drain 5s"] = f"--drain {drain}"
        command = shlex.split(substitute(service["ExecStart"], replacements))
        assignments = " ".join(re.findall(r"^Environment=(.*)$", text, re.M))
        variables = dict(each.split("=") for each in assignments.split())
        name = f"orders@{place.port}"
        self._install(name, NodeProcess(name, command, self.directory / f"{name}.log", variables))
        self._machines[place.port] = ip
        return place.port

    def start_orders(self, ip, drain=None):
        port = self.install_orders(ip, drain)
        self.systemctl("start", f"orders@{port}")
        return port

    def start_spring(self, service, registry, *, with_recipe=True):
        """Start the unit ``SERVICE@PORT``: a Spring application whose ``application.yml`` is the manual's recipe.

        ``registry`` is Eureka or Consul. Without the recipe, the application gets only the address of a node, and its
        token.
        """
        place = self.place()
        properties = {
            "spring.application.name": service,
            "eureka.instance.hostname": HOST,
            "eureka.instance.ip-address": HOST,
            "spring.cloud.consul.discovery.hostname": HOST,
            "spring.cloud.consul.discovery.ip-address": HOST,
            # The reports in this test do not depend on Actuator's health.
            "spring.cloud.consul.discovery.heartbeat.use-actuator-health": "false",
        }
        command = recipe_tokens.recipe(programs.SPRING_RECIPES[registry][1].name, "shop").replace("shop", service)
        token = self.cluster.token(command.replace("create ", f"create {registry}-"))
        if with_recipe:
            (recipe,) = place.snippets(*programs.SPRING_RECIPES[registry])
            properties["spring.config.location"] = "file:" + place.file("application.yml", recipe)
        else:
            node = self.cluster.addresses["n1"]
            properties["eureka.client.service-url.defaultZone"] = (
                f"https://shop:{token}@{HOST}:{node.http_port}/eureka/"
            )
            properties["spring.cloud.consul.discovery.acl-token"] = token
            properties["spring.cloud.consul.scheme"] = "https"
            properties["spring.cloud.consul.host"] = HOST
            properties["spring.cloud.consul.port"] = node.http_port
        profile, trust = f"{registry.lower()}-client", java_options(self.cluster.ca_file)
        program = spring.Program(profile, place.port, place.directory, properties, trust)
        program.environment[f"{registry.upper()}_TOKEN"] = token
        self._install(f"{service}@{place.port}", program)
        program.start(self._reaper)
        return program

    def follow(self, section, replacements=None, block=0):
        """Run a script of the guide, line by line. Every command must succeed."""
        script = programs.snippets(section, GUIDE)[block]
        if replacements:
            script = substitute(script, replacements)
        for line in script.splitlines():
            match shlex.split(line):
                case ["systemctl", verb, unit]:
                    self.systemctl(verb, unit)
                case ["systemctl", "enable", "--now", unit]:
                    self.systemctl("start", unit)
                case ["systemctl", "disable", "--now", unit]:
                    self.systemctl("stop", unit)
                case ["./patch-and-reboot", ip]:
                    self._reboot(ip)
                case _:
                    self.shell(line)

    def shell(self, line, *, succeeds=True):
        done = subprocess.run(
            ["sh", "-c", f"exec {line}"],
            cwd=self.directory,
            env=os.environ | self._environment,
            capture_output=True,
            text=True,
            timeout=COMMAND_S,
        )
        assert (done.returncode == 0) == succeeds, f"{line}\n{done.stdout}{done.stderr}"
        return done

    def systemctl(self, verb, unit):
        assert verb in ("start", "stop", "restart")
        if verb != "start":
            self._units[unit].terminate(COMMAND_S)
        if verb != "stop":
            self._units[unit].start(self._reaper)

    def unregister(self, port):
        """Make an instance of ``orders`` unregister, without waiting for its drain."""
        os.kill(self._units[f"orders@{port}"].pid, signal.SIGTERM)

    def _reboot(self, ip):
        """Kill the machine's instance of ``orders``, so that its own drain cannot make up for the script's."""
        (port,) = [port for port, machine in self._machines.items() if machine == ip and is_open(ip, port)]
        process = self._units[f"orders@{port}"]
        process.strike()
        process.reap()
        until(lambda: not is_open(ip, port), "the server has stopped")
        process.start(self._reaper)
        until(lambda: is_open(ip, port), "the server is back")
