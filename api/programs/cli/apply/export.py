"""Turns the cluster's listings into the content of an export, and names the variables in it.

The cluster generates a name for each value that came from a variable. ``export`` writes the original name instead
where that is unambiguous. ``apply`` accepts the generated name too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from artemis.api.common.apply.definitions import Definition, Key, PermanentInstance, Token
from artemis.api.common.apply.references import generated_variable, key_reference, url_reference
from artemis.api.common.text import counted
from artemis.api.programs.cli.output import CommandError
from artemis.checks.definitions import INSTANCE_CHECKS_MAX

Row = dict[str, Any]


class Export:
    """Collects the pages of ``/api/apply/definitions``, which must be read with ``hidden=true``."""

    def __init__(self) -> None:
        self._sections: dict[str, list[Row]] = {}
        self._unverified: list[str] = []
        self._hidden: list[Row] = []

    def add(self, section: str, page: Mapping[str, Any]) -> None:
        if page["definitions"]:
            self._sections.setdefault(section, []).extend(page["definitions"])
        self._unverified += page["unverified"]
        self._hidden += page["hidden"]

    def finish(self, *, with_values: bool) -> dict[str, list[Row]]:
        """Return the definitions by section. Raises ``CommandError`` if they might show a secret by accident."""
        if self._unverified and not with_values:
            raise CommandError(
                f"{counted(len(self._unverified), 'object')} may contain a secret in clear, such as "
                f"{self._unverified[0]}: an older version has applied them, and did not record their variables. Apply "
                "their files again, or export --with-values"
            )
        _restore_originals(self._sections, self._hidden, with_values=with_values)
        if "tokens" in self._sections:
            self._sections["tokens"] = list(map(_with_limits_stated, self._sections["tokens"]))
            _separate_variables(self._sections["tokens"])
        return self._sections


def _with_limits_stated(token: Row) -> Row:
    row: Row = msgspec.to_builtins(msgspec.convert(token, Token).with_limits_stated())
    return row


def _separate_variables(tokens: Sequence[Row]) -> None:
    """Generate names for the secrets of tokens that different sets have read from variables with one name."""
    with_secret = [token for token in tokens if "secret" in token]
    uses = Counter(token["secret"]["env"] for token in with_secret)
    for token in with_secret:
        if uses[token["secret"]["env"]] > 1:
            token["secret"] = {"env": generated_variable("TOKEN", token["name"]).env}


def _restore_originals(sections: Mapping[str, list[Row]], hidden: Sequence[Row], *, with_values: bool) -> None:
    """Replace the generated references in an export by the original ones, or by their values."""
    by_reference: dict[str, list[Row]] = {}
    values: dict[str, set[str]] = {}
    for each in hidden:
        by_reference.setdefault(each["reference"], []).append(each)
        values.setdefault(each["variable"], set()).add(each["value"])

    targets = [(key, "value") for key in sections.get("keys", ())]
    targets += [(check, "url") for instance in sections.get("instances", ()) for check in instance.get("checks", ())]
    for row, field in targets:
        reference = row.get(field)
        if not isinstance(reference, dict) or not by_reference.get(reference["env"]):
            continue
        # Very long keys may share a generated name. ``hidden`` and ``targets`` have the same order, so take the first.
        original = by_reference[reference["env"]].pop(0)
        variable = original["variable"]
        if with_values:
            del row[field]
            row[original["field"]] = original["value"]
        elif variable and len(values[variable]) == 1:  # one variable cannot stand for different values
            row[field] = {"env": variable}


def generated_variables(
    definition: Definition, variables: Mapping[str, str], environment: Mapping[str, str]
) -> dict[str, str]:
    """Return the fields to read from their generated environment variable, each with that variable's name.

    A generated variable is used if it is set, and the definition does not already refer to it.

    ``variables`` maps the fields of ``definition`` to the variables that the file names.
    """
    names: dict[str, str] = {}
    if isinstance(definition, Key):
        names["value"] = key_reference(definition.key).env
    elif isinstance(definition, PermanentInstance):
        for position in range(INSTANCE_CHECKS_MAX):
            names[f"checks[{position}].url"] = url_reference(definition, position + 1).env
    found = {field: name for field, name in names.items() if environment.get(name) and name not in variables.values()}
    # Generated names depend on a check's position. If a field in ``found`` has no variable, or has the generated name
    # of another field, checks were removed or moved after the export. Use no generated name then, because one check
    # could get the URL of another.
    if all(field in variables and variables[field] not in names.values() for field in found):
        return found
    return {}
