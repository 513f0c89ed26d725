"""``artemis xds-bootstrap``: the file that tells gRPC applications where the xDS servers are."""

from __future__ import annotations

import json
import re
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import click

from artemis.api.cli.api_client import http, read
from artemis.api.cli.options import CliCommand
from artemis.api.cli.output import EXIT_USAGE, CommandError, hint, show, warn
from artemis.api.config.addresses import Address, Url

Settings = dict[str, str]


def _target(text: str) -> str:
    """Parse ``--address``: ``HOST:PORT``, or a gRPC target with a scheme of its own. Raises ``BadParameter``."""
    if text.lower().startswith(("http://", "https://")) or not re.fullmatch(r"\S+:\d+|unix\S*:\S+", text):
        raise click.BadParameter(f"must be HOST:PORT or a gRPC target such as dns:///xds.example:8502, not {text!r}")
    return text


@click.command("xds-bootstrap", cls=CliCommand, short_help="Print the bootstrap file for gRPC applications.")
@click.option(
    "--address",
    type=_target,
    metavar="TARGET",
    help="One gRPC target for all members, such as a DNS name or load balancer with its port.",
)
@click.option("--ca-file", metavar="PATH", help="Where the application finds the CA of the nodes' certificates.")
@click.option("--cert-file", metavar="PATH", help="Where the application finds its client certificate.")
@click.option("--key-file", metavar="PATH", help="Where the application finds the key of that certificate.")
def xds_bootstrap(address: str | None, ca_file: str | None, cert_file: str | None, key_file: str | None) -> None:
    """Print a bootstrap file with all members that have xds_listen. Applications find it in GRPC_XDS_BOOTSTRAP.

    With several addresses, a running gRPC channel stays with its first member, and gets no changes while that is down.
    With --address it moves to another.

    Example: artemis xds-bootstrap > xds.json
    """
    if (cert_file is None) != (key_file is None):
        raise CommandError("--cert-file and --key-file must be given together", EXIT_USAGE)
    members = _xds_members()
    files = {"ca_certificate_file": ca_file, "certificate_file": cert_file, "private_key_file": key_file}
    servers: dict[str, dict[str, Any]] = {}
    for url, settings in members.items():
        credentials: dict[str, Any] = {"type": "insecure"}
        if settings["tls_cert_file"]:
            credentials = {"type": "tls", "config": {name: path for name, path in files.items() if path}}
        elif any(files.values()):
            raise CommandError(f"the member at {url} has no TLS, so it cannot use certificates", EXIT_USAGE)
        uri = address or _address_of(url, settings)
        servers[uri] = {"server_uri": uri, "channel_creds": [credentials], "server_features": ["xds_v3"]}
    checks_certificates = any(each["tls_client_certificates"] != "ignored" for each in members.values())
    if cert_file is None and checks_certificates:
        warn("the members require a client certificate for xDS; pass --cert-file and --key-file")
    elif cert_file is not None and not checks_certificates:
        warn('the members ignore client certificates; set tls_client_certificates = "accepted" on them')
    if address is not None and any(each["tls_cert_file"] for each in members.values()):
        hint("The certificate of each member must name the host of --address; see artemis tls issue.")
    if len(servers) > 1:
        hint("A running channel gets no changes while its member is down. With --address, it moves to another.")
    bootstrap = {"xds_servers": list(servers.values()), "node": {"id": socket.gethostname()}}
    show(bootstrap, [json.dumps(bootstrap, indent=2)])


def _xds_members() -> dict[Url, Settings]:
    """Return the settings of each member that serves xDS, by its URL. Those that do not respond come last."""
    import httpx

    urls = {each["node_id"]: Url(each["url"]) for each in read("status/report")["members"] if each.get("url")}
    with http() as client, ThreadPoolExecutor() as threads:
        requests = {node_id: threads.submit(client.get, f"{url}/api/status/config") for node_id, url in urls.items()}
    members: dict[Url, Settings] = {}
    silent: list[str] = []
    for node_id, request in requests.items():
        try:
            settings = request.result().raise_for_status().json()["properties"]
        except (httpx.HTTPError, ValueError, KeyError) as exc:
            silent.append(node_id)
            warn(f"the settings of {node_id} cannot be read: {exc}")
            continue
        if settings.get("xds_listen"):  # older releases lack the setting
            members[urls[node_id]] = settings
        else:
            hint(f"{node_id} is left out, because it has no xds_listen.")
    if not members:
        raise CommandError("no member that responds serves xDS; set xds_listen, for example to 127.0.0.1:8502")
    # The file outlives an outage, so a member that is down now is assumed to be like the others.
    example = next(iter(members.values()))
    port = Address(example["xds_listen"]).port
    for node_id in silent:
        hint(f"{node_id} is assumed to serve xDS on port {port}.")
        members[urls[node_id]] = {**example, "xds_listen": urls[node_id].address.with_port(port)}
    return members


def _address_of(url: Url, settings: Settings) -> Address:
    """Return where clients reach the xDS server of a member. Its certificate names the host of its URL."""
    listen = Address(settings["xds_listen"])
    if listen.is_loopback and not url.address.is_loopback:
        warn(f"the member at {url} serves xDS on {listen}, which other machines cannot reach")
        return listen
    if listen.is_unspecified or settings["tls_cert_file"]:
        return url.address.with_port(listen.port)
    return listen
