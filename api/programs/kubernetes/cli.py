"""The command line of ``artemis-kubernetes``."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click

from artemis.api.programs.kubernetes.connections import api_server
from artemis.api.programs.kubernetes.settings import DNS_LABEL, DNS_LABEL_RULE, ExportRule, Settings
from artemis.api.programs.kubernetes.status import Status
from artemis.api.programs.kubernetes.sync import Sync
from artemis.api.programs.mirror.connections import artemis_client, listen_address
from artemis.api.programs.mirror.probes import serve_probes
from artemis.api.programs.repeatable_options import repeatable_option
from artemis.api.server.logs import configure as configure_logging
from artemis.client.base import access_token_of

logger = logging.getLogger("artemis.kubernetes")

FILE = click.Path(path_type=Path, exists=True, dir_okay=False)


def _name(text: str) -> str:
    if not DNS_LABEL.fullmatch(text):
        raise click.BadParameter(f"must have {DNS_LABEL_RULE}, not {text!r}")
    return text


def _export_rule(text: str) -> ExportRule:
    try:
        return ExportRule.parse(text)
    except ValueError as exc:
        raise click.BadParameter(f"{text!r}: {exc}") from exc


@click.command(context_settings={"show_default": True, "max_content_width": 120})
@click.version_option(package_name="artemis-registry")
@click.option("--cluster", type=_name, metavar="NAME", required=True, help="A unique name for this Kubernetes cluster.")
@repeatable_option("--import-namespace", type=_name, metavar="NAME", help="Import the Services of this namespace.")
@click.option("--import-all", is_flag=True, help="Also import Services that lack the annotation artemis/import.")
@click.option("--address-family", type=click.Choice(["IPv4", "IPv6"]), default="IPv4", help="Addresses to import.")
@click.option("--region", metavar="NAME", help="Region of the imported instances. It is also sent with lookups.")
@click.option("--ttl", type=click.IntRange(3, 86_400), default=120, metavar="SECONDS", help="TTL of the leases.")
@click.option(
    "--outage-limit",
    type=click.IntRange(1, 604_800),
    default=600,
    metavar="SECONDS",
    help="How long to renew leases while the API server fails.",
)
@repeatable_option(
    "--export",
    type=_export_rule,
    metavar="SERVICE[=[NAME][:PORT]]",
    help="Export this service. A trailing * exports all services with that prefix.",
)
@click.option("--export-namespace", type=_name, metavar="NAME", help="Where to create the exported Services.")
@click.option("--kubeconfig", type=FILE, help="How to reach Kubernetes. Default: the files that KUBECONFIG lists.")
@click.option("--context", metavar="NAME", help="The context of the kubeconfig, if not the current one.")
@click.option("--in-cluster", is_flag=True, help="Use the service account of this pod instead of a kubeconfig.")
@repeatable_option(
    "--server",
    metavar="URL",
    required=True,
    envvar="ARTEMIS_SERVERS",
    show_envvar=True,
    help="A node of Artemis, as URL or HOST:PORT, or several separated by commas.",
)
@click.option("--token-file", type=FILE, envvar="ARTEMIS_TOKEN_FILE", help="File with a token. Or set ARTEMIS_TOKEN.")
@click.option("--cacert", type=FILE, envvar="ARTEMIS_CACERT", help="CA of the nodes' certificates.")
@click.option("--cert", type=FILE, envvar="ARTEMIS_CERT", help="Client certificate.")
@click.option("--key", type=FILE, envvar="ARTEMIS_KEY", help="Key of the client certificate, if in another file.")
@click.option(
    "--probe-listen", type=listen_address, metavar="HOST:PORT", help="Serve /livez, /readyz and /metrics here."
)
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"]),
    default="info",
    help="Least severe level to log.",
)
@click.option("--log-format", type=click.Choice(["text", "json"]), default="text", help="Format of the log on stderr.")
@click.option(
    "--dry-run", is_flag=True, help="Print the writes of one pass, and exit. The exit code is 1 if there are problems."
)
def command(**given: Any) -> None:
    """Register the endpoints of Kubernetes Services in Artemis, and create Services for the services of Artemis.

    \b
    Example: artemis-kubernetes --kubeconfig ~/.kube/config --server http://10.0.0.1:8080 --cluster prod \\
                 --import-namespace shop --export billing --export-namespace shop --dry-run
    """
    settings = _settings(given)
    configure_logging(given["log_level"], given["log_format"])
    logging.getLogger("httpx").setLevel(logging.WARNING)
    kubernetes = api_server(given["kubeconfig"], given["context"], in_cluster=given["in_cluster"])
    credentials = {name: given[name] for name in ("token_file", "cacert", "cert", "key")}
    artemis = artemis_client(given["server"], settings.region, **credentials)
    status = Status(settings.directions)
    sync = Sync(settings, artemis, kubernetes, status, click.echo if given["dry_run"] else None)
    if given["dry_run"]:
        asyncio.run(sync.dry_run())
        raise SystemExit(1 if status.describe() else 0)
    with ExitStack() as stack:
        if given["probe_listen"]:
            try:
                stack.enter_context(serve_probes(given["probe_listen"], status))
            except OSError as exc:
                raise click.ClickException(f"--probe-listen: cannot listen: {exc}") from exc
        if warning := access_token_of(artemis).expiry_warning():
            logger.warning("%s", warning)
        logger.info("syncing cluster %s", settings.cluster)
        asyncio.run(sync.run_until_signal())


def _settings(given: dict[str, Any]) -> Settings:
    exports: Sequence[ExportRule] = tuple(dict.fromkeys(given["export"]))
    if not exports and not given["import_namespace"]:
        raise click.UsageError("nothing to do: give --import-namespace, --export, or both")
    if bool(exports) != bool(given["export_namespace"]):
        raise click.UsageError("--export and --export-namespace require each other")
    if given["import_all"] and not given["import_namespace"]:
        raise click.UsageError("--import-all requires --import-namespace")
    service_ids = [rule.service_id for rule in exports]
    if repeated := [each for each in service_ids if service_ids.count(each) > 1]:
        raise click.UsageError(f"--export names {repeated[0]!r} twice, with different targets")
    return Settings(
        cluster=given["cluster"],
        import_namespaces=tuple(dict.fromkeys(given["import_namespace"])),
        import_all=given["import_all"],
        family=given["address_family"],
        region=(given["region"] or "").strip() or None,
        ttl_s=given["ttl"],
        outage_limit_s=given["outage_limit"],
        export_namespace=given["export_namespace"] or "",
        exports=tuple(exports),
    )
