"""HTTP versions of ``clients`` and ``lease_owners``: both dialects, all consistency levels, and broken connections.

These clients also remove and renew elements that others added, even before the add is acknowledged. They resend
requests long after completion with the same request id, as a queueing proxy might.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

from artemis.catalog.commands import Register, Registration, Renew, Unregister
from artemis.deduplication import RequestId
from artemis.errors import Unavailable
from artemis.model import Instance
from artemis.outcomes import Refused, Registered, Renewed, Unregistered
from artemis.part import Command
from tests.simulation.harness.clients import PATIENCE, SERVICES, Answer, Client, Door, key
from tests.simulation.harness.history import History, Kind, Operation
from tests.simulation.harness.http import Connection, Frontends
from tests.simulation.harness.http_calls import WELL, Exchange, Reply, Request, Trouble, get, write_outcome
from tests.simulation.harness.http_watch import HttpWatch
from tests.simulation.harness.lease_owners import SERVICE as LEASED
from tests.simulation.harness.lease_owners import LeaseOwner

URL = "http://10.0.0.1"
"""Instance URL, which the camelCase dialect requires."""

BUDGETS_MS = (200, 1000, 3000)


@dataclass(kw_only=True)
class TroubleRates:
    """Probability of each connection fault, per request."""

    request_cut: float = 0.08
    answer_lost: float = 0.3
    answer_cut: float = 0.08
    silently: float = 0.3
    """Fraction of the faults that happen without a FIN or RST."""

    def draw(self, rng: Random, request: Request) -> Trouble:
        draw, silently = rng.random(), rng.random() < self.silently
        if draw < self.request_cut:
            return Trouble(request_bytes=rng.randint(1, len(request.encoded()) - 1), silently=silently)
        draw -= self.request_cut
        if draw < self.answer_lost:
            if rng.random() < 0.5:
                return Trouble(answer_bytes=0, silently=silently)
            return Trouble(gone_after=rng.random() * rng.choice((0.0, 0.01, 0.5)), silently=silently)
        draw -= self.answer_lost
        if draw < self.answer_cut:
            return Trouble(answer_bytes=rng.randint(1, 400), silently=silently)
        return WELL


class Caller:
    """Sends requests over keep-alive connections, and injects connection faults according to ``rates``."""

    def __init__(self, frontends: Frontends, rng: Random, rates: TroubleRates) -> None:
        self.frontends = frontends
        self.rates = rates
        self._rng = rng
        self._kept: dict[str, Connection] = {}

    def call(self, node: str, request: Request, budget_ms: int, done: Callable[[Exchange], None]) -> None:
        def finished(exchange: Exchange) -> None:
            if exchange.reusable:
                self._kept[node] = exchange.connection
            done(exchange)

        Exchange(
            self.frontends,
            node,
            request,
            patience=budget_ms / 1000 + PATIENCE,
            done=finished,
            rng=self._rng,
            trouble=self.rates.draw(self._rng, request),
            kept=self._kept.pop(node, None),
        )

    def write(self, kind: str, command: Command, headers: dict[str, str], *, snake: bool) -> Request:
        return Request(
            method="POST",
            path=f"/api/registry/{kind}" if snake else f"/artemis/api/registry/{kind}.json",
            headers=headers,
            body=body_of(command, snake=snake),
            chunked=self._rng.random() < 0.3,
            zipped=self._rng.random() < 0.2,
            close=self._rng.random() < 0.1,
        )


def body_of(command: Command, *, snake: bool) -> dict[str, Any]:
    """Build the body of a register, unregister or renew request, in the snake_case or camelCase dialect."""
    if isinstance(command, Register):
        instances = [
            {
                "serviceId": i.instance.service_id,
                "instanceId": i.instance.instance_id,
                "url": URL,
                "leaseTtlMs": i.ttl_ms,
            }
            for i in command.items
        ]
        return {"instances": [spelled(instance, snake=snake) for instance in instances]}
    assert isinstance(command, Renew | Unregister)
    keys = [{"regionId": "", "serviceId": k.service_id, "instanceId": k.instance_id} for k in command.keys]
    if snake:
        return {"instance_keys": [spelled(key, snake=True) for key in keys]}
    return {"instances": [{**key, "url": URL} for key in keys]}


def spelled(document: dict[str, Any], *, snake: bool) -> dict[str, Any]:
    if not snake:
        return document
    return {"".join(f"_{c.lower()}" if c.isupper() else c for c in name): value for name, value in document.items()}


def missing_of(reply: Reply) -> set[str]:
    """Instance ids that a heartbeat did not find."""
    body = reply.body or {}
    failed = [*(get(body, "failedInstances") or ()), *(get(body, "failedInstanceKeys") or ())]
    return {str(get(get(item, "instance") or item, "instanceId")) for item in failed}


class Shared:
    """State shared by the HTTP clients of a run: observed elements, claimed removals and sent requests."""

    def __init__(self) -> None:
        self._claimed: set[tuple[str, str]] = set()
        self.seen: list[tuple[str, str]] = []
        """(service, element) that somebody read, in the order first seen."""
        self._known: set[tuple[str, str]] = set()
        self.heartbeats: list[Heartbeat] = []
        self.repeatable: list[tuple[Operation, Request]] = []
        self.budgets_end: dict[int, float] = {}
        """Operation number -> deadline of its latest attempt. The write must not take effect after that."""

    def sent(self, operation: Operation, request: Request, now: float) -> None:
        """Record the deadline of a write attempt that is being sent."""
        self.budgets_end[operation.number] = now + int(request.headers["x-artemis-timeout-ms"]) / 1000

    def claim(self, service: str, element: str) -> bool:
        """Claim the removal of an element, or return False if it is taken. Only one operation may remove an element."""
        if (service, element) in self._claimed:
            return False
        self._claimed.add((service, element))
        return True

    def saw(self, service: str, elements: frozenset[str]) -> None:
        for element in sorted(elements):
            if (service, element) not in self._known:
                self._known.add((service, element))
                self.seen.append((service, element))


@dataclass(slots=True)
class Heartbeat:
    """The instances that a heartbeat found and missed, at one instant between its invocation and its response."""

    service: str
    called_at: float
    returned_at: float
    present: tuple[str, ...]
    absent: tuple[str, ...]

    def __str__(self) -> str:
        return f"heartbeat of {self.service} [{self.called_at:.4f} .. {self.returned_at:.4f}]"


class HttpClient(Client):
    def __init__(
        self,
        name: str,
        door: Door,
        history: History,
        think: float,
        *,
        caller: Caller,
        watch: HttpWatch,
        shared: Shared,
        home: str | None = None,
    ) -> None:
        super().__init__(name, door, history, think, budgets_ms=BUDGETS_MS, home=home)
        self._caller = caller
        self._watch = watch
        self._shared = shared
        self._ways = self._world.stream(f"client/{name}/http")
        self._session_revision = 0
        self._requests: dict[int, Request] = {}

    def _next(self) -> None:
        draw = self._ways.random()
        if not self._stopped and self._shared.seen and draw < 0.2:
            service, element = self._ways.choice(self._shared.seen[-30:])
            if draw < 0.12:
                self.heartbeat(service, [element, f"never-{self.name}"] if self._ways.random() < 0.3 else [element])
            else:
                self.remove(service, element)
        elif not self._stopped and self._shared.repeatable and draw < 0.27:
            self.repeat(*self._ways.choice(self._shared.repeatable[-100:]))
        else:
            super()._next()

    # operations

    def remove(self, service: str, element: str) -> Operation:
        if not self._shared.claim(service, element):
            return self.read(service, "read")
        return super().remove(service, element)

    def read(self, service: str, kind: Kind) -> Operation:
        operation = self._call(kind, service, ())
        operation.node = self._pick()
        budget_ms = self._budget_ms()
        level, headers, max_stale_ms = "linearizable", {"x-artemis-timeout-ms": str(budget_ms)}, None
        if kind == "stale-read":
            level = self._ways.choice(("session", "stale"))
        headers["x-artemis-consistency"] = level
        min_revision = self._session_revision if level == "session" else 0
        if level == "session":
            headers["x-artemis-min-revision"] = str(min_revision)
        elif level == "stale" and self._ways.random() < 0.5:
            max_stale_ms = self._ways.choice((50, 200, 1000))
            headers["x-artemis-max-stale-ms"] = str(max_stale_ms)

        def answered(exchange: Exchange) -> None:
            seen = None if exchange.reply is None else seen_in(exchange.reply, service)
            if exchange.reply is None or seen is None:
                self._return(operation, "fail")
                return
            self._watch.check_read(exchange, level, min_revision=min_revision, max_stale_ms=max_stale_ms)
            operation.revision, operation.seen = exchange.reply.revision, seen
            self._session_revision = max(self._session_revision, operation.revision)
            self._shared.saw(service, seen)
            self._return(operation, "ok")

        self._caller.call(operation.node, self._look_up(service, headers), budget_ms, answered)
        return operation

    def heartbeat(self, service: str, elements: list[str]) -> None:
        self.idle = False
        called_at, budget_ms = self._world.now, self._budget_ms()
        command = Renew((), tuple(key(service, element) for element in elements))
        headers = {"x-artemis-timeout-ms": str(budget_ms)}
        request = self._caller.write("heartbeat", command, headers, snake=self._ways.random() < 0.5)

        def answered(exchange: Exchange) -> None:
            reply = exchange.reply
            if reply is not None and reply.code in ("success", "partial_fail"):
                missing = missing_of(reply)
                absent = tuple(element for element in elements if element in missing)
                present = tuple(element for element in elements if element not in missing)
                self._shared.heartbeats.append(Heartbeat(service, called_at, self._world.now, present, absent))
            elif reply is not None:
                self._watch.check_refusal(exchange)
            self.idle = True
            if not self._stopped:
                self._world.after(self._rng.expovariate(1 / self._think), self._next)

        self._caller.call(self._pick(), request, budget_ms, answered)

    def repeat(self, operation: Operation, request: Request) -> None:
        """Resend a completed write with its request id. A successful response must repeat the original revision."""
        self.idle = False

        def answered(exchange: Exchange) -> None:
            reply = exchange.reply
            if reply is not None and reply.code == "success" and operation.outcome == "ok":
                self._check_same(operation, reply)
            self.idle = True
            if not self._stopped:
                self._world.after(self._rng.expovariate(1 / self._think), self._next)

        self._shared.sent(operation, request, self._world.now)
        self._caller.call(self._pick(), request, max(BUDGETS_MS), answered)

    def _check_same(self, operation: Operation, reply: Reply) -> None:
        if reply.revision != operation.revision:
            self._world.violate(f"{operation}: repeated under its request id it is of revision {reply.revision}")

    # write attempts and retries

    def _attempt(
        self, operation: Operation, command: Command, request_id: RequestId | None, unknown: bool = False
    ) -> None:
        if isinstance(command, Register):
            command = operation.command = _with_url(command)
        operation.attempts += 1
        operation.node = self._pick()
        budget_ms = self._budget_ms()
        request = self._requests.get(operation.number)
        if request is None:
            headers = {"x-artemis-timeout-ms": str(budget_ms)}
            if request_id is not None:
                headers["x-artemis-request-id"] = request_id.id
            kind = "register" if isinstance(command, Register) else "unregister"
            request = self._caller.write(kind, command, headers, snake=self._ways.random() < 0.5)
            self._requests[operation.number] = request

        def answered(exchange: Exchange) -> None:
            self._judge(operation, command, request_id, unknown, self._value(exchange, command, operation))

        self._shared.sent(operation, request, self._world.now)
        self._caller.call(operation.node, request, budget_ms, answered)

    def _value(self, exchange: Exchange, command: Command, operation: Operation) -> Answer:
        reply, outcome = exchange.reply, write_outcome(exchange)
        if reply is not None and outcome == "ok":
            self._session_revision = max(self._session_revision, reply.revision)
            if isinstance(command, Register):
                return Registered(reply.revision, (), ())
            return Unregistered(reply.revision, (True,) * len(operation.elements))
        if reply is not None:
            self._watch.check_refusal(exchange)
            if reply.code == "request-id-reused" or (reply.code == "bad-request" and "request-id" in str(reply.body)):
                return Refused(reply.revision, "request-id-reused")
        return None if outcome == "info" else Unavailable("refused", definite=True)

    def _return(self, operation: Operation, outcome: str) -> None:
        request = self._requests.pop(operation.number, None)
        # Never resend a write that is recorded as failed, because it could then take effect.
        if request is not None and outcome != "fail" and "x-artemis-request-id" in request.headers:
            self._shared.repeatable.append((operation, request))
        super()._return(operation, outcome)

    def _look_up(self, service: str, headers: dict[str, str]) -> Request:
        way = self._ways.choice(("camel", "snake", "get", "lookup"))
        if way == "get":
            return Request(method="GET", path=f"/api/discovery/service?serviceId={service}", headers=headers)
        if way == "lookup":
            body: dict[str, Any] = {"discovery_configs": [{"service_id": name} for name in SERVICES]}
            return Request(method="POST", path="/api/discovery/lookup", headers=headers, body=body)
        config = spelled({"serviceId": service, "regionId": "r", "zoneId": "z"}, snake=way == "snake")
        path = "/api/discovery/service" if way == "snake" else "/artemis/api/discovery/service.json"
        return Request(
            method="POST",
            path=path,
            headers=headers,
            body=spelled({"discoveryConfig": config}, snake=way == "snake"),
        )


def _with_url(command: Register) -> Register:
    """Add ``URL`` to each instance, to match the command that the server proposes for the HTTP request."""
    return Register(
        tuple(
            Registration(
                Instance(service_id=item.instance.service_id, instance_id=item.instance.instance_id, url=URL),
                item.ttl_ms,
            )
            for item in command.items
        )
    )


def seen_in(reply: Reply, service: str) -> frozenset[str] | None:
    """Return the instance ids of ``service`` in a lookup response, or None if the lookup was refused."""
    body = reply.body or {}
    if reply.code == "bad-request" and "not found" in str(body):
        return frozenset()  # how the snake_case dialect reports a service without instances
    if reply.status != 200 or reply.code != "success":
        return None
    services = get(body, "services")
    found = [get(body, "service")] if services is None else services
    for item in found:
        if get(item, "serviceId") == service:
            return frozenset(str(get(instance, "instanceId")) for instance in get(item, "instances") or ())
    return None


class HttpLeaseOwner(LeaseOwner):
    """A lease owner that sends HTTP heartbeats to any node. It renews by instance key, and never uses the lease id."""

    def __init__(self, name: str, door: Door, drift: float | None, caller: Caller) -> None:
        super().__init__(name, door, drift)
        self._caller = caller

    def _send(self, command: Command, answered: Callable[[float, Answer], None]) -> None:
        called_at, life = self._world.now, self._life
        kind = "register" if isinstance(command, Register) else "heartbeat"
        if isinstance(command, Renew):
            command = Renew((), (key(LEASED, self._element),))

        def on_answer(exchange: Exchange) -> None:
            if life == self._life and not self._stopped:
                answered(called_at, self._value(exchange, kind))

        request = self._caller.write(kind, command, {"x-artemis-timeout-ms": "1000"}, snake=self._rng.random() < 0.5)
        node = self._rng.choice(self._door.cluster.members)
        self._world.soon(partial(self._caller.call, node, request, 1000, on_answer))

    def _value(self, exchange: Exchange, kind: str) -> Answer:
        reply = exchange.reply
        if reply is None or reply.code not in ("success", "partial_fail"):
            return None
        if kind == "register":
            return Registered(reply.revision, (0,), (True,)) if reply.code == "success" else None
        return Renewed(reply.revision, missing_keys=(0,) if missing_of(reply) else ())
