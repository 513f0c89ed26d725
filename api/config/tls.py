"""Builds a node's certificates from its settings."""

from __future__ import annotations

from artemis.api.config.rules import read_private
from artemis.api.config.settings import Config
from artemis.api.config.table import ConfigError, flatten, format_value, quote
from artemis.consensus.tls.certificates import Certificates, TlsFiles, TlsPolicy
from artemis.errors import InvalidInput


def tls_policy(config: Config) -> TlsPolicy:
    return TlsPolicy(
        clients=config.tls.client_certificates,
        node_id=None if config.tls.members == "off" else config.node_id,
        host=config.advertise.address.host if config.advertise.lower().startswith("https:") else None,
    )


def load_certificates(config: Config) -> Certificates | None:
    """Return the node's certificates, or None if it does not use TLS. Raises ``ConfigError``."""
    tls = config.tls
    if tls.cert_file is None or tls.key_file is None:
        return None
    read_private("tls_key_file", tls.key_file)
    try:
        return Certificates(TlsFiles(tls.cert_file, tls.key_file, tls.ca_file, tls.crl_file), tls_policy(config))
    except InvalidInput as exc:
        raise config_error(config, exc) from exc


def config_error(config: Config, exc: InvalidInput) -> ConfigError:
    """Convert an error about one setting into a message that also shows the setting's value."""
    return ConfigError(f"{exc.field} = {quote(format_value(flatten(config).get(exc.field)))}: {exc.rule}")
