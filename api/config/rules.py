"""Validation across settings, security warnings, and the reading of secret files."""

from __future__ import annotations

import codecs
import filecmp
import os
import re
import stat
import sys
from collections.abc import Iterator, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path

from artemis.api.config.addresses import Address
from artemis.api.config.permissions import make_private, read_failure
from artemis.api.config.settings import Config
from artemis.api.config.table import ConfigError, ExplicitValue, flatten, format_value, quote

SECRET_BYTES_MIN = 16

Rule = tuple[str, bool, str]
"""The setting to blame, whether the rule is satisfied, and the message if it is not."""


def check(config: Config, given: Mapping[str, ExplicitValue]) -> None:
    """Raise ``ConfigError`` for the first violated rule, naming the setting, its source and its value."""
    for rules in (_membership_rules, _address_rules, _range_rules, _dns_rules, _xds_rules):
        for key, satisfied, rule in rules(config, given):
            if satisfied:
                continue
            value = flatten(config)[key]
            if key in given:
                named = f"{given[key].source} = {given[key].text}"
            else:
                named = f"{key} is not set" if value is None else f"{key} = {quote(format_value(value))} (default)"
            raise ConfigError(f"{named}: {rule}")


def check_data_dir(given: Mapping[str, ExplicitValue]) -> None:
    """Raise ``ConfigError`` if a file names an empty ``data_dir``, although the image's directory has a member's data.

    The node would otherwise start a new, empty cluster. A variable or a flag has always overridden the image.
    """
    chosen = given.get("data_dir")
    if chosen is None or chosen.image_default is None:
        return
    if has_journal(chosen.image_default) and not has_journal(chosen.value):
        raise ConfigError(
            f"{chosen.source} = {chosen.text}: {chosen.value.absolute()} has no data, but the image's default directory"
            f" {chosen.image_default} has. Set data_dir to that, or move its files. To start empty, remove them"
        )


def check_relative_paths(given: Mapping[str, ExplicitValue]) -> None:
    """Raise ``ConfigError`` if a relative path in a file names something else, seen from the working directory.

    That is where such paths started up to version 0.9.0. The node would otherwise leave its data behind.
    """
    for key, chosen in given.items():
        for former, path in chosen.relative_paths:
            if _is_in_use(key, former) and not _is_same(former, path):
                raise ConfigError(
                    f"{chosen.source} = {chosen.text}: is relative to the file, so it names {path.absolute()}, but"
                    f" {former.absolute()} exists in the working directory. Write the absolute path of the one you mean"
                )


def _is_in_use(key: str, path: Path) -> bool:
    """Whether a node may have used ``path`` for the setting ``key``. An unrelated folder of that name is not."""
    if not os.path.exists(path):
        return False
    if key == "data_dir":
        return has_journal(path)
    if key == "backup_dir":
        return any(path.glob("*.backup"))
    return True


def _is_same(one: Path, other: Path) -> bool:
    """Whether both paths name one file or directory, or files with equal content, as copies of a CA's certificate."""
    try:
        return one.samefile(other) or filecmp.cmp(one, other, shallow=False)
    except OSError:
        return False


def has_journal(data_dir: Path) -> bool:
    """Whether a member has stored data in the directory."""
    return any(data_dir.glob("journal-[0-9]*.log"))


def _membership_rules(config: Config, given: Mapping[str, ExplicitValue]) -> Iterator[Rule]:
    node_id, peers, own = config.node_id, config.peers, config.raft_listen
    yield "node_id", node_id in peers, f"must be one of the peers: {', '.join(peers)}"
    owners: dict[str, str] = {}
    for name, address in peers.items():
        is_reachable = "peers" not in given or not address.is_unspecified
        yield "peers", is_reachable, f"other members cannot connect to {name}={address}"
        owner = owners.setdefault(address.lower(), name)
        yield "peers", owner == name, f"{owner} and {name} have the address {address}; each member needs its own"
    yield "raft_listen", own is not None or len(peers) == 1, "must be host:port if there are several peers"
    if own is not None:
        yield "raft_listen", "peers" in given, "requires peers, listing every member"
        owner = owners.get(own.lower(), node_id)
        yield "raft_listen", owner == node_id, f"is the address of member {owner}; this node is {node_id}"


