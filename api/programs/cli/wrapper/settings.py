"""Gives a program its settings from keys, under ``artemis run`` and ``artemis kv exec``."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from functools import partial

from artemis.api.programs.cli.api_client import servers, timeout_s
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError, to_command_error, warn
from artemis.api.programs.cli.permissions import cluster_name
from artemis.api.programs.cli.target import program_environment
from artemis.api.programs.cli.wrapper.flags import KeyOptions
from artemis.api.programs.cli.wrapper.key_directory import KeyDirectory, Source
from artemis.api.programs.cli.wrapper.key_variables import named_values, variables_of
from artemis.client import ArtemisClient
from artemis.client.base import coordinator_of
from artemis.client.coordination.key_view import follow_into
from artemis.client.runtime.blocking import run_sync
from artemis.errors import ArtemisError, Unavailable

RETRY_S = 0.25


class ProgramSettings:
    """The variables and directories of one program. The directories are kept up to date until the client closes."""

    def __init__(self, client: ArtemisClient, options: KeyOptions) -> None:
        self._client = client
        self._options = options
        self._variables: dict[str, dict[str, str]] = {}
        self._has_changed = threading.Event()

    def load(self) -> None:
        """Read all keys, and write the files. Raises ``CommandError`` if the program must not start."""
        deadline = time.monotonic() + timeout_s()
        source = Source(cluster_name() if self._options.directories else None, servers())
        directories = [KeyDirectory(*each, source, self._has_changed.set) for each in self._options.directories]
        for prefix in self._options.variables:
            _retry(partial(self._read_variables, prefix), deadline)
        size = sum(len(os.fsencode(f"{name}={value} ")) for name, value in self.environment().items())
        if size > (size_max := os.sysconf("SC_ARG_MAX")):
            raise CommandError(
                f"the variables exceed this system's limit of {size_max:,} bytes; use --keys-dir", EXIT_USAGE
            )
        for directory in directories:
            _retry(partial(self._follow, directory), deadline)

    def reload_variables(self) -> None:
        """Read the variables for a program that starts long after ``load``. A failure must not block a failover."""
        for prefix in self._options.variables:
            try:
                self._read_variables(prefix)
            except (ArtemisError, CommandError) as exc:
                warn(f"using the earlier keys of {prefix!r}: {exc}")

    def environment(self) -> dict[str, str]:
        """Return the environment of a program that starts now, and so needs no signal for earlier changes."""
        self._has_changed.clear()
        environment = program_environment()
        for prefix in self._options.variables:
            environment.update(self._variables[prefix])
        return environment

    def take_signal(self) -> int | None:
        """Return the signal that the program is to get, once after each change of its files."""
        if not self._has_changed.is_set():
            return None
        self._has_changed.clear()
        return self._options.signal

    def _read_variables(self, prefix: str) -> None:
        values = named_values(prefix, self._client.keys.list(prefix))
        if not values:
            raise _no_keys(prefix)
        self._variables[prefix] = variables_of(prefix, values)

    def _follow(self, directory: KeyDirectory) -> None:
        view = run_sync(follow_into(coordinator_of(self._client), directory.prefix, directory))
        directory.start()
        if directory.is_empty:
            raise _no_keys(directory.prefix)
        if view.stale:
            warn(f"using the last files of {directory.prefix!r}: no node responds, or the cluster was rebuilt")


def _retry(read: Callable[[], None], deadline: float) -> None:
    """Repeat a read while no node responds. A single call gives up early if all connections are refused."""
    while True:
        began = time.monotonic()
        try:
            return read()
        except ArtemisError as exc:
            now = time.monotonic()
            if not isinstance(exc, Unavailable) or now + RETRY_S + (now - began) >= deadline:
                error = to_command_error(exc)
                raise CommandError(
                    f"the program was not started: {error.message}", error.exit_code, error.code
                ) from exc
        time.sleep(RETRY_S)


def _no_keys(prefix: str) -> CommandError:
    return CommandError(f"there are no keys that begin with {prefix!r}", code="not-found")
