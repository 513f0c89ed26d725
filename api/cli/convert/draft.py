"""The new file: settings with the keys they come from, and the keys that have no counterpart."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from artemis.api.cli.output import EXIT_USAGE, Failure
from artemis.api.config.addresses import Address, Url
from artemis.api.config.sources import complete
from artemis.api.config.table import ConfigError, Given, quote, settings, shown

RAFT_PORT_OFFSET = 1_000
SECRET_LINE = '# secret_file = "/etc/artemis/secret"  # the members need a common secret: see docs/configuration.md'
SECRET_REMARK = (
    "set secret_file before the first start: the members need a common secret, which the earlier servers did not have:"
    " head -c 32 /dev/urandom | base64 > /etc/artemis/secret && chmod 600 /etc/artemis/secret, the same file on all"
)


class ConvertError(Failure):
    """One line for the operator: the file, the key, its value, and what is allowed."""

    def __init__(self, message: str) -> None:
        super().__init__(message, EXIT_USAGE)


class Line(msgspec.Struct):
    """A setting of the new file."""

    value: Any
    origin: str
    """The earlier key, or the reason for the value."""


class Draft(msgspec.Struct):
    source: str
    settings: dict[str, Line] = {}
    left: dict[str, str] = {}
    """Keys without a counterpart, and why."""
    remarks: list[str] = []
    """For the operator to look at before the first start."""

    def set(self, setting: str, value: object, origin: str) -> None:
        """Raises ``ConvertError`` that names the origin as well when ``setting`` does not allow ``value``."""
        text = shown(value)
        try:
            read = settings()[setting].read(text, is_text=True)
        except ValueError as exc:
            raise ConvertError(f"{self.source}: {origin} makes {setting} = {quote(text)}: {exc}") from exc
        self.settings[setting] = Line(read, origin)

    def place(self, own: Url, others: Collection[Address], raft_port_offset: int) -> None:
        """Which member this node is, and how others reach it. ``listen`` is set before.

        Files are converted one machine at a time, and all must name the same members. So a member's id and Raft port
        follow from its HTTP address alone.
        """
        self.set("advertise", own, "the URL of this node")
        members = {_id(address): address for address in sorted({own.address, *others})}
        if len(members) > 1:
            origin = f"the HTTP port plus {raft_port_offset}"
            raft = {
                name: f"{address.rpartition(':')[0]}:{address.port + raft_port_offset}"
                for name, address in members.items()
            }
            self.set("peers", raft, origin)
            self.set("node_id", _id(own.address), "an id that follows from the address")
            self.set(
                "raft_listen", self.settings["listen"].value.with_port(own.address.port + raft_port_offset), origin
            )

    def finish(self, secret_file: str | None) -> str:
        """The text of the file. Raises ``ConvertError`` if the settings cannot work together."""
        listens = [self.settings[key].value for key in ("listen", "raft_listen") if key in self.settings]
        lines = [f"# Made from {self.source} by artemis convert-config."]
        if secret_file is not None:
            self.set("secret_file", secret_file, "--secret-file")
        elif not all(address.is_loopback for address in listens):
            lines.append(SECRET_LINE)
            self.remarks.append(SECRET_REMARK)
        if not self.settings["listen"].value.is_loopback:
            self.set("access", "warn", "the earlier servers asked for no tokens")
        given = {
            key: Given(line.value, f"{self.source}: {line.origin} makes {key}", quote(shown(line.value)))
            for key, line in self.settings.items()
        }
        try:
            # The secret may still have to be given.
            complete({"insecure": Given(True, "", ""), **given})
        except ConfigError as exc:
            raise ConvertError(str(exc)) from exc
        tables = {key: line for key, line in self.settings.items() if isinstance(line.value, Mapping)}
        lines += [
            f"{key} = {_toml(line.value)}  # {line.origin}" for key, line in self.settings.items() if key not in tables
        ]
        for key, line in tables.items():
            lines += ["", f"[{key}]  # {line.origin}"]
            lines += [f"{json.dumps(name)} = {_toml(value)}" for name, value in line.value.items()]
        return "\n".join([*lines, ""])


def _id(address: Address) -> str:
    return address.lower().replace("[", "v6-").replace("]", "").replace(":", "-")


def _toml(value: object) -> str:
    """JSON of a text, number, boolean or list is TOML as well."""
    return json.dumps(value, ensure_ascii=False, default=str)
