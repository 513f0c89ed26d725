"""The ``xds_servers`` of a bootstrap file: the members, ports and credentials that a caller's library can use."""

from __future__ import annotations

import random
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from typing import Any, NamedTuple

from artemis.api.config.addresses import Address, Url
from artemis.api.programs.cli.api_client import http, read
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError, hint, warn
from artemis.api.programs.cli.target import target

Settings = dict[str, str]
Entry = dict[str, Any]

PLAINTEXT = {"type": "insecure"}
CERTIFICATE_REFRESH = "10s"
"""How often a caller reads its TLS files again. The default is 10 minutes (gRFC A65)."""


class Caller(NamedTuple):
    """The library and the credentials of the application that gets the file."""

    language: str | None
    ca_file: str | None
    cert_file: str | None
    key_file: str | None
    has_token: bool
    jwt_file: str | None = None


def xds_servers(members: dict[Url, Settings], caller: Caller, address: str | None) -> list[Entry]:
    """Return the entries for these members, and say on stderr what else the caller needs. Raises ``CommandError``."""
    entries: dict[str, Entry] = {}
    used: dict[Url, str] = {}
    missing: dict[Url, str] = {}
    for url, settings in members.items():
        setting = _port_setting(settings, caller)
        credentials = _credentials(url, settings, caller)
        if not settings.get(setting):
            missing[url] = setting
            if address is None:  # --address may name a proxy that adds the credentials
                continue
        used[url] = setting
        uri = address or _address_of(url, Address(settings[setting]), has_tls=credentials != PLAINTEXT)
        entries[uri] = {"server_uri": uri, "channel_creds": [credentials], "server_features": ["xds_v3"]}
        if caller.jwt_file is not None:
            if credentials == PLAINTEXT:
                raise CommandError(f"the member at {url} has no TLS, without which gRPC sends no JWT", EXIT_USAGE)
            entries[uri]["call_creds"] = [{"type": "jwt_token_file", "config": {"jwt_token_file": caller.jwt_file}}]
    if not entries:
        setting = next(iter(missing.values()))
        lack = "cannot use TLS for xDS" if caller.language == "node" else "has no client certificate"
        raise CommandError(f"this caller {lack}; set {setting} on the members")
    for url, setting in missing.items():
        warn(f"the member at {url} has no {setting}, so this caller cannot connect to it directly")
    _explain_credentials(members, used, caller, address)
    return _with_failover(list(entries.values()), caller.language)


def _port_setting(settings: Settings, caller: Caller) -> str:
    """Return the setting of the most secure port that the caller can use."""
    if not settings["tls_cert_file"] or caller.cert_file is not None:
        return "xds_listen"
    if caller.language == "node":
        return "xds_plain_listen"
    if settings["tls_client_certificates"] == "ignored":
        return "xds_listen"
    if caller.language == "java" or caller.has_token or settings.get("xds_tls_listen"):
        return "xds_tls_listen"
    return "xds_listen"


def _credentials(url: Url, settings: Settings, caller: Caller) -> dict[str, Any]:
    files = {
        "ca_certificate_file": caller.ca_file,
        "certificate_file": caller.cert_file,
        "private_key_file": caller.key_file,
    }
    config = {name: path for name, path in files.items() if path}
    if config and not settings["tls_cert_file"]:
        raise CommandError(f"the member at {url} has no TLS, so it cannot use certificates", EXIT_USAGE)
    if config and caller.language == "node":
        raise CommandError("gRPC Node cannot use TLS for xDS; omit --ca-file", EXIT_USAGE)
    if not settings["tls_cert_file"] or caller.language == "node":
        return PLAINTEXT
    if config:
        config["refresh_interval"] = CERTIFICATE_REFRESH
    return {"type": "tls", "config": config}


def _explain_credentials(
    members: dict[Url, Settings], used: dict[Url, str], caller: Caller, address: str | None
) -> None:
    """Warn about credentials that are missing or exposed. ``used`` has the setting of each member's port."""
    has_tls = caller.language != "node" and any(members[url]["tls_cert_file"] for url in used)
    _explain_client_authentication(members, used, caller)
    _explain_token(caller, has_tls=has_tls)
    if address is not None and (other_ports := set(used.values()) - {"xds_listen"}):
        hint(f"--address must lead to the port of {min(other_ports)}, or to a proxy that adds the credentials.")
    if has_tls:
        _explain_server_verification(caller, address)


def _explain_client_authentication(members: dict[Url, Settings], used: dict[Url, str], caller: Caller) -> None:
    """Warn if the caller lacks a credential that the members require, or has a certificate that they ignore."""
    checks_certificates = any(
        setting == "xds_listen" and members[url]["tls_client_certificates"] != "ignored"
        for url, setting in used.items()
    )
    if caller.cert_file is None and checks_certificates:
        warn("the members require a client certificate for xDS; pass --cert-file and --key-file")
    elif caller.cert_file is not None and not checks_certificates:
        warn('the members ignore client certificates; set tls_client_certificates = "accepted" on them')
    elif caller.cert_file is None and not caller.has_token and any(members[url]["access"] == "enforce" for url in used):
        hint("The caller needs --caller-token-file, unless its address is in anonymous_read.")


