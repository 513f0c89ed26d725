"""Locks and keys while nodes and clients are killed, paused and cut off.

Contenders are processes, each behind its own proxies. The Python client and ``artemis lock`` compete for one lock, and
campaigns and ``artemis run --primary`` for another. For each lock, a second nemesis strikes the current holder, usually
for longer than its TTL. ``lock_checker`` judges the tenures, and the linearizability checker the keys.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path

from jepsen_lite import nemesis
from jepsen_lite.checker import Result
from jepsen_lite.cluster import HOST, Cluster
from jepsen_lite.history import ENDS, Detail
from jepsen_lite.key_workload import use_keys
from jepsen_lite.linearizability.check import check_all
from jepsen_lite.linearizability.operations import Op
from jepsen_lite.linearizability.register import Register
from jepsen_lite.lock_checker import SharedCounter
from jepsen_lite.proxy import Proxies

CONTENDER_EXTRA_S = 120
"""A contender ends by itself this long after the run should have, in case the run has died."""
CLIENT_FAULTS = ("pause", "cut", "kill", "deaf")
"""``deaf``: the holder's requests arrive, but no response does."""
WORST_CASE_TTLS = 2.5
"""The length of a fault with ``Settings.worst_case``. ``lock_work`` works for up to three TTLs."""
TENURES_MIN = 3
WARM_UP_S_MAX = 60
WRAPPER_EXIT_CODES = (0, 75)
"""A wrapper exits when its program has finished or has lost the lock. It is then started again."""
SHOWN_MAX = 12


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    seed: int
    seconds: float
    plan: Sequence[nemesis.Fault]
    contenders: int = 4
    """For each lock."""
    key_clients: int = 3
    ttl_s: int = 3
    worst_case: bool = False
    """Strike only during a tenure, and always for longer than a successor needs to start. Otherwise, on a busy machine,
    most faults hit a wrapper that is restarting, and a short run can miss a planted bug."""


ContenderCommand = Callable[[Sequence[str], Settings], list[str]]
"""Builds the command of a contender from the ``host:port`` of each node."""


def python_contender(nodes: Sequence[str], settings: Settings) -> list[str]:
    script = Path(__file__).with_name("lock_contender.py")
    return [sys.executable, "-P", str(script), str(settings.ttl_s), str(settings.seconds + CONTENDER_EXTRA_S), *nodes]


def campaign_contender(nodes: Sequence[str], settings: Settings) -> list[str]:
    return [*python_contender(nodes, settings), "--campaign"]


def lock_wrapper(nodes: Sequence[str], settings: Settings) -> list[str]:
    return _wrapper(nodes, settings, "lock", "jepsen", "--wait=10m")


def primary_wrapper(nodes: Sequence[str], settings: Settings) -> list[str]:
    instance = nodes[0].replace(":", "-")  # each contender has its own proxies
    return _wrapper(nodes, settings, "run", "jepsen", "--primary", f"--instance={instance}", f"--url=http://{HOST}/")


def _wrapper(nodes: Sequence[str], settings: Settings, *arguments: str) -> list[str]:
    artemis = str(Path(sys.executable).with_name("artemis"))
    options = "--quiet", f"--server={','.join(nodes)}", f"--ttl={settings.ttl_s}s"
    work = sys.executable, "-I", "-S", str(Path(__file__).with_name("lock_work.py")), str(settings.ttl_s)
    # The work is a grandchild in another process group.
    return [artemis, *arguments, *options, "--", "timeout", "60", "sh", "-c", '"$@"; true', "sh", *work]


WORKLOAD: Mapping[str, Sequence[ContenderCommand]] = {
    "lock": (python_contender, lock_wrapper),
    "primary": (campaign_contender, primary_wrapper),
}
"""The kinds of contenders for each lock."""


