"""Runs ``lifecycle.serve`` for a simulated member, wired as in ``api/node/process.py``."""

from __future__ import annotations

import asyncio
import inspect
import logging
import resource
import signal
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace

import pytest
from prometheus_client import CollectorRegistry

from artemis.api.config.settings import HttpSettings
from artemis.api.http.application import Application
from artemis.api.jobs.capacity import CapacityJob
from artemis.api.node.app import create_app
from artemis.api.protocols.common.deployment import of_http_settings
from artemis.api.server import request_age
from artemis.api.server.lifecycle import ListeningSocket, Parts, serve
from artemis.api.service.findings import HealthFinding
from artemis.consensus.messages import Message
from artemis.consensus.node import ConsensusNode
from artemis.model import Member
from tests.simulation.harness.cluster import WALL_MS, Machine
from tests.simulation.harness.invariants import ObservedEngine
from tests.simulation.harness.overload.cpu import Cpu
from tests.simulation.harness.overload.loop import MeteredLoop
from tests.simulation.harness.overload.sockets import NullCipher
from tests.simulation.harness.world import World


def _running_cpu() -> Cpu:
    return asyncio.get_running_loop().cpu


def charge_raft_message(_member: str) -> None:
    cpu = _running_cpu()
    cpu.spend(cpu.costs.raft_message)


class MeteredEngine(ObservedEngine):
    def on_message(self, peer: str, message: Message) -> None:
        charge_raft_message(peer)
        super().on_message(peer, message)

    def on_read_finished(self) -> None:
        asyncio.get_running_loop().after_poll(super().on_read_finished)  # the messages of a poll share one read


class _Node(ConsensusNode):
    async def close(self) -> None:
        """Do nothing: a member only ever ends by being killed."""


class Server:
    """The server of one member. Create it inside the member's event loop."""

    def __init__(self, machine: Machine, settings: HttpSettings, *, connections_max: int, tls: bool) -> None:
        self.name = machine.name
        self.loop: MeteredLoop = machine.process.loop
        self.cpu = self.loop.cpu
        self._node = _Node(machine.engine, None, ())
        self._settings = settings
        self._deployment = of_http_settings(self.name, settings)
        self._metrics = CollectorRegistry()
        context = SimpleNamespace(wrap_bio=partial(NullCipher, self.cpu))
        certificates = SimpleNamespace(current=SimpleNamespace(server=context), client_failed=lambda error: None)
        parts = Parts(
            listeners=[ListeningSocket(self.loop.listener, certificates if tls else None)],
            start_node=self._start_node,
            make_app=self._make_app,
            on_stall=lambda seconds: None,
            on_lag=lambda late_s, worked_s: None,
            connections_max=connections_max,
            keep_alive_s=90,
            shutdown_timeout_s=5,
            in_terminal=False,
            reload=lambda: None,
            report=lambda node: asyncio.sleep(0),
            on_wake=ConsensusNode.on_peer_message,
        )
        self.loop.create_task(serve(parts))

    def findings(self) -> list[HealthFinding]:
        """What this member would tell ``artemis status``."""
        return self._deployment.findings(self._app.state.deps, services=False)

    def metric(self, name: str) -> float:
        return self._metrics.get_sample_value(name)

    def kill(self) -> None:
        for connection in list(self.loop.listener.sockets):
            connection.disconnect()
        now = self.loop.world.now
        self.loop.close()
        self.loop.world.now = now  # closing the coroutines runs their cleanup, which must take no time

    async def _start_node(self, on_fatal: Callable[[str], None]) -> ConsensusNode:
        self._node.on_entry(self._charge_entry)
        self._node.announce_later(Member(node_id=self.name, url=f"http://{self.name}", region_id="", zone_id=""), ())
        return self._node

    def _make_app(self, node: ConsensusNode) -> Application:
        world = self.loop.world
        self._app = create_app(
            node,
            self._settings,
            now_ms=lambda: WALL_MS + int(world.now * 1000),
            metrics=self._metrics,
            deployment=self._deployment,
        )
        job = CapacityJob(node, self._app.resources, (), world.stream(f"capacity/{self.name}"))
        self._deployment.job_findings.append(lambda: job.findings)
        self.loop.create_task(job.run())
        return self._app

    def _charge_entry(self, index: int, payload: bytes | None) -> None:
        self.cpu.spend(self.cpu.costs.entry)
        self.cpu.spend_on_client(len(payload or b"") * self.cpu.costs.entry_byte)


@contextmanager
def simulated_system(world: World) -> Iterator[None]:
    """Replace the clocks, signals and entropy that the server uses, and charge for each run of its application."""
    run_application = Application.__call__

    async def charged(app, scope, receive, send) -> None:
        cpu = _running_cpu()
        cpu.spend_on_client(cpu.costs.of_route(scope["path"]))
        try:
            await run_application(app, scope, receive, send)
        except Exception as exc:
            world.violate(f"{scope['path']} raises {exc!r}")
            raise

    def wall_s() -> float:
        return world.now

    def cpu_s() -> float:
        return _running_cpu().used_s

    rng = world.stream("uuid")
    clocks = {"monotonic": wall_s, "perf_counter": wall_s, "thread_time": cpu_s, "process_time": cpu_s}
    substitutes: dict[int, object] = {id(getattr(time, name)): clock for name, clock in clocks.items()}
    substitutes[id(time)] = SimpleNamespace(**(vars(time) | clocks))
    substitutes[id(request_age.CLOCK)] = wall_s
    substitutes[id(uuid.uuid4)] = lambda: uuid.UUID(int=rng.getrandbits(128), version=4)

    with pytest.MonkeyPatch.context() as patch:
        for name, module in list(sys.modules.items()):
            if name.startswith("artemis.api."):
                _substitute(patch, module, name, substitutes)
        for name in ("signal", "siginterrupt", "pthread_sigmask"):
            patch.setattr(signal, name, lambda *args: None)
        patch.setattr(resource, "getrlimit", lambda kind: (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
        patch.setattr(Application, "__call__", charged)
        patch.setattr(logging.Logger, "isEnabledFor", lambda logger, level: False)
        yield


def _substitute(patch: pytest.MonkeyPatch, owner: object, module: str, substitutes: dict[int, object]) -> None:
    """Replace objects, given by their ids, in the attributes and default arguments of a module or class."""
    for name, value in list(vars(owner).items()):
        if id(value) in substitutes:
            patch.setattr(owner, name, substitutes[id(value)])
        elif inspect.isclass(value) and inspect.ismodule(owner) and value.__module__ == module:
            _substitute(patch, value, module, substitutes)
        elif inspect.isfunction(value):
            defaults = value.__defaults__ or ()
            if any(id(each) in substitutes for each in defaults):
                patch.setattr(value, "__defaults__", tuple(substitutes.get(id(each), each) for each in defaults))
            for key, default in (value.__kwdefaults__ or {}).items():
                if id(default) in substitutes:
                    patch.setitem(value.__kwdefaults__, key, substitutes[id(default)])