def _explain_token(caller: Caller, *, has_tls: bool) -> None:
    if caller.jwt_file is not None:
        hint("Set GRPC_EXPERIMENTAL_XDS_BOOTSTRAP_CALL_CREDS=true for the caller, or it sends no JWT.")
    elif caller.has_token:
        hint("The file contains the token, so keep it secret.")
        if not has_tls:
            warn("the caller sends its token without TLS")


def _explain_server_verification(caller: Caller, address: str | None) -> None:
    """Say what the caller needs in order to verify the members' TLS certificates."""
    if address is not None:
        hint("The certificate of each member must name the host of --address; see artemis tls issue.")
    if caller.language == "java":
        hint("Java ignores the CA in this file. Add it to the JVM's truststore with keytool -importcert.")
    elif caller.ca_file is None and target().cacert is not None:
        warn("without --ca-file, the caller trusts only the CAs of its system")
    if caller.language is None:
        hint("This file is for Python and Go. For Java or Node, pass --language.")


def _with_failover(entries: list[Entry], language: str | None) -> list[Entry]:
    """Combine all addresses in one entry, if the library supports that. Without ``language``, append ``entries``.

    A running channel moves only among the addresses of one entry. Further entries serve only new channels (gRFC A71).
    """
    if len(entries) == 1:
        return entries
    advice = "Use --address with a DNS name or load balancer for all members."
    scheme = _address_list_scheme(entries)
    if scheme is None or language in ("go", "java"):
        hint(f"A running channel gets no changes while its member is down. {advice}")
        if language in (None, "node") and entries[0]["channel_creds"] == [PLAINTEXT]:
            hint("Node uses only the first member, even for new channels.")
        return entries
    addresses = [entry["server_uri"] for entry in entries]
    combined = {**entries[0], "server_uri": f"{scheme}:{','.join(addresses)}"}
    if language is not None:
        return [combined]
    hint(f"In Go and Java, a running channel gets no changes while its member is down. {advice}")
    hint("gRPC Java before 1.71 cannot read this file. Pass --language java for it.")
    # Go cannot resolve a list, and its older versions read only the first entry. Its JSON decoder ignores the case of
    # keys and takes the last match, so this key replaces the list for Go alone.
    combined["Server_URI"] = f"dns:///{addresses[0]}"
    return [combined, *entries]


def _address_list_scheme(entries: list[Entry]) -> str | None:
    """Return ``ipv4`` or ``ipv6`` if one target can list the addresses of all entries."""
    if any(entry["channel_creds"] != [PLAINTEXT] for entry in entries):
        return None  # a certificate would have to name the whole list
    try:
        versions = {ip_address(Address(entry["server_uri"]).host).version for entry in entries}
    except ValueError:
        return None  # resolving a host name here would freeze its address
    return f"ipv{versions.pop()}" if len(versions) == 1 else None


def xds_members(order_by: str) -> dict[Url, Settings]:
    """Return the settings of each member that serves xDS, by its URL.

    The order is a function of ``order_by``, so that callers spread over the members and each gets the same file again.
    Members that do not respond come last, because some libraries try only the first.
    """
    import httpx

    urls = {each["node_id"]: Url(each["url"]) for each in read("status/report")["members"] if each.get("url")}
    order = sorted(urls)
    random.Random(order_by).shuffle(order)
    with http() as client, ThreadPoolExecutor() as threads:
        requests = {node_id: threads.submit(client.get, f"{urls[node_id]}/api/status/config") for node_id in order}
    members: dict[Url, Settings] = {}
    silent: list[str] = []
    for node_id, request in requests.items():
        try:
            settings = request.result().raise_for_status().json()["properties"]
        except (httpx.HTTPError, ValueError, KeyError) as exc:
            silent.append(node_id)
            warn(f"the settings of {node_id} cannot be read: {exc}")
            continue
        if settings.get("xds_listen"):
            members[urls[node_id]] = settings
        else:
            hint(f"{node_id} is left out, because it has no xds_listen.")
    if not members:
        raise CommandError("no member that responds serves xDS; set xds_listen, for example to 127.0.0.1:8502")
    # Include the members that are down, because the file is used after they return. Assume that they have the settings
    # and ports of the first member that serves xDS.
    example = next(iter(members.values()))
    settings_of_ports = ("xds_listen", "xds_tls_listen", "xds_plain_listen")
    ports = {setting: Address(example[setting]).port for setting in settings_of_ports if example.get(setting)}
    for node_id in silent:
        hint(f"{node_id} is assumed to serve xDS on port {', '.join(map(str, ports.values()))}.")
        url = urls[node_id]
        members[url] = example | {setting: url.address.with_port(port) for setting, port in ports.items()}
    return members


def _address_of(url: Url, listen: Address, *, has_tls: bool) -> Address:
    """Return where clients reach the xDS server of a member. Its certificate names the host of its URL."""
    if listen.is_loopback and not url.address.is_loopback:
        warn(f"the member at {url} serves xDS on {listen}, which other machines cannot reach")
        return listen
    if listen.is_unspecified or has_tls:
        return url.address.with_port(listen.port)
    return listen
