"""Values that come from environment variables: which fields have them, and which stored value stays if one is unset.

A field whose variable the client has not resolved keeps its stored value. ``artemis apply`` commits such a field only
with ``--adopt`` or ``--force``. Health checks may be unnamed and may be reordered, so each check in a file first has to
be matched to a stored check.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from artemis.api.common.apply.definitions import CREDENTIAL_FIELDS, Check, Definition, Key, PermanentInstance, Secret
from artemis.api.common.checks.specs import CHECK_METADATA
from artemis.api.common.checks.targets import without_credentials
from artemis.apply.ownership import ObjectRef, Ownership, version_of
from artemis.checks.definitions import CheckDefinition
from artemis.errors import InvalidInput
from artemis.registry import Registry

Variables = Mapping[str, str]
"""The name of a variable for each field that it fills, such as ``checks[0].url``."""

_AUTHORIZATION = "headers.Authorization"
_FROM_URL = ""
"""Stands for the variable of an ``Authorization`` header that was made from the password in the check's URL."""


class StoredSecrets(NamedTuple):
    """What the cluster knows about the secrets in a stored object."""

    variables: Variables
    is_current: bool
    """False if the object was changed after the variables were recorded, so that its checks may have moved."""
    is_unknown: bool
    """An apply may have written the object without recording its variables, as version 0.4.0 did."""

    def covers(self, field: str) -> bool:
        """Whether the value of a key, or the URL of a check, must be hidden."""
        if field.startswith("value"):
            return "value" in self.variables
        if self.is_current:
            return field in self.variables
        return any(name.endswith("].url") for name in self.variables)


def stored_secrets(ref: ObjectRef, registry: Registry) -> StoredSecrets:
    ownership = registry.part(Ownership)
    origin = ownership.origins.get(ref)
    version, applied_version = version_of(ref, registry), ownership.applied_version(ref)
    if ref.kind == "instance" and version != applied_version:
        applied_version = None  # its checks are those of a later registration
    if origin is None:
        return StoredSecrets({}, is_current=False, is_unknown=applied_version is not None)
    is_current = origin.version == version
    is_unknown = not is_current and applied_version not in (None, origin.version)
    return StoredSecrets(dict(origin.variables), is_current, is_unknown)


def secret_capable_fields(definition: Definition) -> Iterator[tuple[str, str | Secret | None]]:
    """Each field of a definition that a variable may fill, with its value."""
    if isinstance(definition, Key):
        yield "value", definition.value
    elif field := CREDENTIAL_FIELDS.get(type(definition)):
        yield field, getattr(definition, field)
    elif isinstance(definition, PermanentInstance):
        for position, check in enumerate(definition.checks):
            for field, value in _fields_of(check):
                yield f"checks[{position}].{field}", value


def unset_variables(definition: Definition) -> dict[str, str]:
    """The references that the client could not resolve."""
    return {field: value.env for field, value in secret_capable_fields(definition) if isinstance(value, Secret)}


def kept_secret(secret: Secret) -> str:
    return f"the variable {secret.env} is not set, so the value in the cluster stays"


def missing_secret(field: str, secret: Secret) -> InvalidInput:
    return InvalidInput(field, f"the variable {secret.env} is not set, and the cluster has no such value to keep")


