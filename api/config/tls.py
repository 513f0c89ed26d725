"""Builds a node's certificates from its settings."""

from __future__ import annotations

import re
import ssl
from pathlib import Path

from artemis.api.config.file_reading import read_file
from artemis.api.config.permissions import read_failure
from artemis.api.config.rules import read_private
from artemis.api.config.settings import Config
from artemis.api.config.table import ConfigError, flatten, format_value, quote
from artemis.common.text_files import PEM_BYTES_MAX, pem_problem
from artemis.consensus.tls.certificates import Certificates, TlsFiles, TlsPolicy
from artemis.errors import InvalidInput

PEM_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----")


def tls_policy(config: Config) -> TlsPolicy:
    return TlsPolicy(
        clients=config.tls.client_certificates,
        node_id=None if config.tls.members == "off" else config.node_id,
        host=config.advertise.address.host if config.advertise.lower().startswith("https:") else None,
    )


def tls_files(config: Config) -> TlsFiles | None:
    """Return the paths of the node's TLS files, or None if it does not use TLS."""
    tls = config.tls
    if tls.cert_file is None or tls.key_file is None:
        return None
    return TlsFiles(tls.cert_file, tls.key_file, tls.ca_file, tls.crl_file)


def load_certificates(config: Config) -> Certificates | None:
    """Return the node's certificates, or None if it does not use TLS. Raises ``ConfigError``."""
    files = tls_files(config)
    if files is None:
        return None
    read_private("tls_key_file", files.key_file)
    try:
        return Certificates(files, tls_policy(config))
    except InvalidInput as exc:
        if isinstance(cause := exc.__cause__, PermissionError) and cause.filename:
            raise config_error(config, InvalidInput(exc.field, read_failure(Path(cause.filename), cause))) from exc
        raise config_error(config, exc) from exc


def read_check_cas(config: Config) -> str | None:
    """Return the certificates in ``check_ca_file`` as PEM, or None if it is not set. Raises ``ConfigError``."""
    path = config.http.checks.ca_file
    if path is None:
        return None
    content = b""
    try:
        content = read_file(path, PEM_BYTES_MAX)
        # Keep only the certificates: the ssl module requires ASCII, and a bundle's comments may have other characters.
        pem = b"\n".join(PEM_CERTIFICATE.findall(content)).decode("ascii")
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=pem)
    except (ssl.SSLError, ValueError) as exc:
        rule = pem_problem(content) or "must contain certificates in PEM format"
        raise config_error(config, InvalidInput("check_ca_file", rule)) from exc
    except OSError as exc:
        raise config_error(config, InvalidInput("check_ca_file", read_failure(path, exc))) from exc
    return pem


def check_import_certificate(config: Config) -> None:
    """Raise ``ConfigError`` unless the client certificate for other regions, if there is one, can be used."""
    cert_file, key_file = config.imports.cert_file, config.imports.key_file
    if cert_file is None or key_file is None:
        return
    read_private("import_key_file", key_file)
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(cert_file, key_file, password="")
    except ssl.SSLError as exc:
        for setting, path in ("import_cert_file", cert_file), ("import_key_file", key_file):
            if path.is_file() and (problem := pem_problem(read_file(path, PEM_BYTES_MAX))):
                raise config_error(config, InvalidInput(setting, problem)) from exc
        rule = "must be a PEM certificate that belongs to import_key_file"
        raise config_error(config, InvalidInput("import_cert_file", rule)) from exc
    except OSError as exc:
        raise config_error(config, InvalidInput("import_cert_file", read_failure(cert_file, exc))) from exc


def config_error(config: Config, exc: InvalidInput) -> ConfigError:
    """Convert an error about one setting into a message that also shows the setting's value."""
    return ConfigError(f"{exc.field} = {quote(format_value(flatten(config).get(exc.field)))}: {exc.rule}")
