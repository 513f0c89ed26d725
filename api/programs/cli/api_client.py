"""How the ``artemis`` commands call the cluster: the Python client, configured from the common options."""

from __future__ import annotations

import logging
import os
import random
import threading
import uuid
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, as_completed
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import click

from artemis.api.common.times import duration
from artemis.api.programs.cli.options import options
from artemis.api.programs.cli.output import EXIT_UNKNOWN, EXIT_USAGE, CommandError, hint, to_command_error, warn
from artemis.api.programs.cli.target import Target, target
from artemis.errors import ArtemisError, InvalidInput, Unavailable

if TYPE_CHECKING:  # imported lazily, to keep --help fast
    import ssl
    from pathlib import Path

    import httpx

    from artemis.client import ArtemisClient, Reply, RetryPolicy

TIMEOUT_S = 5.0
LONG_TIMEOUT_S = 50.0
CONFIRMED_MS_MAX = 1_000
"""A node whose state is at most this old has just heard from a leader."""

_CONSISTENCY = "artemis.consistency"
_IS_LONG = "artemis.is_long"
_MEMBER_URLS = "artemis.member_urls"
_PIPED_TOKEN = "artemis.piped_token"
_PIPED_TLS = "artemis.piped_tls"

REQUEST_ID = click.option(
    "--request-id",
    metavar="ID",
    help="Idempotency key, to retry a change whose outcome is unknown. The change is applied at most once.",
)
"""The option for commands that call ``write``."""


def servers() -> list[str]:
    """Return the URLs of ``--server``, or of the context. The options for TLS imply https."""
    from artemis.client.connection.nodes import node_urls, split_nodes

    chosen = target()
    uses_tls = bool(chosen.cacert or chosen.cert) or any(url.startswith("https:") for url in chosen.context_urls)
    urls = node_urls(split_nodes(chosen.server), tls=uses_tls)
    if not urls:
        raise CommandError("--server must name a node, such as http://127.0.0.1:8080", EXIT_USAGE)
    if chosen.context is not None:
        _require_in_context(urls, chosen)
    return urls


def _require_in_context(urls: Sequence[str], chosen: Target) -> None:
    """Refuse to send the credentials of a context anywhere but to its servers, and the members that they name."""
    from artemis.client.connection.nodes import redact_credentials

    others = {url.rstrip("/") for url in urls} - {url.rstrip("/") for url in chosen.context_urls}
    meta = click.get_current_context().meta
    if others and _MEMBER_URLS not in meta:
        with connect(chosen.context_urls) as client:
            members = client.request("/api/status/report").content["members"]
        meta[_MEMBER_URLS] = {each["url"].rstrip("/") for each in members if each["url"]}
    if others := others - meta.get(_MEMBER_URLS, set()):
        message = f"{redact_credentials(min(others))} is neither a server of the context {chosen.context!r}"
        raise CommandError(f"--server: {message}, nor a member of its cluster", EXIT_USAGE)


def timeout_s() -> float:
    """Return how long a command may wait for a response."""
    return options().timeout or (LONG_TIMEOUT_S if _IS_LONG in click.get_current_context().meta else TIMEOUT_S)


def allow_long_requests() -> None:
    """Raise the timeouts of a command whose requests visit every instance, which takes seconds in a large registry."""
    click.get_current_context().meta[_IS_LONG] = True


def connect(
    urls: Sequence[str] | None = None, budget_s: float | None = None, attempts: int | None = None
) -> ArtemisClient:
    """Return a client for ``urls`` (default: ``--server``) whose calls time out after ``budget_s`` seconds."""
    from artemis.client import RetryPolicy

    urls = urls or servers()
    budget_s = budget_s or timeout_s()
    # Two rounds over all members suffice, because a member without a leader holds the request until there is one.
    attempts = attempts or 2 * len(urls) + 1
    policy = replace(RetryPolicy().within(budget_s), budget_s=budget_s, attempts_max=attempts)
    if _IS_LONG in click.get_current_context().meta:
        policy = replace(policy, read_timeout_s=min(budget_s, LONG_TIMEOUT_S) / 2)
    return _new_client(urls, policy)


def connect_to(url: str, wait_s: float) -> ArtemisClient:
    """Return a client that sends each request once, to this member only, and waits ``wait_s`` for its response."""
    from artemis.client import RetryPolicy

    policy = RetryPolicy(budget_s=wait_s + timeout_s(), read_timeout_s=wait_s, attempts_max=1)
    return _new_client([url], policy)


def connect_briefly(budget_s: float, urls: Sequence[str] | None = None, *, with_token: bool = True) -> ArtemisClient:
    """Return a client for optional information, which tries each member at most once within ``budget_s``."""
    from artemis.client import RetryPolicy

    urls = urls or servers()
    policy = RetryPolicy().within(budget_s)
    policy = replace(policy, connect_timeout_s=budget_s / 2, read_timeout_s=budget_s, attempts_max=len(urls))
    return _new_client(urls, policy, with_token)