class FilledChecks:
    """The checks of an instance, with stored values in place of unset variables. Raises ``InvalidInput``."""

    def __init__(
        self,
        wanted: Sequence[Check],
        stored: Sequence[CheckDefinition],
        secrets: StoredSecrets,
        *,
        allow_missing: bool = False,
    ) -> None:
        """``allow_missing``: for a plan that is never applied, a variable needs no stored value."""
        self.checks: list[Check] = []
        self.unfilled: dict[int, Check] = {}
        """The checks that are not in ``checks`` because they lack a value, by position."""
        self.warnings: list[str] = []
        self.credentials: dict[str, str] = {}
        """Additional ``Variables`` to record, for the URLs that have a password."""
        variables = secrets.variables if secrets.is_current else {}
        self._stored = [_StoredCheck(each, _below(f"checks[{at}].", variables)) for at, each in enumerate(stored)]
        self._wanted = wanted
        self._matches: dict[int, int] = {}
        """The position of the stored check for each position in the file."""
        if any(map(_unset_in, wanted)):
            self._match()
        for position, check in enumerate(wanted):
            try:
                self.checks.append(self._filled(position, check))
            except InvalidInput:
                if not allow_missing:
                    raise
                self.unfilled[position] = check

    def _match(self) -> None:
        for is_same in _has_same_variables, _is_equal, _has_same_name, _looks_same, _has_same_url:
            self._match_unique(is_same)

        # Match the remaining checks by order, unless checks with secrets were added, removed or moved.
        wanted = [position for position in self._unmatched_wanted() if _unset_in(self._wanted[position])]
        stored = [at for at in self._unmatched_stored() if self._stored[at].definition.name != CHECK_METADATA]
        matched_secrets = {new: old for new, old in self._matches.items() if _unset_in(self._wanted[new])}
        keeps_order = all(
            (new < other_new) == (old < other_old)
            for new, old in zip(wanted, stored, strict=False)
            for other_new, other_old in matched_secrets.items()
        )
        if len(wanted) != len(stored) or not keeps_order:
            return
        # The order is also unreliable if a check with renamed variables resembles a stored check at another position.
        for new, old in zip(wanted, stored, strict=True):
            similar = [at for at in stored if _differs_only_in_secrets(self._wanted[new], self._stored[at])]
            if similar and old not in similar:
                return
        self._matches.update(zip(wanted, stored, strict=True))

    def _match_unique(self, is_same: Callable[[Check, _StoredCheck], bool]) -> None:
        """Match the checks that, by this criterion, fit one another and no other."""
        pairs = [
            (new, old)
            for new in self._unmatched_wanted()
            for old in self._unmatched_stored()
            if is_same(self._wanted[new], self._stored[old])
        ]
        for new, old in pairs:
            if sum(new == other_new or old == other_old for other_new, other_old in pairs) == 1:
                self._matches[new] = old

    def _unmatched_wanted(self) -> list[int]:
        return [at for at, check in enumerate(self._wanted) if check.type == "http" and at not in self._matches]

    def _unmatched_stored(self) -> list[int]:
        taken = self._matches.values()
        return [at for at, check in enumerate(self._stored) if check.definition.type == "http" and at not in taken]

    def _filled(self, position: int, check: Check) -> Check:
        path = f"checks[{position}]"
        unset = _unset_in(check)
        if not unset:
            if len(_as_stored(check).headers) > len(check.headers):
                self.credentials[f"{path}.{_AUTHORIZATION}"] = _FROM_URL
            return check
        if position not in self._matches:
            raise self._unmatched_error(path, unset)

        match = self._stored[self._matches[position]]
        if isinstance(check.url, Secret):
            check = self._with_stored_url(path, check, check.url, match)
        return self._with_stored_headers(path, check, match.definition)

    def _unmatched_error(self, path: str, unset: Variables) -> InvalidInput:
        """The error for a check that has unset variables and matches no stored check."""
        field, variable = next(iter(unset.items()))
        if not self._unmatched_stored():
            return missing_secret(f"{path}.{field}", Secret(env=variable))
        text = f"the variable {variable} is not set, and the cluster cannot tell which of its checks this is"
        return InvalidInput(f"{path}.{field}", f"{text}; set the variable")

    def _with_stored_url(self, path: str, check: Check, secret: Secret, match: _StoredCheck) -> Check:
        """Fill in the stored URL, and the ``Authorization`` header that was derived from the URL's password."""
        former = match.definition
        if former.url is None:
            raise missing_secret(f"{path}.url", secret)
        self.warnings.append(kept_secret(secret))
        check = replace(check, url=former.url)
        if not _url_had_password(match) or "authorization" in map(str.lower, check.headers):
            return check
        if _destination_of(former) != _destination_of(_as_stored(check)):
            raise missing_secret(f"{path}.url", secret)
        headers = {**check.headers, "Authorization": _lowercase_headers(former)["authorization"]}
        self.credentials[f"{path}.{_AUTHORIZATION}"] = _FROM_URL
        return replace(check, headers=headers)

    def _with_stored_headers(self, path: str, check: Check, former: CheckDefinition) -> Check:
        """Fill in the stored value of each header whose variable is unset."""
        kept = _lowercase_headers(former)
        headers = dict(check.headers)
        # Reuse stored secrets only for the same destination. Otherwise an apply could redirect them to any host.
        if _destination_of(former) != _destination_of(_as_stored(check)):
            kept = {}
        for name, value in check.headers.items():
            if isinstance(value, Secret):
                if name.lower() not in kept:
                    raise missing_secret(f"{path}.headers.{name}", value)
                self.warnings.append(kept_secret(value))
                headers[name] = kept[name.lower()]
        return replace(check, headers=headers)


