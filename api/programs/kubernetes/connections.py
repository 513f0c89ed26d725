"""Creates the Kubernetes API client from command-line options. Invalid options raise ``click.UsageError``."""

from __future__ import annotations

import logging
import os
from pathlib import Path

import click
import httpx2
import msgspec
from lightkube import ConfigError
from yaml import YAMLError

from artemis.api.config.parse_limits import LimitExceeded
from artemis.api.programs.kubernetes import kubeconfig
from artemis.api.programs.kubernetes.api_server import ApiServer


def _source_name(path: Path | None, listed: str, *, in_cluster: bool) -> str:
    """The flag or environment variable that selects the API server, for error messages."""
    if in_cluster:
        return "--in-cluster"
    if path:
        return f"--kubeconfig {path}"
    return f"KUBECONFIG={listed}"


def api_server(path: Path | None, context: str | None, *, in_cluster: bool) -> ApiServer:
    """Use the service account of this pod, or the kubeconfig at ``path``, or else those that ``KUBECONFIG`` lists."""
    listed = os.environ.get("KUBECONFIG", "")
    if in_cluster and (path or context):
        raise click.UsageError("--in-cluster cannot be combined with --kubeconfig or --context")
    if not (in_cluster or path or listed):
        raise click.UsageError("give --kubeconfig, or --in-cluster in a pod")
    source = _source_name(path, listed, in_cluster=in_cluster)
    logging.getLogger("httpx2").setLevel(logging.WARNING)
    try:
        if in_cluster:
            target = kubeconfig.in_cluster()
        else:
            # kubectl skips the files of the list that do not exist.
            paths = [path] if path else [Path(each) for each in listed.split(os.pathsep) if os.path.exists(each)]
            if not paths:
                raise ConfigError("no such file")
            target = kubeconfig.from_files(paths, context)
        return ApiServer(kubeconfig.http_client(target))
    except (ConfigError, LimitExceeded, OSError, ImportError) as exc:  # a SOCKS proxy needs another package
        raise click.UsageError(f"{source}: {exc}") from exc
    except KeyError as exc:
        raise click.UsageError(f"{source}: {exc} is missing") from exc
    except RecursionError as exc:
        raise click.UsageError(f"{source}: is nested too deeply") from exc
    except (YAMLError, msgspec.MsgspecError, httpx2.InvalidURL, AttributeError, TypeError, ValueError) as exc:
        # The library does not validate the file. Its errors may quote a line, which could be a credential.
        raise click.UsageError(f"{source}: is not a valid kubeconfig ({type(exc).__name__})") from exc
