"""Writes the members' directories, and keeps them in line with the cluster. Raises ``CommandError``.

A member's settings file is written last, so a directory that has one is complete. Commands can therefore be repeated:
they keep what is complete, and write the rest again.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping, Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from artemis.api.config.addresses import RAFT_PORT_OFFSET, Address
from artemis.api.config.settings import DEFAULT_LISTEN
from artemis.api.config.sources import DEFAULT_AUDIT_LINE, from_values
from artemis.api.config.table import flatten
from artemis.api.programs.cli.directories import certificates
from artemis.api.programs.cli.directories.files import SETTINGS, SettingsFile, usage_errors, write
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError, warn

TEMPLATE = f"""\
# To install this member under systemd, run: sudo ./install
# To start it in this directory instead: artemis-node --config member.toml
node_id = ""
listen = ""
advertise = ""
raft_listen = ""
data_dir = "data"

tls_cert_file = "cert.pem"
tls_key_file = "key.pem"
tls_ca_file = "ca.pem"
tls_members = "require"
access = "enforce"

# The audit log has a JSON line for each change and each refusal. "-" is standard output, which systemd sends to the
# journal. For a file that the node rotates, give a path: under the systemd unit, /var/log/artemis/audit.log.
{DEFAULT_AUDIT_LINE}

# The networks that HTTP, TCP and gRPC health checks may probe. Without any, such checks are refused.
# check_networks = "10.0.0.0/8"

"""

INSTALL = b"""\
#!/bin/sh
# Installs this member under systemd, and starts it. For the options, run it with --help.
PATH=$PATH:/opt/artemis/bin exec artemis member install "$@" -- "$(dirname -- "$0")"
"""

STAGGER_DAYS = 21
"""Days between the expiries of the members' certificates, so that a forgotten renewal does not cost the quorum."""

OWN_SETTINGS = ("node_id", "listen", "advertise", "raft_listen", "peers", "read_replica", "bootstrap")
"""The settings that a new member never inherits."""

Members = Sequence[Mapping[str, Any]]
"""The members, as the HTTP API lists them."""


def create(
    directory: Path, clients: Mapping[str, Address], peers: Mapping[str, Address], shared: Mapping[str, Any]
) -> None:
    """Create a CA, and a directory for each member. Clients reach them at ``clients``, and members at ``peers``."""
    wanted = {}
    for node_id, listen in clients.items():
        values = {**_identity(node_id, listen, peers[node_id]), **shared, "peers": peers}
        wanted[node_id] = SettingsFile(directory / node_id / SETTINGS, TEMPLATE).with_values(values)
        wanted[node_id].config()
    existing = _read_members(directory)
    for node_id, file in existing.items():
        if node_id not in wanted or file.values != wanted[node_id].values:
            advice = "choose another directory, or change that cluster with artemis member"
            raise CommandError(f"{file.path} exists, with other settings: {advice}", EXIT_USAGE)
    certificates.create_ca(directory)
    for position, (node_id, listen) in enumerate(clients.items()):
        if node_id not in existing:
            days = 365 + position * STAGGER_DAYS
            _save(wanted[node_id], certificates.issue(directory, node_id, [listen.host], days))


def advertised_hosts(directory: Path, name: str) -> list[str]:
    """Return the host that the certificate of ``name`` must have, or nothing if that is not a member."""
    path = directory / name / SETTINGS
    return [_advertised_host(SettingsFile(path))] if path.exists() else []


def _advertised_host(file: SettingsFile) -> str:
    # Other settings are left unchecked, so that a mistake in one does not hold up a renewal.
    values = {key: value for key, value in file.values.items() if key in ("advertise", "listen")}
    with usage_errors():
        given = {key: each.value for key, each in from_values(file.path, values)}
    address: Address = given["advertise"].address if "advertise" in given else given.get("listen", DEFAULT_LISTEN)
    return address.host if address.host.isascii() else address.host.encode("idna").decode()