def _new_client(urls: Sequence[str], policy: RetryPolicy, with_token: bool = True) -> ArtemisClient:
    from artemis.client import ArtemisClient
    from artemis.client.base import access_token_of

    logging.getLogger("artemis.client").addHandler(logging.NullHandler())  # commands report errors themselves
    verify, certificate = _tls()
    # The client reads a regular file itself, and again after a refusal.
    token_file = target().token_file if with_token and not is_pipe(target().token_file) else None
    secret = token() if with_token and token_file is None else None
    with _token_file_errors():
        client = ArtemisClient(
            urls,
            policy=policy,
            token=secret,
            token_file=token_file,
            verify=verify,
            cert=certificate,
            headers=target().headers,
        )
    access_token_of(client).is_kept_for_all_calls = True
    return client


def warn_of_expiry(client: ArtemisClient, duration_s: float | None = None) -> None:
    """Warn if a long-running command may outlast its JWT. ``duration_s`` is the command's time limit, if any."""
    from artemis.client.base import access_token_of

    if warning := access_token_of(client).expiry_warning(duration_s):
        warn(warning)


def http() -> httpx.Client:
    """Return a plain HTTP client, for downloading files from one member. Prefer ``connect``, which fails over."""
    import httpx

    from artemis.client.connection.certificates import tls_context

    secret = token()
    headers = target().headers
    if secret is not None:
        headers["authorization"] = f"Bearer {secret}"
    return httpx.Client(verify=tls_context(*_tls()), headers=headers, timeout=timeout_s(), trust_env=False)


def token() -> str | None:
    """Return the token from ``--token-file``, the context or ``ARTEMIS_TOKEN``, if any."""
    from artemis.client.connection.tokens import read_token
    from artemis.client.environment import environment_token

    if (path := target().token_file) is not None:
        meta = click.get_current_context().meta
        with _token_file_errors():
            if not is_pipe(path):
                return read_token(path)
            if _PIPED_TOKEN not in meta:
                meta[_PIPED_TOKEN] = read_token(path)
            return str(meta[_PIPED_TOKEN])
    try:
        return environment_token() if target().reads_token_variable else None
    except InvalidInput as exc:
        raise CommandError(str(exc), EXIT_USAGE) from exc


def is_pipe(path: Path | None) -> bool:
    """Whether a path, such as that of ``<(…)``, is no regular file or directory, and so may be readable only once."""
    return path is not None and not os.path.isfile(path) and not os.path.isdir(path)


@contextmanager
def _token_file_errors() -> Iterator[None]:
    """Report an unusable token file under the name of its option."""
    try:
        yield
    except InvalidInput as exc:
        if exc.field != "token_file":
            raise
        raise CommandError(f"--token-file = {exc.rule}", EXIT_USAGE) from exc


def _tls() -> tuple[ssl.SSLContext | str | bool, tuple[str, ...] | None]:
    """Return the ``verify`` and ``cert`` arguments for a client."""
    from artemis.client.connection.certificates import tls_context

    given = target()
    if given.key and not given.cert:
        raise CommandError("--key requires --cert", EXIT_USAGE)
    verify = str(given.cacert or "") or True
    certificate = tuple(str(path) for path in (given.cert, given.key) if path) or None
    if not any(map(is_pipe, (given.cacert, given.cert, given.key))):
        return verify, certificate
    meta = click.get_current_context().meta
    if _PIPED_TLS not in meta:  # all clients of the command share what the pipes have delivered
        meta[_PIPED_TLS] = tls_context(verify, certificate)
    return meta[_PIPED_TLS], None


def read(path: str, **query: str | int | Sequence[str] | None) -> dict[str, Any]:
    """GET ``/api/<path>`` and merge all pages of the result.

    Without a leader, this falls back to a stale read from one member and prints a hint, unless ``need_leader`` was
    called.
    """
    meta = click.get_current_context().meta
    query["consistency"] = meta.get(_CONSISTENCY)
    strict = query["consistency"] == "linearizable"
    with ReportReader(f"/api/{path}", timeout_s() if strict else timeout_s() / 2) as reader:
        try:
            reply = reader.get(query)
        except Unavailable as exc:
            if strict:
                message = f"nothing was changed: {exc.message}"
                raise Unavailable(message, definite=True, reason_code=exc.reason_code) from exc
            if isinstance(exc, _TooSlow):
                raise
            query["consistency"] = "stale"
            try:
                reply = reader.get(query)
            except Unavailable:
                raise exc from None
            meta[_CONSISTENCY] = "stale"  # so that this command's next read does not wait for a leader
            _hint_stale(reply)
        content = dict(reply.content)
        after = content.pop("next", None)
        while after:
            page = reader.get({**query, "after": after}).content
            for name, rows in page.items():
                if isinstance(rows, list):
                    content[name].extend(rows)
            if "truncated" in page:
                content["truncated"] = page["truncated"]  # it describes the end of the list
            after = page.get("next")
    return content


def has_instances(service: str) -> bool:
    """Whether a service has a registered instance, by a stale read. Unlike ``read``, this stops at the first page."""
    with connect() as client:
        query = {"service": service, "limit": "1", "consistency": "stale"}
        return bool(client.request("/api/instances", query).content["instances"])