def locks(
    cluster: Cluster, settings: Settings, workload: Mapping[str, Sequence[ContenderCommand]] = WORKLOAD
) -> tuple[Result, str]:
    """Run on a started cluster. Return the verdict and a report."""
    stop, node_faults = threading.Event(), Counter[str]()
    counters = {lock: SharedCounter() for lock in workload}
    names = {lock: [f"{lock}{number}" for number in range(settings.contenders)] for lock in workload}
    urls = [address.url for address in cluster.addresses.values()]

    def note(kind: str, _node: str | None, _details: Mapping[str, Detail]) -> None:
        if kind in ENDS or kind == "trouble":
            node_faults[kind] += 1

    def count_tenures() -> int:
        return sum(len(counter.tenures) for counter in counters.values())

    with ExitStack() as stack:
        contenders: dict[str, _Contender] = {}
        proxies: dict[str, Proxies] = {}
        for lock, kinds in workload.items():
            proxies[lock] = stack.enter_context(closing(Proxies([*cluster.ids, *names[lock]])))
            proxies[lock].start({node: address.http_port for node, address in cluster.addresses.items()})
            for name, command in zip(names[lock], itertools.cycle(kinds)):
                nodes = [f"{HOST}:{proxies[lock].ports[name, node]}" for node in cluster.ids]
                contender = _Contender(name, command(nodes, settings), counters[lock])
                contenders[name] = stack.enter_context(closing(contender))
        give_up_at = time.monotonic() + WARM_UP_S_MAX
        while not all(counter.tenures for counter in counters.values()) and time.monotonic() < give_up_at:
            time.sleep(0.1)
        warm_up_tenures = count_tenures()
        threads = stack.enter_context(ThreadPoolExecutor(len(workload) + settings.key_clients))
        stack.callback(stop.set)
        strikes = [
            threads.submit(_strike_holders, contenders, proxies[lock], cluster.ids, counters[lock], settings, stop)
            for lock in workload
        ]
        key_clients = [
            threads.submit(use_keys, f"k{number}", urls, random.Random(settings.seed + number), stop)
            for number in range(settings.key_clients)
        ]
        not_healed = asyncio.run(nemesis.unleash(cluster, settings.plan, note, settings.seed, settings.seconds))
        crashes = [f"the contender {name} exited" for name, each in contenders.items() if each.has_crashed]
    histories = defaultdict[str, list[Op]](list)
    for key, operation in (pair for client in key_clients for pair in client.result()):
        histories[key].append(operation)
    keys = check_all(histories, Register())
    violations = [text for counter in counters.values() for text in counter.violations()]
    doubts = [*crashes, *filter(None, [not_healed])]
    is_idle = count_tenures() - warm_up_tenures < TENURES_MIN or not all(each.tenures for each in counters.values())
    if is_idle or node_faults["trouble"]:
        doubts.append("too few tenures, or a fault could not be carried out")
    result: Result = "valid"
    if violations or keys.verdict == "invalid":
        result = "invalid"
    elif doubts or keys.verdict == "unknown":
        result = "inconclusive"
    struck = sum((each.result() for each in strikes), Counter[str]())
    writes = sum(each.writes for each in counters.values())
    stored = sum(each.stored.total() for each in counters.values())
    fenced = sum(each.fenced for each in counters.values())
    lines = [
        f"faults of nodes: {dict(node_faults)}; of holders: {dict(struck)}",
        f"tenures: {count_tenures()}; overlaps: {sum(each.startswith('overlap') for each in violations)}",
        f"increments: {writes}, and {stored} of a key; refused by fencing: {fenced}",
        f"operations on keys: {sum(map(len, histories.values()))}, {keys.verdict}",
    ]
    return result, "\n".join([*lines, *[*violations, *keys.reasons, *doubts][:SHOWN_MAX]])


class _Contender:
    """One contender process, and the thread that replies to it. It is started again after a kill."""

    def __init__(self, name: str, command: Sequence[str], counter: SharedCounter) -> None:
        self._name, self._command, self._counter = name, command, counter
        self._lock = threading.Lock()
        self._is_closed = False
        self.has_crashed = False
        self.is_struck = False
        self.start()

    def start(self) -> None:
        self._is_closed = False
        self._spawn()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Kill the process, and wait until its descendants have ended too."""
        with self._lock:
            self._is_closed = True
            self.process.kill()
        self._thread.join()

    def _spawn(self) -> None:
        self.process = subprocess.Popen(self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)

    def _run(self) -> None:
        while True:
            self._serve(self.process)
            with self._lock:
                if self._is_closed:
                    return
                if self.process.returncode not in WRAPPER_EXIT_CODES:
                    self.has_crashed = True
                    return
                self._spawn()

    def _serve(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        with process, suppress(BrokenPipeError):
            for line in process.stdout:
                if not line.endswith(b"\n"):
                    break
                if line.startswith(b"struck "):
                    reply: str | None = "yes" if self.is_struck else "no"
                else:
                    # Include the pid, so that a token issued both before and after a restart is detected as a
                    # duplicate.
                    reply = self._counter.handle(f"{self._name}:{process.pid}", line.decode())
                if reply:
                    process.stdin.write(f"{reply}\n".encode())


def _strike_holders(
    contenders: Mapping[str, _Contender],
    proxies: Proxies,
    nodes: Sequence[str],
    counter: SharedCounter,
    settings: Settings,
    stop: threading.Event,
) -> Counter[str]:
    """Strike the latest holder with each kind of fault in turn, until ``stop`` is set. Return the faults by kind."""
    rng, struck = random.Random(settings.seed), Counter[str]()
    while not stop.wait(rng.uniform(1.0, 3.0)):
        if settings.worst_case:
            # A holder reports every step of its work, so the next report comes from one that is working.
            counter.last_holder = None
            while counter.last_holder is None and not stop.is_set():
                stop.wait(0.005)
        if counter.last_holder is None:
            continue
        name, kind = counter.last_holder.partition(":")[0], CLIENT_FAULTS[struck.total() % len(CLIENT_FAULTS)]
        contender = contenders[name]
        contender.is_struck = True
        if kind == "pause":
            contender.process.send_signal(signal.SIGSTOP)
        elif kind == "kill":
            contender.close()
            contender.start()
        elif kind == "cut":
            proxies.isolate(name)
        else:
            for node in nodes:
                proxies.cut(node, name)
        struck[kind] += 1
        # By default from just below the TTL, where the holder may or may not keep the lock, to well above it.
        ttls = WORST_CASE_TTLS if settings.worst_case else rng.uniform(0.6, 2.0)
        stop.wait(settings.ttl_s * ttls)
        contender.process.send_signal(signal.SIGCONT)
        proxies.heal()
        contender.is_struck = False
    return struck