class ClusterDirectory:
    """The directory of a running cluster, during one change of its members.

    Only ``save`` writes, so call the other methods before the change: their errors then leave the cluster
    as it is. Call ``save`` after it.
    """

    def __init__(self, path: Path, members: Members) -> None:
        self.path = path
        self._files = _read_members(path)
        self._configs = {node_id: file.config() for node_id, file in self._files.items()}
        self._other_files: dict[str, dict[Path, bytes]] = {}
        self._addresses: dict[str, str | None] = {}
        """The Raft addresses after the change, or None for a removed member."""
        self._members = {each["node_id"]: each for each in members}
        self._voters = [each["node_id"] for each in members if each["votes"] and each["node_id"] in self._files]
        for node_id in self._voters:  # it may have been promoted without this directory
            self.promote(node_id)
        # Two clusters often have the same ids, so compare addresses. A member that has just moved keeps its URL.
        known = {(name, at) for name, own in self._configs.items() for at in (own.peers[name], own.advertise)}
        if not any((each["node_id"], each.get(key)) in known for each in members for key in ("address", "url")):
            raise CommandError(f"{path} has no directory of a member of this cluster: check --server", EXIT_USAGE)

    def is_read_replica(self, node_id: str) -> bool:
        return self._files[node_id].values.get("read_replica") is True if node_id in self._files else False

    def promote(self, node_id: str) -> None:
        """Prepare the settings of a read replica that becomes a voter."""
        if self.is_read_replica(node_id):
            self._files[node_id] = self._files[node_id].with_values({"read_replica": None})

    def hold(self, version: str) -> None:
        """Prepare an upgrade hold for all members. Those that restore a backup with different holds form no cluster."""
        self._files = {name: file.with_values({"upgrade_hold": version}) for name, file in self._files.items()}

    def add(self, node_id: str, raft: Address, client_port: int | None, *, read_replica: bool) -> None:
        """Prepare the directory of a new member."""
        own = {"read_replica": read_replica or None}
        if node_id in self._files:  # a repetition, or a replacement that keeps the id
            if node_id in self._members and read_replica != self.is_read_replica(node_id):
                was = "without" if read_replica else "with"
                advice = "to change its role, promote it, or remove it first"
                raise CommandError(f"{node_id} was added {was} --read-replica; {advice}", EXIT_USAGE)
            self.move(node_id, raft, client_port)
            self._files[node_id] = self._files[node_id].with_values(own)
            return
        if not self._voters:
            raise CommandError(f"{self.path} has no directory of a voter, whose settings are needed", EXIT_USAGE)
        listen = raft.with_port(client_port or self._client_port(raft))
        values = dict.fromkeys(OWN_SETTINGS) | _identity(node_id, listen, raft) | {"peers": {node_id: raft}}
        template = self._shared_settings(raft).with_values(values | own)
        file = self._files[node_id] = SettingsFile(self.path / node_id / SETTINGS, template.text)
        self._check(node_id)
        inherited = {file.path.parent / name: content for name, content in template.named_files().items()}
        hosts = [raft.host, *self._shared_hosts()]
        self._other_files[node_id] = inherited | certificates.issue(self.path, node_id, hosts)
        self._addresses[node_id] = raft

    def _client_port(self, raft: Address) -> int:
        """Return the port that is as far from that of ``raft`` as on the voters, if they agree on that."""
        configs = [self._configs[name] for name in self._voters]
        offsets = {config.peers[config.node_id].port - config.listen.port for config in configs}
        port = raft.port - (offsets.pop() if len(offsets) == 1 else RAFT_PORT_OFFSET)
        if not 1 <= port <= 65535:
            raise CommandError(f"{raft}: the port for clients would be {port}; give --client-port", EXIT_USAGE)
        return port

    def _shared_hosts(self) -> list[str]:
        """Return the names that the certificates of all voters have, such as a load balancer's, except members' own."""
        advertised = [_advertised_host(file).lower() for file in self._files.values()]
        own = {host for host in advertised if advertised.count(host) == 1}
        for config in self._configs.values():
            own.update(name.lower() for name in config.peers)
            own.update(address.host.lower() for address in (config.listen, *config.peers.values()))
        lists = [[host.lower() for host in certificates.current_hosts(self.path, name)] for name in self._voters]
        return [host for host in lists[0] if host not in own and all(host in each for each in lists)]

    def _shared_settings(self, raft: Address) -> SettingsFile:
        """Return the settings on which all voters agree, for a member on the host of ``raft``."""
        files = [self._files[name].with_values(self._addresses_on(name, raft)) for name in self._voters]
        keys = {key for file in files for key in file.values}.difference(OWN_SETTINGS)
        differing = sorted(key for key in keys if any(f.values.get(key) != files[0].values.get(key) for f in files))
        # The template has the strictest values of access and tls_members.
        defaults = SettingsFile(self.path, TEMPLATE).values
        changes = {key: defaults.get(key) for key in differing}
        if "upgrade_hold" in changes:  # the new member might outlast those that have the hold
            changes["upgrade_hold"] = max(file.values.get("upgrade_hold", "") for file in files)
            differing.remove("upgrade_hold")
        if differing:
            warn(f"The new member does not inherit {', '.join(differing)}, on which the voters' files differ.")
        return files[0].with_values(changes)

    def _addresses_on(self, node_id: str, raft: Address) -> dict[str, Address]:
        """Return the listen addresses of a member that are on its own host, moved to the host of ``raft``."""
        config = self._configs[node_id]
        old, new = config.peers[node_id], _listen_address(raft)
        found = {}
        for key, value in flatten(config).items():
            if not isinstance(value, Address):
                continue
            stands_for_name = key in ("listen", "raft_listen") and value.is_unspecified and _is_name(old)
            if value.host == old.host or (stands_for_name and raft.host != old.host):
                found[key] = new.with_port(value.port)
        return found

    def move(self, node_id: str, raft: Address, client_port: int | None) -> None:
        """Prepare the settings and the certificate of a member for its new address."""
        self._addresses[node_id] = raft
        if node_id not in self._files:
            return
        config = self._configs[node_id]
        old = config.peers[node_id]
        changes: dict[str, Any] = self._addresses_on(node_id, raft)
        listen = changes["listen"] = changes.get("listen", config.listen).with_port(client_port or config.listen.port)
        changes["raft_listen"] = changes.get("raft_listen", config.raft_listen or raft).with_port(raft.port)
        if config.advertise == f"https://{old.with_port(config.listen.port)}":
            changes["advertise"] = f"https://{raft.with_port(listen.port)}"
        self._files[node_id] = self._files[node_id].with_values(changes | {"peers": {**config.peers, node_id: raft}})
        self._check(node_id)
        hosts = certificates.current_hosts(self.path, node_id)
        needed = [raft.host, _advertised_host(self._files[node_id])]
        if raft.host not in hosts:
            hosts = [*(host for host in hosts if host != old.host), *needed]
            self._other_files[node_id] = certificates.issue(self.path, node_id, hosts)

    def _check(self, node_id: str) -> None:
        """Validate the prepared settings of a member, and require that no other member has one of its ports."""
        config = self._files[node_id].config()
        own = {config.advertise.address, config.peers[node_id]}
        for name, other in self._configs.items():
            remains = name != node_id and name in self._members and name not in self._addresses
            # A member that listens on all addresses also does so on that of its peers entry.
            listen = other.peers[name].with_port(other.listen.port) if other.listen.is_unspecified else other.listen
            if remains and (taken := own & {listen, other.peers[name]}):
                raise CommandError(f"{min(taken)} is an address of {name}; choose other ports", EXIT_USAGE)

    def remove(self, node_id: str) -> None:
        self._addresses[node_id] = None

    def save_unconfirmed(self) -> None:
        """Like ``save``, for a change that the cluster cannot commit before a member has its new directory."""
        self.save(list(self._members.values()), removed=[])

    def save(self, members: Members, removed: Sequence[str]) -> None:
        """Write what was prepared, and give every member the current ``peers``. The arguments are the response."""
        changed = dict.fromkeys(removed) | {each["node_id"]: each.get("address") for each in members}
        changed |= self._addresses  # the responding node may not have stored the change yet
        addresses = {node_id: at for node_id, at in sorted(changed.items()) if at is not None}
        # A learner counts unless it is a read replica, because it gets its vote without another command.
        votes = {each["node_id"] for each in members if each["votes"]}
        votes |= {node_id for node_id in self._files if not self.is_read_replica(node_id)}
        for node_id, file in self._files.items():
            if node_id in addresses:
                peers = {name: at for name, at in addresses.items() if name in votes or name == node_id}
                _save(file.with_values({"peers": peers}), self._other_files.get(node_id, {}))
            elif node_id in removed or node_id in self._addresses:
                # The certificate stays, for artemis tls revoke.
                with usage_errors():
                    file.path.with_name("install").unlink(missing_ok=True)
                    file.path.replace(file.path.with_suffix(".removed"))