def _hint_stale(reply: Reply) -> None:
    has_leader = reply.age_ms is not None and reply.age_ms <= CONFIRMED_MS_MAX
    cause = "A linearizable read took too long." if has_leader else "There is no leader, or it is slow."
    age = "of unknown age" if reply.age_ms is None else f"at most {duration(reply.age_ms)} old"
    hint(f"{cause} This is the local state of {reply.node}, {age}.")


class _TooSlow(Unavailable):
    """A node is running, but has not finished a response in time."""


class ReportReader(ExitStack):
    """Reads one route, and tells a slow response from a node that hangs.

    Short timeouts let a command leave a hung node quickly, but a report on a large registry can take longer. So a
    ``_Probe`` tests whether a node that has timed out responds at all. If it does, it gets the command's whole timeout,
    or ``LONG_TIMEOUT_S`` by default. Unless the read is stale, the node must also have a leader: otherwise it would
    only hold the request for that long.
    """

    def __init__(self, path: str, budget_s: float) -> None:
        super().__init__()
        self._path = path
        self._budget_s = budget_s
        self._client = self.enter_context(connect(budget_s=budget_s))
        self._probe = _Probe()
        self._uses_full_timeout = False

    def get(self, query: Mapping[str, str | int | Sequence[str] | None]) -> Reply:
        try:
            with nullcontext() if self._uses_full_timeout else self._probe.ending_after(self._budget_s):
                reply = self._client.request(self._path, query)
        except Unavailable as exc:
            attempts = getattr(exc, "attempts", ())
            timed_out = [each.node for each in attempts if each.reached and each.status is None]
            if not self._uses_full_timeout:
                url = self._probe.choose(_configured_urls(timed_out), needs_leader=query["consistency"] != "stale")
                if url is None:
                    raise
                self._uses_full_timeout = True
                self._client = self.enter_context(connect_to(url, options().timeout or LONG_TIMEOUT_S))
                return self.get(query)
            if timed_out:
                raise _TooSlow(
                    f"{exc.message}; the node was running, so a longer --timeout may help", definite=True
                ) from exc
            raise
        self._probe = _Probe()  # what the last one has found may be outdated by the time another page fails
        return reply


class _Probe:
    """Asks all nodes at the same time, and at most once, whether they respond and have a leader."""

    def __init__(self) -> None:
        self._context = click.get_current_context()
        self._duration_s = timeout_s() / 4
        self._responses: dict[str, Future[bool | None]] = {}
        """By URL, whether the node has a leader, or None if it does not respond."""

    @contextmanager
    def ending_after(self, seconds: float) -> Iterator[None]:
        """Probe beside a request that is about to reach its timeout of ``seconds``, so that the probe adds no time."""
        timer = threading.Timer(seconds - self._duration_s, self._start)
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            timer.join()

    def choose(self, urls: Sequence[str], *, needs_leader: bool) -> str | None:
        """Return the first of ``urls`` to respond, or to respond that it has a leader. None if there is none."""
        if urls:
            self._start()  # the request may have used up its attempts early
        candidates = {self._responses[url]: url for url in urls}
        for response in as_completed(candidates):
            has_leader = response.result()
            if has_leader or (has_leader is not None and not needs_leader):
                return candidates[response]
        return None

    def _start(self) -> None:
        with self._context.scope(cleanup=False):  # the timer's thread has no context of its own
            for url in servers():
                if url not in self._responses:
                    client = connect_briefly(self._duration_s, [url], with_token=False)
                    self._responses[url] = response = Future[bool | None]()
                    # A daemon thread, so that a hung node does not delay the exit of a command that has its result.
                    threading.Thread(target=self._ask, args=(client, response), daemon=True).start()

    @staticmethod
    def _ask(client: ArtemisClient, response: Future[bool | None]) -> None:
        from artemis.client.base import probe_leader

        has_leader = None
        try:
            with suppress(ArtemisError), client:
                has_leader = probe_leader(client)
        finally:
            response.set_result(has_leader)


def _configured_urls(nodes: Sequence[str]) -> list[str]:
    """Return the URLs in ``--server`` of some nodes. The client names nodes without the credentials in their URLs."""
    from artemis.client.connection.nodes import NodeSelector

    return [url for url in servers() if NodeSelector([url], random.Random()).nodes[0] in nodes]


def need_leader() -> None:
    """Disable the stale fallback of ``read``, so that a command does not base a change on outdated state."""
    click.get_current_context().meta[_CONSISTENCY] = "linearizable"


def write(path: str, body: Mapping[str, object], request_id: str | None = None) -> Reply:
    """POST to ``/api/<path>``. Pass the ``request_id`` of an earlier attempt to retry it idempotently."""
    request_id = request_id or uuid.uuid4().hex
    with connect() as client:
        try:
            return client.request(f"/api/{path}", body=body, request_id=request_id)
        except ArtemisError as exc:
            if exc.definite:
                raise
            takes_id = "request_id" in click.get_current_context().params
            again = f"it with --request-id {request_id}" if takes_id else "the command, which is idempotent"
            raise CommandError(f"{to_command_error(exc).message}; to find out, repeat {again}", EXIT_UNKNOWN) from exc
