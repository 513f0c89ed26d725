"""Health checks as clients describe them, and the rules for the checks of a registration."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import asdict, replace

from artemis.api.common.checks.networks import CheckNetworks
from artemis.api.common.checks.targets import validate_checks, without_credentials
from artemis.api.common.text import shown
from artemis.api.config.settings import HttpSettings
from artemis.checks.definitions import CheckDefinition
from artemis.errors import InvalidInput
from artemis.model import Instance

CHECK_METADATA = "artemis.check"
"""Metadata key by which a client that cannot send ``checks`` asks for one. It is also the name of that check."""

_METADATA_CHECKS = {kind: CheckDefinition(type=kind, name=CHECK_METADATA) for kind in ("http", "tcp", "grpc")}


class CheckSpec(Struct, kw_only=True, forbid_unknown_fields=True, gc=False):
    """A health check as a client describes it, before validation. A missing field has its default."""

    type: str | None = None
    name: str | None = None
    url: str | None = None
    method: str | None = None
    headers: dict[str, str] | None = None
    address: str | None = None
    tls: bool | None = None
    service: str | None = None
    tls_server_name: str | None = None
    tls_skip_verify: bool | None = None
    interval_ms: int | None = None
    timeout_ms: int | None = None
    failures: int | None = None
    passes: int | None = None
    initial: str | None = None
    remove_after_ms: int | None = None
    ttl_ms: int | None = None

    def to_definition(self) -> CheckDefinition:
        """The definition to validate. A missing type becomes an empty string, which validation rejects."""
        fields = {name: value for name, value in asdict(self).items() if value is not None}
        fields |= {"type": self.type or "", "headers": tuple((self.headers or {}).items())}
        return CheckDefinition(**fields)

    def __repr__(self) -> str:
        """Leaves out the URL and the headers, which may hold secrets."""
        return f"CheckSpec(type={self.type!r}, name={self.name!r}, ...)"


class CheckRules:
    """Validates checks with the settings of one node."""

    def __init__(self, settings: HttpSettings) -> None:
        self.use(settings)

    def use(self, settings: HttpSettings) -> None:
        """Apply new settings."""
        self._networks = CheckNetworks(settings.checks.networks)
        self._ttl_ms_min, self._ttl_ms_max = settings.ttl_ms_min, settings.ttl_ms_max

    def validated(
        self, definitions: Sequence[CheckDefinition], instance: Instance, *, clamp_ttl: bool
    ) -> tuple[CheckDefinition, ...]:
        """The checks to store: ``definitions``, and the one that the metadata asks for. Raises ``InvalidInput``."""
        checks = [
            self._with_valid_ttl(without_credentials(each), index, clamp=clamp_ttl)
            for index, each in enumerate(definitions)
        ]
        requested = metadata_check(instance)
        if requested is not None and requested not in checks:
            try:
                validate_checks((requested,), instance, self._networks)
            except InvalidInput as exc:
                field = exc.field.partition(".")[2]
                raise InvalidInput(f"metadata.{CHECK_METADATA}", f"{field} {exc.rule}".lstrip()) from None
            checks.append(requested)
        validate_checks(checks, instance, self._networks)
        return tuple(checks)

    def _with_valid_ttl(self, definition: CheckDefinition, index: int, *, clamp: bool) -> CheckDefinition:
        ttl_ms, least, most = definition.ttl_ms, self._ttl_ms_min, self._ttl_ms_max
        if definition.type != "ttl" or ttl_ms is None or least <= ttl_ms <= most:
            return definition
        if not clamp:
            raise InvalidInput(f"checks[{index}].ttl_ms", f"must be {least} to {most}, not {ttl_ms}")
        return replace(definition, ttl_ms=min(max(ttl_ms, least), most))


def metadata_check(instance: Instance) -> CheckDefinition | None:
    """The check that the metadata of an instance asks for. Raises ``InvalidInput``. An empty entry asks for none."""
    text = (instance.metadata or {}).get(CHECK_METADATA) or ""
    kind = text.strip().lower()
    if kind and kind not in _METADATA_CHECKS:
        raise InvalidInput(f"metadata.{CHECK_METADATA}", f"must be http, tcp or grpc, not {shown(text)}")
    return _METADATA_CHECKS.get(kind)