class _StoredCheck(NamedTuple):
    definition: CheckDefinition
    variables: Variables
    """The variable names by field within the check, such as ``url``."""


def _url_had_password(stored: _StoredCheck) -> bool:
    """Whether the ``Authorization`` header came from the URL. If unrecorded, assume so for Basic credentials."""
    if _AUTHORIZATION in stored.variables or "url" in stored.variables:
        return stored.variables.get(_AUTHORIZATION) == _FROM_URL
    return dict(stored.definition.headers).get("Authorization", "").startswith("Basic ")


def _has_same_variables(check: Check, stored: _StoredCheck) -> bool:
    unset = _unset_in(check)
    return bool(unset) and unset.items() <= stored.variables.items()


def _is_equal(check: Check, stored: _StoredCheck) -> bool:
    return not _unset_in(check) and _as_stored(check) == stored.definition


def _has_same_name(check: Check, stored: _StoredCheck) -> bool:
    return check.name is not None and check.name == stored.definition.name


def _looks_same(check: Check, stored: _StoredCheck) -> bool:
    return _differs_only_in_secrets(check, stored) and not _has_other_variables(check, stored)


def _differs_only_in_secrets(check: Check, stored: _StoredCheck) -> bool:
    wanted = _as_stored(check)
    if isinstance(check.url, Secret) and stored.definition.url is not None:
        wanted = replace(wanted, url=stored.definition.url)
    return replace(wanted, headers=()) == replace(stored.definition, headers=())


def _has_same_url(check: Check, stored: _StoredCheck) -> bool:
    return _as_stored(check).url == stored.definition.url and not _has_other_variables(check, stored)


def _has_other_variables(check: Check, stored: _StoredCheck) -> bool:
    return any(stored.variables.get(field, name) != name for field, name in _unset_in(check).items())


def _fields_of(check: Check) -> Iterator[tuple[str, str | Secret]]:
    if check.url is not None:
        yield "url", check.url
    for name, value in check.headers.items():
        yield f"headers.{name}", value


def _unset_in(check: Check) -> dict[str, str]:
    return {field: value.env for field, value in _fields_of(check) if isinstance(value, Secret)}


def _below(prefix: str, variables: Variables) -> Variables:
    return {field.removeprefix(prefix): name for field, name in variables.items() if field.startswith(prefix)}


def _as_stored(check: Check) -> CheckDefinition:
    return without_credentials(check.to_spec().to_definition())


def _lowercase_headers(check: CheckDefinition) -> dict[str, str]:
    return {name.lower(): value for name, value in check.headers}


def _destination_of(check: CheckDefinition) -> tuple[object, ...]:
    return check.url, check.tls_server_name, check.tls_skip_verify
