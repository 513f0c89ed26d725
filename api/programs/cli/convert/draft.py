"""Builds the output file and the report of a conversion."""

from __future__ import annotations

import json
import socket
from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from artemis.api.config.addresses import Address, Url
from artemis.api.config.sources import complete
from artemis.api.config.table import ConfigError, ExplicitValue, format_value, quote, settings
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError

SECRET_LINE = (
    '# secret_file = "/etc/artemis/secret"  # the members need a common secret: see docs/reference/settings.md'
)
SECRET_REMARK = (
    "set secret_file before the first start: the members need a common secret, which the Java and Rust servers lack:"
    " head -c 32 /dev/urandom | base64 > /etc/artemis/secret && chmod 600 /etc/artemis/secret, the same file on all"
)


class ConvertError(CommandError):
    """The input cannot be converted. The one-line message names the file, the key, its value and what is allowed."""

    def __init__(self, message: str) -> None:
        super().__init__(message, EXIT_USAGE)


class ConvertedSetting(msgspec.Struct):
    """One setting of the output file."""

    value: Any
    origin: str
    """The input key that it comes from, or the reason for its value."""


class Draft:
    """Collects the output file, and a record of what happened to each input key."""

    def __init__(self, source: str) -> None:
        self.source = source
        self.settings: dict[str, ConvertedSetting] = {}
        self.skipped: dict[str, str] = {}
        """The input keys without a counterpart, each with the reason."""
        self.remarks: list[str] = []
        """Things for the operator to check before the first start."""

    def set(self, setting: str, value: object, origin: str) -> None:
        """Add a setting. Raises ``ConvertError`` if the value is invalid."""
        text = format_value(value)
        try:
            parsed = settings()[setting].read(text, is_text=True)
        except ValueError as exc:
            raise ConvertError(f"{self.source}: {origin} makes {setting} = {quote(text)}: {exc}") from exc
        self.settings[setting] = ConvertedSetting(parsed, origin)

    def report(self) -> object:
        """Return the output of ``--json``. The values of skipped keys are omitted, because they may be passwords."""
        report = {"source": self.source, "settings": self.settings, "left": self.skipped, "remarks": self.remarks}
        return msgspec.to_builtins(report, enc_hook=str)

    def guess_url(self, port: int | str) -> Url:
        """Return a URL with this machine's host name, for input that does not say how clients reach the node."""
        url = Url(f"http://{socket.gethostname()}:{port}")
        self.remarks.append(f"advertise = {url} has the name of this machine: check that clients can reach it")
        return url

    def set_membership(self, own: Url, others: Collection[Address], raft_port_offset: int) -> None:
        """Set this node's id, its addresses and its peers. ``listen`` must already be set.

        Files are converted one machine at a time and must all name the same members, so a member's id and Raft port are
        derived from its HTTP address alone.
        """
        self.set("advertise", own, "the URL of this node")
        members = {_member_id(address): address for address in sorted({own.address, *others})}
        if len(members) > 1:
            origin = f"the HTTP port plus {raft_port_offset}"
            raft = {
                name: f"{address.rpartition(':')[0]}:{address.port + raft_port_offset}"
                for name, address in members.items()
            }
            self.set("peers", raft, origin)
            self.set("node_id", _member_id(own.address), "an id that follows from the address")
            self.set(
                "raft_listen", self.settings["listen"].value.with_port(own.address.port + raft_port_offset), origin
            )

    def finish(self, secret_file: str | None, access: str | None) -> str:
        """Return the text of the file. Raises ``ConvertError`` if the settings conflict."""
        listens = [self.settings[key].value for key in ("listen", "raft_listen") if key in self.settings]
        lines = [f"# Generated from {self.source} by artemis convert-config."]
        if secret_file is not None:
            self.set("secret_file", secret_file, "--secret-file")
        elif not all(address.is_loopback for address in listens):
            lines.append(SECRET_LINE)
            self.remarks.append(SECRET_REMARK)
        if access is not None:
            self.set("access", access, "--access")
        given = {
            key: ExplicitValue(line.value, f"{self.source}: {line.origin} makes {key}", quote(format_value(line.value)))
            for key, line in self.settings.items()
        }
        try:
            # Validate as if insecure, because the operator may add the secret later.
            complete({"insecure": ExplicitValue(True, "", ""), **given})
        except ConfigError as exc:
            raise ConvertError(str(exc)) from exc
        if access is None and not self.settings["listen"].value.is_loopback:
            raise ConvertError(
                f"{self.source}: other machines can reach this node, so choose --access enforce, which requires tokens,"
                " or --access warn, which lets anyone read and change everything, as the Java and Rust servers do"
            )
        tables = {key: line for key, line in self.settings.items() if isinstance(line.value, Mapping)}
        for key, line in self.settings.items():
            if key not in tables:
                # Write secret_file unparsed: whether a comma separates two paths depends on the files that exist on the
                # node's machine.
                lines.append(f"{key} = {_toml(secret_file if key == 'secret_file' else line.value)}  # {line.origin}")
        for key, line in tables.items():
            # Dotted keys: below a [table] header, a setting that is appended later would become an entry of the table.
            lines += ["", f"# {key}: {line.origin}"]
            lines += [f"{key}.{json.dumps(name)} = {_toml(value)}" for name, value in line.value.items()]
        return "\n".join([*lines, ""])


def _member_id(address: Address) -> str:
    return address.lower().replace("[", "v6-").replace("]", "").replace(":", "-")


def _toml(value: object) -> str:
    """Format a TOML value. For strings, numbers, booleans and lists, JSON is valid TOML."""
    return json.dumps(value, ensure_ascii=False, default=str)
