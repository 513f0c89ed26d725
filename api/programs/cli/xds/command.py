"""The options of ``artemis xds-bootstrap``, and the part of the bootstrap file that describes the gRPC client."""

from __future__ import annotations

import json
import re
import socket
from pathlib import Path
from typing import Any

import click
import msgspec

from artemis.api.programs.cli.options import FILE, CliCommand, not_blank, seconds
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError, show, warn
from artemis.api.programs.cli.streams import read_option_file
from artemis.api.programs.cli.xds.servers import Caller, xds_members, xds_servers
from artemis.api.protocols.xds.messages import SERVICE_CONFIG_KEY, TOKEN_KEY
from artemis.api.protocols.xds.service_config import (
    ATTEMPTS_MAX,
    BACKOFF_MULTIPLIER,
    MethodConfig,
    MethodName,
    RetryPolicy,
    ServiceConfig,
    parse_service_config,
)
from artemis.common.text_files import parse_token
from artemis.errors import InvalidInput

RETRIES_MAX = ATTEMPTS_MAX - 1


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
@click.option(
    "--language",
    type=click.Choice(["python", "go", "java", "node"], case_sensitive=False),
    help="The application's gRPC library. With TLS, Java and Node each need a different bootstrap file.",
)
@click.option(
    "--id",
    "caller_id",
    type=not_blank,
    metavar="NAME",
    help="The application's name in artemis listeners. It also decides the order of the members. [default: host name]",
)
@click.option("--retries", type=click.IntRange(0, RETRIES_MAX), help="Retries of a call that fails with UNAVAILABLE.")
@click.option("--call-timeout", type=seconds, metavar="TIME", help="Timeout of each call or stream, with its retries.")
@click.option("--service-config", type=FILE, metavar="PATH", help="A gRPC service config with retries and timeouts.")
@click.option(
    "--caller-token-file", type=FILE, metavar="PATH", help="A token for the application, to copy into the file."
)
@click.option("--jwt-file", metavar="PATH", help="Where the application finds its current JWT. Python and Go only.")
@click.option("--ca-file", metavar="PATH", help="Where the application finds the CA of the nodes' certificates.")
@click.option("--cert-file", metavar="PATH", help="Where the application finds its client certificate.")
@click.option("--key-file", metavar="PATH", help="Where the application finds the key of that certificate.")
def xds_bootstrap(
    *,
    address: str | None,
    language: str | None,
    caller_id: str | None,
    retries: int | None,
    call_timeout: float | None,
    service_config: Path | None,
    caller_token_file: Path | None,
    jwt_file: str | None,
    ca_file: str | None,
    cert_file: str | None,
    key_file: str | None,
) -> None:
    """Print a bootstrap file with all members that have xds_listen. Applications find it in GRPC_XDS_BOOTSTRAP.

    gRPC prefers the first member, so members are ordered by a hash of --id to spread the load. The command tells you if
    a running channel cannot fail over to another member without --address.

    With xDS, gRPC ignores the application's own service config. Set retries and timeouts with the options below.

    Example: artemis xds-bootstrap --retries 2 > xds.json
    """
    from artemis.client.connection.tokens import jwt_expiry_s

    if jwt_file is not None and caller_token_file is not None:
        raise CommandError("--jwt-file cannot be combined with --caller-token-file", EXIT_USAGE)
    if jwt_file is not None and language in ("java", "node"):
        raise CommandError(
            f"--jwt-file is for Python and Go; for {language.title()}, use --caller-token-file", EXIT_USAGE
        )
    if (cert_file is None) != (key_file is None):
        raise CommandError("--cert-file and --key-file must be given together", EXIT_USAGE)
    if cert_file is not None and language in ("java", "node"):
        raise CommandError(f"gRPC {language.title()} cannot present a certificate; use --caller-token-file", EXIT_USAGE)
    metadata = {}
    if caller_token_file is not None:
        metadata[TOKEN_KEY] = read_option_file("--caller-token-file", caller_token_file, parse_token)
        if jwt_expiry_s(metadata[TOKEN_KEY]) is not None:
            warn("the copy of this JWT expires, and the caller then gets no more changes; see --jwt-file")
    if config := _service_config(service_config, retries, call_timeout):
        metadata[SERVICE_CONFIG_KEY] = config

    caller_id = caller_id or socket.gethostname()
    members = xds_members(order_by=caller_id)
    caller = Caller(
        language, ca_file, cert_file, key_file, has_token=bool(caller_token_file or jwt_file), jwt_file=jwt_file
    )
    node: dict[str, Any] = {"id": caller_id, "locality": {}}  # gRPC for Node.js requires a locality
    if metadata:
        node["metadata"] = metadata
    bootstrap = {"xds_servers": xds_servers(members, caller, address), "node": node}
    show(bootstrap, [json.dumps(bootstrap, indent=2)])


def _service_config(path: Path | None, retries: int | None, timeout_s: float | None) -> str | None:
    """Return the caller's service config in JSON, or None. ``retries`` and ``timeout_s`` set its default entry."""
    config = ServiceConfig() if path is None else read_option_file("--service-config", path, parse_service_config)
    for part in dict.fromkeys(config.unsupported()):
        warn(f"{path}: xDS does not support {part}; it is ignored")
    if retries is not None or timeout_s is not None:
        default = next((each for name, each in config.by_method() if not name.path), None)
        if default is None:
            default = MethodConfig([MethodName()])
            config.method_config.append(default)
        if retries == 0:
            default.retry_policy = None
        elif retries is not None:
            default.retry_policy = RetryPolicy(retries + 1, "0.1s", "0.8s", BACKOFF_MULTIPLIER, ["UNAVAILABLE"])
        if timeout_s is not None:
            default.timeout = f"{timeout_s:.3f}s"
    if not config.method_config:
        return None
    text = msgspec.json.encode(config).decode()
    try:
        parse_service_config(text)  # as the members will
    except InvalidInput as exc:
        raise CommandError(
            f"with its entry for all methods, the service config is invalid: {exc.rule}", EXIT_USAGE
        ) from exc
    return text