def _address_rules(config: Config, _given: Mapping[str, ExplicitValue]) -> Iterator[Rule]:
    listen, raft = config.listen, config.raft_listen
    yield "listen", raft is None or not _overlap(listen, raft), f"must differ from raft_listen ({raft})"
    tls, plain = config.tls, config.http.plain_listen
    yield "tls_key_file", (tls.key_file is None) == (tls.cert_file is None), "must be set together with tls_cert_file"
    paired = (config.imports.key_file is None) == (config.imports.cert_file is None)
    yield "import_key_file", paired, "must be set together with import_cert_file"
    has_ca = tls.cert_file is not None and tls.ca_file is not None
    for key, value, off in (
        ("tls_members", tls.members, "off"),
        ("tls_client_certificates", tls.client_certificates, "ignored"),
        ("tls_crl_file", tls.crl_file, None),
    ):
        yield key, value == off or has_ca, "requires tls_cert_file and tls_ca_file"
    if plain is not None:
        yield "plain_listen", tls.cert_file is not None, "requires tls_cert_file; without it, listen does not use TLS"
        yield "plain_listen", not _overlap(plain, listen), f"must differ from listen ({listen})"
        yield "plain_listen", raft is None or not _overlap(plain, raft), f"must differ from raft_listen ({raft})"
    is_large_enough = config.history_bytes == 0 or config.history_bytes >= 8 * 1024 * 1024
    yield "history_bytes", is_large_enough, "must be at least 8388608 (8 MiB), or 0"
    if config.readers:
        yield "readers", sys.platform == "linux", "requires Linux"
    host = config.advertise.address.host
    yield "advertise", not config.advertise.address.is_unspecified, f"clients cannot connect to {host}"
    probes = config.http.probe_listen
    if probes is not None:
        ports = [address.port for address in (listen, plain, raft) if address is not None]
        yield "probe_listen", probes.port not in ports, "requires its own port"
    if config.insecure:
        return
    if not config.secret_file and tls.members != "require":
        rule = "requires secret_file or tls_members = require, because other machines can connect; insecure allows it"
        yield "raft_listen", raft is None or raft.is_loopback, rule
    if config.http.access.mode == "off":
        rule = "requires access = warn or enforce, because other machines can connect; insecure allows it"
        yield "listen", listen.is_loopback or tls.client_certificates == "required", rule
        yield "plain_listen", plain is None or plain.is_loopback, rule


def weaknesses(config: Config) -> list[str]:
    """Return a warning for each way in which the settings expose the node to other machines."""
    tls, listen, plain, raft = config.tls, config.listen, config.http.plain_listen, config.raft_listen
    plain_is_open = plain is not None and not plain.is_loopback
    is_open = plain_is_open or not listen.is_loopback
    by_certificate = tls.client_certificates == "required" and not plain_is_open
    found: list[str] = []
    if is_open and config.http.access.mode != "enforce" and not by_certificate:
        found.append(f"anyone who can reach this node can change the registry (access = {config.http.access.mode})")
    if plain_is_open or (is_open and tls.cert_file is None):
        found.append("requests and tokens can be read on the network (no TLS for clients)")
    if config.xds_listen is not None and not config.xds_listen.is_loopback and not is_open:
        # If listen is open too, the warnings above cover xDS.
        if config.http.access.mode != "enforce" and tls.client_certificates == "ignored":
            found.append(f"anyone who can reach xds_listen can read all services (access = {config.http.access.mode})")
        if tls.cert_file is None:
            found.append("xDS streams and their tokens can be read on the network (no TLS for clients)")
    for key, address in xds_addresses(config).items():
        if key == "xds_listen" or address.is_loopback:
            continue
        if config.http.access.mode != "enforce":
            found.append(f"anyone who can reach {key} can read all services (access = {config.http.access.mode})")
        elif tls.client_certificates == "required":
            found.append(f"{key} admits clients without the certificate that listen requires")
        if key == "xds_plain_listen":
            found.append("xDS streams and their tokens can be read and changed on the network (xds_plain_listen)")
    if raft is not None and not raft.is_loopback:
        if tls.members != "require" and not config.secret_file:
            found.append("anyone who can reach raft_listen can impersonate a member (no secret_file, no tls_members)")
        elif tls.members != "require":
            found.append(f"traffic between members can be read on the network (tls_members = {tls.members})")
    return found


def port_mapping_warning(config: Config) -> str | None:
    """Return a warning if the other members connect to a port that this node does not listen on."""
    own, published = config.raft_listen, config.peers[config.node_id]
    if own is None or own.port == published.port:
        return None
    return f"raft_listen is {own}, but peers tells the others to connect to {published}: this needs a port mapping"


def _overlap(one: Address, other: Address) -> bool:
    same_host = one.host == other.host or one.is_unspecified or other.is_unspecified
    return same_host and one.port == other.port


def _range_rules(config: Config, _given: Mapping[str, ExplicitValue]) -> Iterator[Rule]:
    http, beat_ms = config.http, config.heartbeat_ms
    rule = f"must be more than three times heartbeat_ms ({beat_ms})"
    yield "election_timeout_ms", config.election_timeout_ms > 3 * beat_ms, rule
    rule = f"must be at most connections_max ({config.connections_max})"
    yield "sockets_max", http.sockets_max <= config.connections_max, rule
    yield "any_region", http.any_region or http.region_id != "", "needs region"
    yield "any_zone", http.any_zone or http.zone_id != "", "needs zone"
    least, most = http.ttl_ms_min, http.ttl_ms_max
    yield "ttl_ms_min", least <= most, f"must be at most ttl_ms_max ({most})"
    for key in ("default_ttl_ms", "java_registry_ttl_ms", "snake_ttl_ms"):
        rule = f"must be between ttl_ms_min ({least}) and ttl_ms_max ({most})"
        yield key, least <= getattr(http, key) <= most, rule
    rule = f"must be at most request_timeout_ms_max ({http.request_timeout_ms_max})"
    yield "request_timeout_ms", http.request_timeout_ms <= http.request_timeout_ms_max, rule