def _read_members(directory: Path) -> dict[str, SettingsFile]:
    return {path.parent.name: SettingsFile(path) for path in sorted(directory.glob(f"*/{SETTINGS}"))}


def _identity(node_id: str, clients: Address, raft: Address) -> dict[str, Any]:
    """Return the settings of a member that is reached at two ports of one host."""
    listen = _listen_address(clients)
    return {
        "node_id": node_id,
        "listen": listen,
        "advertise": f"https://{clients}",
        "raft_listen": listen.with_port(raft.port),
    }


def _listen_address(address: Address) -> Address:
    """Return where a member must listen so that other machines reach it at ``address``.

    For a host name, that is all addresses: Debian and Ubuntu resolve a machine's own name to 127.0.1.1.
    """
    if not _is_name(address):
        return address
    try:
        families = {found[0] for found in socket.getaddrinfo(address.host, address.port)}
    except (OSError, UnicodeError):  # the machine may not exist yet
        families = set()
    # Not [::] in any case, because it fails on a machine without IPv6.
    return Address(f"[::]:{address.port}" if families == {socket.AF_INET6} else f"0.0.0.0:{address.port}")


def _is_name(address: Address) -> bool:
    """Whether the host is a name, other than localhost."""
    try:
        ip_address(address.host)
    except ValueError:
        return not address.is_loopback
    return False


def _save(settings: SettingsFile, other_files: Mapping[Path, bytes]) -> None:
    for path, content in other_files.items():
        write(path, content)
    write(settings.path.with_name("install"), INSTALL, 0o700)
    settings.save()
