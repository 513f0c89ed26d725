"""How a caller insists on a write that one of the node's guards has refused.

Only the node decides whether to refuse. Its message ends with the field of the request that overrides the guard. The
Python client, the commands and the console show the same message, and replace that ending with their own way to set
the field. They choose it by the reason code.
"""

from __future__ import annotations

from typing import Literal, NamedTuple, get_args

from artemis.errors import ReasonCode

Entrance = Literal["http", "python", "command", "console"]


class Override(NamedTuple):
    """The field of a request that switches a guard off. Python's argument and the command's flag have its name."""

    field: str
    value: bool | None
    """None if the caller has to choose among several values."""
    effect: str
    """What the write then does. It completes a sentence that begins with "To"."""


OVERRIDES: dict[ReasonCode, Override] = {
    "no-match": Override("strict", False, "accept a name that matches nothing"),
    "bridged-instance": Override("strict", False, "drain only the copy"),
    "other-author": Override("all", True, "end the pull-outs of others"),
    "ambiguous-region": Override("region_id", None, "choose one"),
    "unknown-group": Override("force", True, "use that name anyway"),
    "empty-group": Override("force", True, "promote it anyway"),
    "name-in-use": Override("force", True, "replace it"),
    "literal-value": Override("force", True, "use it literally"),
    "drops-claim": Override("force", True, "drop the claim"),
    "drops-limit": Override("force", True, "drop the limit"),
    "replaces-list": Override("force", True, "replace the list"),
    "drops-definition": Override("force", True, "replace its whole definition"),
    "inherits-tokens": Override("force", True, "accept that"),
    "empty-prefix": Override("force", True, "select all keys"),
    "irreversible": Override("force", True, "delete them anyway"),
    "nothing-retained": Override("force", True, "succeed without erasing anything"),
    "permanent-instance": Override("force", True, "replace it with a lease"),
    "other-address": Override("force", True, "replace it"),
    "two-voters": Override("force", True, "move it anyway"),
}


def with_advice(message: str, reason_code: ReasonCode | None, entrance: Entrance) -> str:
    """Return ``message`` with this entrance's way to insist, in place of that of any other entrance.

    The message of an error that nothing overrides stays as it is.
    """
    if reason_code not in OVERRIDES:
        return message
    return without_advice(message, reason_code).removesuffix(".") + _advice(OVERRIDES[reason_code], entrance)


def without_advice(message: str, reason_code: ReasonCode) -> str:
    """Return the cause of a refusal by a guard, without any entrance's way to insist."""
    for entrance in get_args(Entrance):
        message = message.removesuffix(_advice(OVERRIDES[reason_code], entrance))
    return message


def _advice(override: Override, entrance: Entrance) -> str:
    field, value, effect = override
    if value is None:
        noun = field.removesuffix("_id")
        ways = {"http": f"set {field}", "python": f"pass {field}", "command": f"use --{noun}", "console": "name it"}
    else:
        ways = {
            "http": f"set {field} to {str(value).lower()}",
            "python": f"pass {field}={value}",
            "command": f"use --{field}" if value else f"use --no-{field}",
            "console": "follow the link below",
        }
    return f". To {effect}, {ways[entrance]}"