def _dns_rules(config: Config, _given: Mapping[str, ExplicitValue]) -> Iterator[Rule]:
    own = config.dns.listen
    if own is None:
        return
    for key, other in (("listen", config.listen), ("raft_listen", config.raft_listen)):
        yield "dns_listen", other is None or not _overlap(own, other), f"must differ from {key} ({other})"
    rule = "requires dns_allowed (the networks that may query), because other machines can connect"
    yield "dns_listen", own.is_loopback or config.dns.allowed != (), rule
    region = config.http.region_id
    rule = "must be up to 63 letters, digits, '-' and '_' with dns_listen, because names contain it"
    yield "region", re.fullmatch("[A-Za-z0-9_-]{0,63}", region) is not None, rule


def xds_addresses(config: Config) -> dict[str, Address]:
    """Return the addresses on which a node serves xDS, by their settings."""
    addresses = {
        "xds_listen": config.xds_listen,
        "xds_tls_listen": config.xds_tls_listen,
        "xds_plain_listen": config.xds_plain_listen,
    }
    return {key: address for key, address in addresses.items() if address is not None}


def _xds_rules(config: Config, _given: Mapping[str, ExplicitValue]) -> Iterator[Rule]:
    addresses = xds_addresses(config)
    if not addresses:
        return
    values = flatten(config)
    earlier = ["listen", "raft_listen", "plain_listen", "probe_listen", "dns_listen"]
    for key, own in addresses.items():
        for other_key in earlier:
            if isinstance(other := values[other_key], Address):
                yield key, not _overlap(own, other), f"must differ from {other_key} ({other})"
        earlier.append(key)
        is_protected = config.http.access.mode != "off"
        if key == "xds_listen":
            is_protected = is_protected or config.tls.client_certificates == "required"
        else:
            yield key, config.xds_listen is not None, "requires xds_listen"
            yield (
                key,
                config.tls.cert_file is not None,
                "requires tls_cert_file; without it, all callers use xds_listen",
            )
        rule = "requires access = warn or enforce, because other machines can connect; insecure allows it"
        yield key, own.is_loopback or is_protected or config.insecure, rule
    # Top-level packages of grpcio and xds-protos. Finding them does not import them.
    is_installed = all(find_spec(package) is not None for package in ("grpc", "envoy", "udpa"))
    yield "xds_listen", is_installed, 'requires the extra xds: pip install ".[server,xds]"'


def read_secrets(config: Config) -> tuple[bytes, ...]:
    """Return the secrets that authenticate members to each other. Raises ``ConfigError``."""
    return tuple(map(read_secret, config.secret_file))


def read_secret(path: Path) -> bytes:
    """Return a secret without its trailing newline. Raises ``ConfigError`` if it is missing, short or not private."""
    secret = read_private("secret_file", path).rstrip(b"\r\n")
    if not SECRET_BYTES_MIN <= len(secret) <= 65_536:
        key = f"secret_file = {quote(str(path))}"
        raise ConfigError(f"{key}: has {len(secret)} bytes; must have {SECRET_BYTES_MIN} to 65536")
    return secret


def secret_warnings(config: Config, secrets: Sequence[bytes]) -> list[str]:
    """Return a warning for each secret with invisible characters, which would be lost if retyped for another member.

    The characters are not stripped: that would change the secret of a running cluster, member by member.
    """
    return [
        f"secret_file = {quote(str(path))}: {problem}; that is part of the secret, so all members need the same bytes"
        for path, secret in zip(config.secret_file, secrets, strict=True)
        if (problem := _invisible_part(secret))
    ]


def _invisible_part(secret: bytes) -> str | None:
    if secret.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "starts with a byte order mark"
    try:
        text = secret.decode()
    except UnicodeDecodeError:
        return None  # random bytes, which nobody retypes
    if text != text.strip():
        return f"{'ends' if text[-1].isspace() else 'starts'} with white space"
    return "has Windows line endings" if "\r" in text else None


def read_private(setting: str, path: Path) -> bytes:
    """Return a file's first 64 KiB. Raises ``ConfigError`` if it is missing or other users have access."""
    key = f"{setting} = {quote(str(path))}"
    try:
        found = path.stat()
        mode, owner = found.st_mode, found.st_uid
        if not stat.S_ISREG(mode):
            raise ConfigError(f"{key}: must be a regular file")
        with path.open("rb") as file:
            content = file.read(65_537)
    except OSError as exc:
        raise ConfigError(f"{key}: {read_failure(path, exc, private=True)}") from exc
    # Kubernetes mounts secrets for a non-root process as group-readable files owned by root.
    forbidden = 0o037 if owner == 0 != os.geteuid() else 0o077
    if mode & forbidden:
        problem = f"other users have access (mode {mode & 0o777:o}); the node runs as uid {os.geteuid()}"
        raise ConfigError(f"{key}: {problem}: {make_private(path, owner)}")
    return content
