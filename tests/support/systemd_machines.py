"""Machines that run the real systemd, each in namespaces and on a scratch root of its own.

::

    admin (has the bridge) ──┬── host1   10.78.0.1
                             ├── host2   10.78.0.2
                             └── …                     no route leads out of these

A root is a tmpfs with this machine's /usr, read-only, and with the working tree installed in /opt/artemis. Outside its
directory, a ``Network`` creates only a cgroup for each machine, and removes it again. Requires root and cgroup v2.
"""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
import sysconfig
from contextlib import ExitStack
from pathlib import Path

import pytest

from jepsen_lite.waiting import until
from tests.support.environment import require
from tests.support.paths import ROOT

NETWORK = "10.78.0"
NUMBERS = {"admin": 100, **{f"host{number}": number for number in range(1, 5)}}
COMMAND_S = 180
BOOT_S = 60
ENVIRONMENT = {"PATH": "/opt/artemis/bin:/usr/sbin:/usr/bin", "LANG": "C.UTF-8", "HOME": "/root"}


class SystemdMachine:
    """One booted machine."""

    def __init__(self, name: str, pid: int) -> None:
        self.name, self.pid = name, pid
        self.root = Path(f"/proc/{pid}/root")
        """Its files, as seen from outside."""

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a shell script as root, in /root."""
        command = ["nsenter", f"--target={self.pid}", "--all", "bash", "-ec", f"cd; {script}"]
        return subprocess.run(
            command, env=ENVIRONMENT, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=COMMAND_S
        )

    def run(self, script: str) -> str:
        """Run a shell script that must succeed, and return its output."""
        done = self.attempt(script)
        assert done.returncode == 0, f"{self.name}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    def service(self, name: str) -> str:
        """Return a property of the service artemis."""
        return self.run(f"systemctl show --value --property={name} artemis")

    def copy_to(self, other: SystemdMachine, *paths: str) -> None:
        """Copy from one /root into the other, as scp -r does."""
        subprocess.run(["cp", "-r", *(self.root / "root" / path for path in paths), other.root / "root"], check=True)


class Network(ExitStack):
    """The machines of one test. They are powered off on exit."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        require("systemd-analyze", "unshare", "nsenter", "setpriv", "ip", "findmnt", "curl")
        if os.geteuid() != 0:
            pytest.skip("needs root")
        listed = subprocess.run(["findmnt", "-n", "-t", "cgroup2", "-o", "TARGET"], capture_output=True, text=True)
        if not listed.stdout:
            pytest.skip("needs cgroup v2")
        own = Path("/proc/self/cgroup").read_text().partition("0::/")[2].strip()
        self._cgroups = Path(listed.stdout.splitlines()[0], own)
        self._directory = directory
        self._power: dict[str, ExitStack] = {}
        (directory / "opt").mkdir()
        (directory / "root").mkdir()

    def __enter__(self) -> Network:
        with ExitStack() as on_failure:
            on_failure.push(self)
            self.admin = self._boot("admin")
            self.admin.run(f"ip link add bridge up type bridge; ip address add {NETWORK}.100/24 dev bridge")
            self._install_artemis()
            on_failure.pop_all()
        return self

    def boot(self, name: str) -> SystemdMachine:
        """Return a new machine on the network. It replaces any earlier one of that name."""
        if name in self._power:
            self.admin.run(f"ip link delete {name}")
            self._power[name].close()
        machine = self._boot(name)
        link = ["ip", "link", "add", name, "up", "master", "bridge", "type", "veth", "peer", "eth0", "netns"]
        subprocess.run(["nsenter", f"--target={self.admin.pid}", "--net", *link, str(machine.pid)], check=True)
        # A replacement keeps the hardware address, which the others have cached.
        machine.run(f"ip link set eth0 address 02:00:00:00:00:{NUMBERS[name]:02x} up")
        machine.run(f"ip address add {NETWORK}.{NUMBERS[name]}/24 dev eth0")
        return machine

    def _boot(self, name: str) -> SystemdMachine:
        power = self._power[name] = self.enter_context(ExitStack())
        cgroup = self._cgroups / f"artemis-test-{os.getpid()}-{name}"
        cgroup.mkdir()
        power.callback(_remove_cgroup, cgroup)
        mounts = [sys.base_prefix, "opt/python", sysconfig.get_path("purelib"), "opt/packages", ROOT, "opt/source"]
        script = Path(__file__).with_name("systemd_machine.sh")
        command = ["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', cgroup]
        command += ["setpriv", "--pdeathsig=KILL", "unshare", "--kill-child", "--fork"]
        command += ["--pid", "--mount", "--net", "--uts", "--ipc", "--cgroup"]
        command += ["sh", script, name, self._directory / "root", self._directory / "opt", *mounts]
        log = power.enter_context((self._directory / f"{name}.log").open("w"))
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
        power.callback(process.wait)
        power.callback(process.send_signal, signal.SIGKILL)

        def booted() -> SystemdMachine | None:
            assert process.poll() is None, Path(log.name).read_text()
            for pid in map(int, Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()):
                machine = SystemdMachine(name, pid)
                # Nothing may enter the namespaces before the root has changed, which it has once systemd runs.
                has_systemd = Path(f"/proc/{pid}/comm").read_text() == "systemd\n"
                if has_systemd and machine.attempt("systemctl is-active multi-user.target").returncode == 0:
                    return machine
            return None

        machine = until(booted, seconds=BOOT_S)
        # As on Debian and Ubuntu, the machine's own name has a loopback address.
        others = [f"{NETWORK}.{number} {other}" for other, number in NUMBERS.items() if other != name]
        (machine.root / "etc/hosts").write_text("\n".join(["127.0.0.1 localhost", f"127.0.1.1 {name}", *others, ""]))
        # A Python from pyenv looks for its library where it was built, and would load that of the system instead.
        machine.run("mkdir /var/libpython; echo /var/libpython >/etc/ld.so.conf")
        machine.run("find /opt/python/lib -maxdepth 1 -name 'libpython3.*.so.*' -exec cp {} /var/libpython ';'")
        machine.run("ldconfig -X")
        return machine

    def _install_artemis(self) -> None:
        self.create_environment(self.admin, "/opt/python", "/opt/artemis")
        self.admin.run("artemis-node --version && artemis member install --help")  # compiles the modules, once for all

    def create_environment(self, machine: SystemdMachine, python: str, target: str) -> None:
        """Create a virtual environment with the packages of this one, from the Python installed in ``python``."""
        version = f"python{sysconfig.get_python_version()}"
        machine.run(f"{python}/bin/{version} -m venv --without-pip {target}")
        lines = ["import sys; sys.pycache_prefix = '/opt/compiled'", "/opt/source", "/opt/packages", ""]
        (machine.root / f"./{target}/lib/{version}/site-packages/test.pth").write_text("\n".join(lines))
        for program in ("artemis", "artemis-node"):
            text = Path(sysconfig.get_path("scripts"), program).read_text()
            script = f"#!{target}/bin/python\n{text[text.index('import sys') :]}"
            machine.run(f"echo {shlex.quote(script)} >{target}/bin/{program}; chmod +x {target}/bin/{program}")


def _remove_cgroup(cgroup: Path) -> None:
    until(lambda: "populated 0" in (cgroup / "cgroup.events").read_text(), seconds=BOOT_S)
    for directory, _, _ in os.walk(cgroup, topdown=False):
        Path(directory).rmdir()
